"""The messages and events behind which a replica dies. Each type is drawn when it is first seen, however rare it is."""

from __future__ import annotations

from collections import Counter
from dataclasses import fields
from typing import Final

from epaxos.messages import BOOL, Message
from epaxos.protocols.registry import all_messages
from epaxos.testing.sim.forks import Forks, chance, log_between

STRIKES_MAX: Final = 2
"""The most deaths of a run behind messages or events of one type, so that the run makes progress."""


_FLAGS: Final = {
    kind: tuple(field.name for field in fields(kind) if field.metadata["kind"] is BOOL)
    for kind in all_messages().values()
}


def said(message: Message) -> str:
    """Return the name of a message for `Doom`: its type and the flags that are set.

    PreVote and a vote have the same type. Under one name, all deaths would happen behind PreVote, which comes first.
    """
    kind = type(message)
    flags = [flag for flag in _FLAGS.get(kind, ()) if getattr(message, flag)]
    return " ".join((kind.__name__, *flags)) if flags else kind.__name__


class Doom:
    """The fatal types of one run, for one kind of fault. `name` is that of its forks."""

    def __init__(self, forks: Forks, name: str) -> None:
        self.rng = forks[name]
        self._forks = forks
        self._name = name
        self._odds: dict[str, float] = {}
        """For each type of message or event, the chance that a replica dies right behind one."""
        self._struck: Counter[str] = Counter()

    def is_fatal(self, what: str) -> bool:
        """True if this replica dies behind this message or event."""
        odds = self._odds.get(what)
        if odds is None:
            rng = self._forks[f"{self._name}.{what}"]
            odds = self._odds[what] = log_between(rng, 50, 1_000) / 1_000 if chance(rng, 0.3) else 0.0
        return odds > 0.0 and chance(self.rng, odds)

    def strikes(self, what: str) -> bool:
        """Count one more death behind that type. Returns False if there were enough."""
        self._struck[what] += 1
        return self._struck[what] <= STRIKES_MAX
