"""A leader commits by an entry of its own term (dissertation 3.6.2; Figure 8 of the paper)."""

from __future__ import annotations

from collections import defaultdict

from epaxos.command import Payload
from epaxos.ids import InstanceId, ReplicaId
from epaxos.messages import Message
from epaxos.protocols.interface import Order
from epaxos.protocols.raft.messages import AppendEntries
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class OwnTerm(Invariant):
    """The replica that decides an index first leads. The commit index that it then tells is one of its own term."""

    name = "own_term"
    reason = "An entry of an older term may be on a majority and still be overwritten by a leader that lacks it."
    inside = True
    messages = (AppendEntries,)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._leads: dict[Incarnation, int] = {}
        self._logs: dict[Incarnation, dict[int, int]] = defaultdict(dict)
        """For each incarnation, the terms of the entries that it sent while it led."""
        self._first: dict[int, tuple[Incarnation, int]] = {}
        """index -> (incarnation that decided it first, the term that it led then)."""

    def decided(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        if isinstance(order, int) and incarnation in self._leads:
            self._first.setdefault(order, (incarnation, self._leads[incarnation]))

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if not isinstance(message, AppendEntries):
            return
        self._leads[incarnation] = message.term
        log = self._logs[incarnation]
        log[message.prev_index] = message.prev_term
        if message.payload is not None:
            log[message.prev_index + 1] = message.entry_term
        first, led = self._first.get(message.commit, (incarnation, 0))
        term = log.get(message.commit, led)
        if first == incarnation and led == message.term and term != led:
            raise self.no(f"{incarnation} commits entry {message.commit}, which is of term {term}, in term {led}")
