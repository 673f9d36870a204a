"""The durable state of a Paxos acceptor: one promise for all slots, and its last vote in each slot.

Both are on disk before they are sent or counted. Votes are never dropped, only replaced or compacted: any single vote
may be all that the next proposer finds of a chosen value. A slot that is chosen keeps its vote as the log entry, so
each batch is written once.
"""

import heapq
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Self

from epaxos.command import NOP
from epaxos.ids import Ballot
from epaxos.protocols.interface import LogView, ProtocolConfig, Random
from epaxos.protocols.leader.ballots import BallotMember
from epaxos.protocols.leader.entries import NO_SUMMARY, Base, Entries, Entry, Summary, entry_key
from epaxos.protocols.paxos.synod import Decree
from epaxos.quorums import flexible
from epaxos.storage.damage import scan_keys


class Slots(Entries):
    """The votes by slot. There may be gaps after the commit index."""

    def __init__(self, view: LogView, base: Base, summary: Summary = NO_SUMMARY) -> None:
        super().__init__(view, base, summary)
        self.matched = base.behind
        """All slots up to here are chosen, or have a vote of the promised ballot. `durable` rises no further, since a
        leader counts all slots up to `durable` as its own votes."""

    def _found(self, index: int, value: bytes) -> None:
        self.last = index

    def term(self, index: int) -> int:
        """Return 0. Unlike a term in Raft, the ballot of a vote says nothing about the slots before it."""
        return 0

    def contradicting(self, base: Base) -> range:
        """Return an empty range: installing a snapshot drops no vote.

        A vote after a snapshot does not depend on the slots before it, and may be for a chosen value.
        """
        return range(0)

    def put(self, index: int, entry: Entry, write_seq: int) -> range:
        self.last = max(self.last, index)
        self._keep(index, entry)
        self._match(entry.term)
        self._unsynced.append((write_seq, self.matched))
        return range(0)

    def has_vote(self, slot: int, ballot: Ballot) -> bool:
        """True if the last vote in `slot` is of that ballot."""
        vote = self.get(slot)
        return vote is not None and vote.term == ballot

    def _match(self, ballot: Ballot) -> None:
        while self.has_vote(self.matched + 1, ballot):
            self.matched += 1

    def rematch(self, commit: int, ballot: Ballot) -> None:
        """Recompute `matched` from the slots chosen up to `commit` and the votes of `ballot` only.

        Say that this replica voted for A's x in slot 9, and has now promised C, which proposes y there. If the old vote
        still counted, this replica would acknowledge slot 9 as a copy of y, and execute x in its place.
        """
        self.matched = commit
        self._match(ballot)
        self._discount(self.matched)

    def votes(self, first: int) -> Iterator[tuple[int, Entry]]:
        """Yield (slot, vote) from `first` on, in order. A gap costs nothing, however long it is.

        The scan lists damaged records too, and reading such a record raises an error. If it were skipped, it would pass
        for a gap.
        """
        stored = (int.from_bytes(key[1:], "big") for key, _ in scan_keys(self._view, entry_key(first), b"m"))
        for slot, _ in groupby(heapq.merge(stored, sorted(slot for slot in self._entries if slot >= first))):
            yield slot, self.entry(slot)

    def state(self) -> tuple[object, ...]:
        return (super().state(), self.matched)


class State(BallotMember):
    """The state of one Paxos replica. `term` is its promise, and `quorum` the size of a quorum in phase 2."""

    TERM = "ballot"
    log: Slots

    def __init__(self, config: ProtocolConfig, rng: Random, log: LogView) -> None:
        sizes = flexible(config.n, config.options)
        super().__init__(config, rng, log, Slots, sizes.commit)
        self.election_quorum = sizes.election

    def start(self, executed: int) -> None:
        super().start(executed)
        self.log.rematch(executed, self.term)

    def enter(self, term: int) -> None:
        super().enter(term)
        self.log.rematch(self.commit, term)

    def survivor(self, others: Sequence[Self], executed: int) -> Self:
        """Merge the votes of the surviving disks into this replica's memory, after a quorum was lost.

        As in phase 1, only the highest vote of a slot may be chosen. A gap gets a NOP, marked by ballot 0.
        """
        decrees = defaultdict[int, Decree](Decree)
        for each in (self, *others):
            for slot, vote in each.log.votes(executed + 1):
                decrees[slot].report(vote)
        for slot in range(executed + 1, max(decrees, default=0) + 1):
            self.log.put(slot, decrees[slot].highest or Entry(0, NOP), 0)
        return self
