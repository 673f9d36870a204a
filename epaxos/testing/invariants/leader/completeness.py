"""Checks that a committed entry is in the log of every leader of a later term (Figure 3.2: Leader Completeness)."""

from collections import defaultdict

from epaxos.protocols.leader.view import Leads
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class LeaderCompleteness(Invariant):
    """Compares what leaders report of their logs: the terms of entries, and how far those are committed."""

    name = "leader_completeness"
    reason = "A leader never looks at others' logs before it overwrites them: what it lacks is lost."
    inside = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._committed: dict[int, tuple[int, int]] = {}
        """index -> (term of the entry, the lowest term whose leader reported it as committed)."""
        self._led_with: dict[int, dict[int, int]] = defaultdict(dict)
        """index -> term of the entry -> the highest term whose leader has that entry there."""

    def leads(self, incarnation: Incarnation, note: Leads) -> None:
        for index, term in note.entries.items():
            leaders = self._led_with[index]
            leaders[term] = max(note.term, leaders.get(term, 0))
            if index <= note.commits:
                known, by = self._committed.get(index, (term, note.term))
                self._committed[index] = known, min(by, note.term)
            if index in self._committed:
                self._check(index, *self._committed[index])

    def _check(self, index: int, term: int, by: int) -> None:
        for other, leader in self._led_with[index].items():
            if other != term and leader >= by:
                raise self.no(
                    f"entry {index} of term {term} is committed in term {by}, and the leader of term {leader} has one"
                    f" of term {other} there"
                )
