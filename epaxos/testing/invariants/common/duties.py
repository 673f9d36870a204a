"""The duties of a protocol from a package (`protocols/interface.py`), and which of them another violation points to.

The built-in protocols have stricter invariants of their own, so their seeds do not pay for these checks.
"""

import json
from collections import Counter
from collections.abc import Callable, Collection
from itertools import chain
from typing import Any, Final

from epaxos.command import NOP, Batch, Payload
from epaxos.engine.epochs.configuration import Configuration
from epaxos.ids import BatchNumber, InstanceId
from epaxos.protocols.interface import (
    Credit,
    Decide,
    Duty,
    Effect,
    Event,
    Executed,
    Order,
    Propose,
    Protocol,
    Read,
    Save,
    Send,
    Serve,
    SetTimer,
    Settle,
    Start,
)
from epaxos.testing.checkers.record import Incarnation, Record, Violation
from epaxos.testing.invariants.base import FinalState, Invariant

_POINTS_TO: Final = {
    Duty.AGREEMENT: ("agreement", "at_most_once", "equal_order", "one_cut"),
    Duty.OUTCOMES: ("answers", "at_most_once"),
    Duty.PROGRESS: ("availability", "catch_up", "convergence", "back_to_normal"),
    Duty.READS: ("stale_bound", "unlogged_reads", "read_leases"),
}
"""The names of the invariants that fail when a duty is broken."""
_FIELDS: Final[dict[type, tuple[str, Callable[[Any], bool]]]] = {
    Save: (
        "puts must be pairs of bytes, and drops bytes",
        lambda save: all(isinstance(each, bytes) for each in chain(*save.puts, save.drops)),
    ),
    Send: ("peers must be a tuple of lanes", lambda send: isinstance(send.peers, Collection)),
    Decide: (
        "id must be an index_id(…), and payload a Batch or NOP",
        lambda decide: isinstance(decide.id, InstanceId) and (decide.payload is NOP or type(decide.payload) is Batch),
    ),
    SetTimer: ("at_us must be an int", lambda timer: isinstance(timer.at_us, int)),
}
"""The rule for the fields of an effect, and its test. Other values would fail later, deep in the engine."""


def check_effects(incarnation: Incarnation, event: Event, effects: object) -> None:
    """Raise Violation unless the result of a step is a list of effects that the engine can carry out."""

    def broken(what: str) -> Violation:
        return Violation(Duties.name, f"{incarnation} answers {type(event).__name__} with {what} ({Duty.DECLARATIONS})")

    if not isinstance(effects, list | tuple):
        raise broken(f"{effects!r}, which is no list")
    for effect in effects:
        if not isinstance(effect, Effect):
            raise broken(f"{effect!r}, which is no effect")
        if (rule := _FIELDS.get(type(effect))) and not rule[1](effect):
            raise broken(f"{effect!r}, whose {rule[0]}")


def duties_behind(violation: Violation) -> list[Duty]:
    """Return the duties that a violation points to, unless it names one itself."""
    if "its decision is not in the log" in violation.what:  # the engine takes that for a damaged disk
        return [Duty.RECALL]
    return [duty for duty, names in _POINTS_TO.items() if violation.invariant in names]


class Duties(Invariant):
    """The duties whose breach would otherwise show late, or in words that do not lead to it."""

    name = "duties"
    reason = "The engine relies on each of them, and the author of a protocol should not have to read it to learn so."
    inside = True
    steps = (Start, Propose, Read, Executed, Save, Send, Serve, Settle, Credit)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        assert record.spec is not None
        self._spec = record.spec
        self._decisions: dict[InstanceId, tuple[Payload, Order]] = {}
        self._deciders: set[tuple[Incarnation, InstanceId]] = set()
        self._credit: Counter[int] = Counter()
        """The batches that each replica may still propose."""
        self._open: dict[int, set[BatchNumber]] = {}
        """Those that it has proposed, and that have neither executed nor been settled."""
        self._newest = 0
        """The highest index at which any replica has decided a batch."""
        self._reads_begun: dict[BatchNumber, int] = {}
        """For each read that is not served yet, the value of `_newest` when it began."""
        self._is_present = True

    def decided(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        if (incarnation, id_) in self._deciders:
            raise self._broken(Duty.AGREEMENT, f"{incarnation} decides {id_} a second time")
        self._deciders.add((incarnation, id_))
        self._decisions[id_] = (payload, order)
        if isinstance(payload, Batch) and isinstance(order, int):
            self._newest = max(self._newest, order)

    def stepped(self, incarnation: Incarnation, protocol: Protocol, what: Event | Effect) -> None:
        match what:
            case Start():
                self._credit[incarnation.replica], self._open[incarnation.replica] = 0, set()
                self._check_status(protocol)
            case Credit():
                self._credit[incarnation.replica] += what.n
            case Propose():
                self._credit[incarnation.replica] -= 1
                self._open[incarnation.replica].add(what.batch.name)
            case Read():
                self._reads_begun[what.batch.name] = self._newest
            case Serve(order=int(order)) if order < (least := self._reads_begun.pop(what.name, 0)):
                raise self._broken(
                    Duty.READS, f"{incarnation} serves a probe at {order}, begun after {least} was decided"
                )
            case Settle():
                self._open[incarnation.replica].discard(what.name)
            case Executed():
                self._check_status(protocol)
                for id_ in what.ids:
                    self._on_executed(incarnation, protocol, id_)
            case Save():
                for key in (*(key for key, _ in what.puts), *what.drops):
                    if key[:1] not in self._spec.prefixes:
                        raise self._broken(Duty.DECLARATIONS, f"the key {key!r} begins with none of its prefixes")
            case Send():
                if getattr(what.message, "code", None) not in self._spec.codes:
                    raise self._broken(Duty.DECLARATIONS, f"{type(what.message).__name__} has none of its codes")
                if not {*what.peers} <= {*range(len(self.record.replicas()))} - {incarnation.replica}:
                    raise self._broken(Duty.DECLARATIONS, f"{incarnation} sends to {what.peers}, not to other voters")

    def _on_executed(self, incarnation: Incarnation, protocol: Protocol, id_: InstanceId) -> None:
        payload, order = self._decisions[id_]
        if (recalled := protocol.recall(id_)) != (payload, order):
            raise self._broken(Duty.RECALL, f"{incarnation} has executed {id_}, and recalls {recalled}")
        if isinstance(payload, Batch):
            self._open[incarnation.replica].discard(payload.name)

    def _check_status(self, protocol: Protocol) -> None:
        status = dict(protocol.status())
        if missing := {"known", "executed", *["leader"] * self._spec.has_leader} - status.keys():
            raise self._broken(Duty.STATUS, f"the status lacks {' and '.join(sorted(missing))}")
        if "leader" in status and not self._spec.has_leader:
            raise self._broken(Duty.STATUS, "the status names a leader, and the spec lacks has_leader")
        if status.get("leader") not in (None, *range(len(self.record.replicas()))):
            raise self._broken(Duty.STATUS, f"the leader {status['leader']!r} is neither a lane nor None")
        try:
            json.dumps(status)
        except TypeError as error:
            raise self._broken(Duty.STATUS, f"the status is no JSON: {error}") from None

    def entered(self, incarnation: Incarnation, configuration: Configuration, batches: int) -> None:
        self._is_present = False  # batches that were open at the Stop never return their credit

    def finished(self, final: FinalState) -> None:
        for replica, credit in self._credit.items() if self._is_present else ():
            if credit <= 0 and not self._open[replica]:
                raise self._broken(Duty.OUTCOMES, f"replica {replica} has no credit, and no batch under way")

    def _broken(self, duty: Duty, what: str) -> Violation:
        return self.no(f"{what} ({duty})")
