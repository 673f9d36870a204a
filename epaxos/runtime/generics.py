"""Type parameters with defaults, so that both `Replica` and `Replica[Ledger]` are valid annotations.

Python 3.11 has no default for a type variable, but type checkers bring their own `typing_extensions`.
"""

from types import GenericAlias
from typing import TYPE_CHECKING, Any, Generic

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    Machine_co = TypeVar("Machine_co", covariant=True, default=Any)
    Position_co = TypeVar("Position_co", covariant=True, default=str)

    class OfMachine(Generic[Machine_co]):
        """The base of a handle whose reads call their functions with a machine of this type."""

else:
    from typing import TypeVar

    Machine_co = TypeVar("Machine_co", covariant=True)
    Position_co = TypeVar("Position_co", covariant=True)

    class OfMachine:
        """Takes a type parameter. If it derived from `Generic`, `class X(Generic[T], Replica)` would raise."""

        __class_getitem__ = classmethod(GenericAlias)
