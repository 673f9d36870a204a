"""A promise is never taken back, also not by a crash (I1, I14)."""

from __future__ import annotations

from collections import defaultdict

from epaxos.ids import Ballot, InstanceId, ReplicaId
from epaxos.messages import Message
from epaxos.protocols.epaxos.messages import AcceptOK, RecoverOK
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class Promises(Invariant):
    """A replica that joined a ballot casts no vote at a lower one afterwards, and answers no lower Recover.

    Answers leave in the order in which they were given, so the first one sent was the first promise.
    """

    name = "promises"
    reason = "A recoverer concludes from a promise what can no longer happen; one that is forgotten makes it wrong."
    inside = True
    messages = (AcceptOK, RecoverOK)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._joined: dict[tuple[ReplicaId, InstanceId], Ballot] = defaultdict(int)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, AcceptOK | RecoverOK):
            key = incarnation.replica, message.id
            if message.ballot < self._joined[key]:
                raise self.no(f"{incarnation} answers {message}, having joined ballot {self._joined[key]}")
            self._joined[key] = message.ballot
