"""The invariants of a run: one file for each, with the reason why it must hold.

`Watch` gives them the events of a run and asks them at its end. Each hook is called only for the invariants that have
it. An invariant that does not hold raises `Violation`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.testing.checkers.record import Life, Record
from epaxos.testing.invariants.acknowledged import Acknowledged
from epaxos.testing.invariants.agreement import Agreement
from epaxos.testing.invariants.answers import Answers
from epaxos.testing.invariants.ballots import OneVote
from epaxos.testing.invariants.base import Final, Invariant
from epaxos.testing.invariants.commitment import OwnTerm
from epaxos.testing.invariants.completeness import LeaderCompleteness
from epaxos.testing.invariants.components import Components
from epaxos.testing.invariants.convergence import Convergence
from epaxos.testing.invariants.copies import OwnCopies
from epaxos.testing.invariants.cycles import NoCycles
from epaxos.testing.invariants.databases import BehindTheLog
from epaxos.testing.invariants.delivery import Delivery
from epaxos.testing.invariants.disks import OnDisks
from epaxos.testing.invariants.elections import Elections
from epaxos.testing.invariants.fresh import FreshReads
from epaxos.testing.invariants.history import HistoryLinearizable
from epaxos.testing.invariants.known import KnownOperations
from epaxos.testing.invariants.leaders import OneLeader
from epaxos.testing.invariants.liveness import Availability, CatchUp
from epaxos.testing.invariants.matching import LogMatching
from epaxos.testing.invariants.memory import RegisteredForEver
from epaxos.testing.invariants.once import AtMostOnce
from epaxos.testing.invariants.order import EqualOrder
from epaxos.testing.invariants.promises import Promises
from epaxos.testing.invariants.proposals import OneProposal
from epaxos.testing.invariants.registration import Registration
from epaxos.testing.invariants.room import RefusedForRoom
from epaxos.testing.invariants.serial import StrictlySerializable
from epaxos.testing.invariants.stale import StaleBound
from epaxos.testing.invariants.streams import StreamOrder
from epaxos.testing.invariants.told import DurableWords
from epaxos.testing.invariants.visibility import Visibility
from epaxos.testing.invariants.window import Window

ALL: tuple[type[Invariant], ...] = (
    Agreement,
    Registration,
    Window,
    Components,
    OneProposal,
    Promises,
    RegisteredForEver,
    OnDisks,
    DurableWords,
    OwnCopies,
    Acknowledged,
    OneLeader,
    OneVote,
    Elections,
    LogMatching,
    LeaderCompleteness,
    OwnTerm,
    FreshReads,
    StaleBound,
    KnownOperations,
    AtMostOnce,
    EqualOrder,
    Availability,
    CatchUp,
    Convergence,
    Delivery,
    BehindTheLog,
    Answers,
    RefusedForRoom,
    Visibility,
    StreamOrder,
    StrictlySerializable,
    HistoryLinearizable,
    NoCycles,
)
"""In the order in which they judge a finished run. The first that fails names the violation."""

OUTSIDE: tuple[type[Invariant], ...] = tuple(kind for kind in ALL if not kind.inside)
"""The invariants about what a run looks like from outside. Mutants have to die by one of them."""

OF_ANY_MACHINE: tuple[type[Invariant], ...] = tuple(kind for kind in ALL if kind not in (HistoryLinearizable, NoCycles))
"""Without the two that judge single keys of the key-value machine and do not know transactions that watch."""

Hook = Callable[..., None]


class Watch:
    """The invariants of one run."""

    def __init__(self, record: Record, kinds: Sequence[type[Invariant]] = ALL) -> None:
        self._invariants = [kind(record) for kind in kinds]
        self.began = self._hooks("began")
        self.decided = self._hooks("decided")
        self.executed = self._hooks("executed")
        self.sent: list[Hook] = []
        """Hooks that get every message. No invariant needs that."""
        self._sent = {
            kind: [invariant.sent for invariant in self._invariants if kind in invariant.messages]
            for kind in {kind for invariant in self._invariants for kind in invariant.messages}
        }
        self.applied = self._hooks("applied")
        self.committed = self._hooks("committed")
        self.asked = self._hooks("asked")
        self.replied = self._hooks("replied")
        self.answered = self._hooks("answered")
        self.read_here = self._hooks("read_here")
        self.delivered = self._hooks("delivered")
        self.measured = self._hooks("measured")
        self.truncated = self._hooks("truncated")
        self.resumed = self._hooks("resumed")
        self.replaced = self._hooks("replaced")

    def _hooks(self, name: str) -> list[Hook]:
        base: Any = getattr(Invariant, name)
        return [getattr(one, name) for one in self._invariants if getattr(type(one), name) is not base]

    def sends(self, life: Life, peers: tuple[ReplicaId, ...], message: Message) -> None:
        """Take note that `message` leaves a replica for each of `peers`. Raises Violation."""
        for hook in self._sent.get(type(message), ()):
            hook(life, peers, message)
        for hook in self.sent:
            hook(life, peers, message)

    def finished(self, final: Final) -> None:
        """Judge the whole run. Raises Violation."""
        for invariant in self._invariants:
            invariant.finished(final)


__all__ = ["ALL", "OF_ANY_MACHINE", "OUTSIDE", "Final", "Invariant", "Watch"]
