"""A leader commits by an entry of its own term (dissertation 3.6.2; Figure 8 of the paper)."""

from collections import defaultdict

from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.protocols.raft.messages import AppendEntries
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class OwnTerm(Invariant):
    """A leader begins with the commit index that it knew. Any higher one that it tells is of an entry of its own term.

    Only messages show that. Executors learn of a leased write when its wait has ended, perhaps in a later term.
    """

    name = "own_term"
    reason = "An entry of an older term may be on a majority and still be overwritten by a leader that lacks it."
    inside = True
    messages = (AppendEntries,)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._logs: dict[Incarnation, dict[int, int]] = defaultdict(dict)
        """For each incarnation, the terms of the entries that it sent while it led."""
        self._inherited: dict[tuple[Incarnation, int], int] = {}
        """(incarnation, term) -> the commit index of its first message as the leader."""

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if not isinstance(message, AppendEntries):
            return
        log, commit, led = self._logs[incarnation], message.commit, message.term
        log[message.prev_index] = message.prev_term
        if message.payload is not None:
            log[message.prev_index + 1] = message.entry_term
        if commit > self._inherited.setdefault((incarnation, led), commit) and (term := log.get(commit, led)) != led:
            raise self.no(f"{incarnation} commits entry {commit}, which is of term {term}, in term {led}")
