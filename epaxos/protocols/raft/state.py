"""The state of one Raft replica: its term, its vote, its log, and their records on disk.

Names are those of Ongaro's dissertation. The rules are in `elect`, `lead`, `follow` and `protocols/leader`. They share
one `State`, which also collects the effects of the current step.

**Durability.** Term and vote are on disk before a vote is asked for, given or counted. Entries are on disk before a
follower sends AppendOK and before the leader counts itself. These `Save`s are urgent, and later effects wait for them
by default. The commit index is not saved: the next leader tells it, and the engine's own records say how far the log
has been applied.
"""

import struct
from collections.abc import Sequence
from typing import Final, Self

from epaxos.ids import ReplicaId
from epaxos.protocols.interface import LogView, ProtocolConfig, Random
from epaxos.protocols.leader.entries import Log
from epaxos.protocols.leader.member import Member
from epaxos.quorums import quorums
from epaxos.storage.damage import newer

TERM_KEY: Final = b"t"
TERM_RECORD: Final = struct.Struct("<BQh")
"""The record under `TERM_KEY`: u8 version | u64 term | i16 vote, -1 for none."""
RECORD_VERSION: Final = 1


class State(Member):
    """The state of one Raft replica. Its quorum is a majority, for elections and for commits."""

    log: Log

    def __init__(self, config: ProtocolConfig, rng: Random, log: LogView) -> None:
        super().__init__(config, rng, log, Log, quorums(config.n).majority)
        self.term, self.vote = load_term(log)

    def save_term(self) -> int:
        """Log the current term and vote, and return the `write_seq`."""
        vote = -1 if self.vote is None else self.vote
        record = TERM_RECORD.pack(RECORD_VERSION, self.term, vote)
        return self._save(((TERM_KEY, record),), ())

    def enter(self, term: int) -> None:
        """Move to a later term, without a vote in it.

        Term and vote are one record. Say that B votes for A in term 5, and a restart finds the term without the vote. B
        could vote for C too, and term 5 would have two leaders.
        """
        super().enter(term)
        self.vote = None
        self.save_term()

    @property
    def settled(self) -> bool:
        """True if an entry of this term is committed, and with it all that earlier terms may have committed.

        Reads wait for that. Say that A commits `SET k new`, replies, and dies before B hears of the commit. B leads
        next, with a commit index below that entry, so a read that it served at once would return the old value.
        """
        return self.log.term(self.commit) == self.term

    def survivor(self, others: Sequence[Self], executed: int) -> Self:
        """Return the state with the best log, among those that have this replica's last executed entry.

        Any other log would not continue the state of this replica.
        """
        states = [each for each in (self, *others) if each.log.holds(executed, self.log.term(executed))]
        return max(states, key=lambda state: (state.log.last_term, state.log.last))

    def digest(self) -> tuple[object, ...]:
        return (super().digest(), self.vote)


def load_term(log: LogView) -> tuple[int, ReplicaId | None]:
    """Return (term, vote) from disk, or (0, None) before the first election."""
    value = log.get(TERM_KEY)
    if value is None:
        return 0, None
    version, term, vote = TERM_RECORD.unpack(value)
    if version != RECORD_VERSION:
        raise newer("the record of the term", version, RECORD_VERSION)
    return term, None if vote < 0 else vote
