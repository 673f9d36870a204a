"""A term has one leader at most, and it leads in the life in which it was elected (Figure 3.2: Election Safety)."""

from __future__ import annotations

from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.protocols.raft.messages import AppendEntries
from epaxos.testing.checkers.record import Life, Record
from epaxos.testing.invariants.base import Invariant


class OneLeader(Invariant):
    """The sender of AppendEntries leads their term. Protocols without a leader have no such messages."""

    name = "one_leader"
    reason = "Two leaders of one term put different entries under the same index and term, and both are believed."
    inside = True
    messages = (AppendEntries,)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._leaders: dict[int, Life] = {}

    def sent(self, life: Life, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, AppendEntries):
            leader = self._leaders.setdefault(message.term, life)
            if leader != life:
                raise self.no(f"{life} leads term {message.term}, and so does {leader}")
