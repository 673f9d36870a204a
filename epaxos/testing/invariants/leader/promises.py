"""The invariants of protocols whose terms are ballots. Subclasses name the messages of their protocol."""

from collections import defaultdict

from epaxos.ids import ReplicaId, ballot_owner
from epaxos.protocols.leader.ballots import TERM_KEY, load_number
from epaxos.protocols.leader.entries import load_base, load_entry
from epaxos.protocols.leader.synced_log import SYNCED_KEY
from epaxos.protocols.leader.view import Holds, Leads
from epaxos.quorums import quorums
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class KeptPromises(Invariant):
    """A term is led by its owner, once a quorum has durably left all earlier terms."""

    name = "kept_promises"
    reason = "A new leader misses what a replica acknowledges to an earlier one after it has reported its log."
    inside = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._promised: dict[ReplicaId, int] = defaultdict(int)
        self._promisers: dict[int, set[ReplicaId]] = defaultdict(set)

    def promises(self, incarnation: Incarnation, term: int) -> None:
        """Take note that a replica reports its log to the owner of `term`."""
        self._promised[incarnation.replica] = max(self._promised[incarnation.replica], term)
        self._promisers[term].add(incarnation.replica)
        if (replicas := self.record.replicas()) and load_number(replicas[incarnation.replica].disk, TERM_KEY) < term:
            raise self.no(f"{incarnation} promises term {term}, and its disk does not hold that")

    def holds(self, incarnation: Incarnation, note: Holds) -> None:
        if note.term < self._promised[incarnation.replica]:
            raise self.no(
                f"{incarnation} acknowledges in term {note.term}, "
                f"and has promised {self._promised[incarnation.replica]}"
            )

    def leads(self, incarnation: Incarnation, note: Leads) -> None:
        if n := len(self.record.replicas()):
            if incarnation.replica != ballot_owner(note.term, n):
                raise self.no(f"{incarnation} leads term {note.term}, which is not its own")
            if len(self._promisers[note.term]) + 1 < quorums(n).majority:
                raise self.no(
                    f"{incarnation} leads term {note.term} with the promises of {sorted(self._promisers[note.term])}"
                )


class WholeHistory(Invariant):
    """A disk gets a leader's log, then the record that it is synced, and then the leader is told."""

    name = "whole_history"
    reason = "Logs rank by the term that they are synced with, so a short one would replace committed entries."
    inside = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self.inherited: dict[int, int] = {}
        """term -> the end of the log that its leader took over."""

    def says_synced(self, incarnation: Incarnation, term: int) -> None:
        """Take note that a replica asks to be counted in `term`."""
        if (replicas := self.record.replicas()) and load_number(replicas[incarnation.replica].disk, SYNCED_KEY) < term:
            raise self.no(f"{incarnation} says that it is synced with term {term}, and its disk does not hold that")

    def holds(self, incarnation: Incarnation, note: Holds) -> None:
        if replicas := self.record.replicas():
            disk, end = replicas[incarnation.replica].disk, self.inherited.get(note.term, 0)
            is_synced = load_number(disk, SYNCED_KEY) == load_number(disk, TERM_KEY) == note.term
            if is_synced and end > load_base(disk).behind and load_entry(disk, end) is None:
                raise self.no(f"the disk of {incarnation} is synced with term {note.term}, and lacks its entry {end}")
