"""Recognises replicated classes and the models of pydantic, without importing either package."""

import sys
from typing import Final

OPTIONS: Final = "__epaxos_options__"
"""The attribute that `epaxos.Replicated` gives its subclasses."""


def is_replicated(kind: type) -> bool:
    """True for a subclass of `epaxos.Replicated`."""
    return any(OPTIONS in vars(base) for base in kind.__mro__)


def is_model(kind: object) -> bool:
    """Return True for a model of pydantic 2. A program that has one has imported pydantic, so this does not."""
    base = getattr(sys.modules.get("pydantic.main"), "BaseModel", None)
    is_derived = base is not None and isinstance(kind, type) and base in kind.__mro__[1:]
    return is_derived and hasattr(base, "model_fields_set")
