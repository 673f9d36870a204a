"""The specification: the commit and recovery rules of EPaxos as a transition system in first-order logic.

The other files of this folder are logic in Python's syntax, and cannot be imported. They share one name space, in the
order of `FILES`. Ids such as R2 are those of docs/reference/rules.md.

- `all` and `any` are quantifiers. The parameters of a claim are universally quantified.
- An `action` may happen with any arguments, whenever its guards hold. A guard is an `assert` with a label.
- Guards that only serve progress are left out, so the specification allows more than the code does.

Each sort has any number of elements. A `Set` is a set of replicas. A `Value` is NOP, or the batch of the instance with
a dependency vector. `y in v` says that the vector v covers the instance y.
"""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path
from typing import Final

FILES: Final = ("assumptions", "state", "commit", "recovery", "theorems", "invariant")
SORTS: Final = ("Replica", "Set", "Instance", "Ballot", "Value")
ROLES: Final = ("sizes", "axiom", "action", "theorem", "invariant", "lemma")
"""The decorators, which say what a function is. A function without one is an abbreviation."""


@cache
def source() -> str:
    """Return the text of the whole specification. Raises SyntaxError, which names the file and its line."""
    texts = {path: path.read_text(encoding="utf-8") for path in (Path(__file__).with_stem(name) for name in FILES)}
    for path, text in texts.items():
        ast.parse(text, path)
    return "\n".join(texts.values())


def edited(old: str, new: str) -> str:
    """Return the text of the specification with one edit. Raises ValueError unless `old` stands in it exactly once."""
    if source().count(old) != 1:
        raise ValueError(f"the specification has {source().count(old)} places for {old!r}; an edit needs exactly one")
    return source().replace(old, new)
