"""An index and a term name one entry, and all before it (Figure 3.2: Log Matching)."""

from epaxos.command import Payload
from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.protocols.raft.messages import AppendEntries
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class LogMatching(Invariant):
    """Compares the entries that leaders send: their payload, and the term of the entry before."""

    name = "log_matching"
    reason = "A follower concludes from one equal index and term that its whole log is the leader's up to there."
    inside = True
    messages = (AppendEntries,)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._entries: dict[tuple[int, int], tuple[Payload, int, Incarnation]] = {}

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if not isinstance(message, AppendEntries) or message.payload is None:
            return
        index, term = message.prev_index + 1, message.entry_term
        payload, prev_term, where = self._entries.setdefault(
            (index, term), (message.payload, message.prev_term, incarnation)
        )
        if payload != message.payload or prev_term != message.prev_term:
            raise self.no(
                f"entry {index} of term {term} is {message.payload} "
                f"behind one of term {message.prev_term} in {incarnation},"
                f" but {payload} behind one of term {prev_term} in {where}"
            )
