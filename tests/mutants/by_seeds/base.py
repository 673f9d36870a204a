"""The description of a mutant."""

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True, kw_only=True)
class Mutant:
    """One bug: where it is put, and what it does."""

    name: str
    story: str
    edits: tuple[tuple[str, str, str], ...]
    """(module, the text that stands there exactly once, its replacement)."""
    pure: bool = False
    """True if the edit is in a pure-Python fallback, so the compiled one must not be used."""
    where: Literal["seeds", "walks"] = "seeds"
    """The place of its mutation run: in seeds of whole engines, or in random walks of the model."""
    profile: str | None = None
    """The profile of its walks, if a mix of all profiles would take too long."""
    inside: bool = False
    """True if it dies by an invariant of the protocol's inside (`Invariant.inside`). What it leads to outside is too
    rare."""
    invariant: str = ""
    """The name of the only invariant that judges its seeds, if it is there to show that this one can fail."""
    protocol: str = "epaxos"
    n: int = 5
    quick: bool = False
    """True if a search kills it within 300 seeds."""
    changes: bool = False
    """True if its seeds may change voters and protocols."""
    load: str = "keys"
    """The load of its seeds, as in `epaxos sim --load`."""
    needs: tuple[str, ...] = ()
    """The kinds of faults without which it cannot show. Its mutation run skips the seeds that lack one."""


def of_leader(
    name: str,
    story: str,
    *edits: tuple[str, str, str],
    n: int = 5,
    quick: bool = False,
    inside: bool = False,
    needs: tuple[str, ...] = (),
) -> Mutant:
    """Return a mutant of the protocol that `name` begins with. Edits name a module of it, or `leader.MODULE`."""
    protocol = name.partition("-")[0]
    whole = tuple(
        ("epaxos.protocols." + (module if "." in module else f"{protocol}.{module}"), old, new)
        for module, old, new in edits
    )
    return Mutant(name=name, story=story, edits=whole, protocol=protocol, n=n, quick=quick, inside=inside, needs=needs)
