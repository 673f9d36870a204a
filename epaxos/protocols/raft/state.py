"""What a replica knows, its records in the log, and helpers that all rules use.

Names are those of Ongaro's dissertation. The rules are in `elect`, `lead`, `follow` and `protocols/leader`. They
share one `State`, which also collects the effects of the current step.

**What must be durable before what.** Term and vote are on disk before a vote is asked for, given or counted. Entries
are on disk before a follower sends AppendOK and before the leader counts itself. These `Save`s are urgent, and later
effects wait for them by default. Each `after=NOTHING` says why it may leave at once. The commit index is not saved: the
next leader tells it, and the engine's marks say what has been applied.
"""

from __future__ import annotations

import enum
import hashlib
import struct
from typing import Final

from epaxos.command import Payload
from epaxos.ids import ReplicaId
from epaxos.protocols.interface import (
    LogView,
    ProtocolConfig,
    Random,
    Save,
)
from epaxos.protocols.leader.dedup import Dedup
from epaxos.protocols.leader.member import Member
from epaxos.protocols.raft.base import BASE_KEY, Base, encode_base, load_base
from epaxos.protocols.raft.log import Entry, Log, encode_entry, entry_key
from epaxos.quorums import quorums
from epaxos.storage.damage import newer

TERM_KEY: Final = b"t"
TERM_RECORD: Final = struct.Struct("<BQh")
"""u8 version | u64 term | i16 vote, -1 for none."""
RECORD_VERSION: Final = 1

ERASED_FOR_EACH: Final = 2
"""The records that are deleted for each entry that executes. Above 1, so that deletion keeps up. Large: syncs take
longer behind a checkpoint."""
ERASED_MAX: Final = 512
"""The most that are deleted in one save. Small: a replica that executes much at once falls behind with deleting.
Large: one sync takes long."""


class Role(enum.Enum):
    """The role of a replica in its term."""

    FOLLOWER = "follower"
    PRECANDIDATE = "precandidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class State(Member):
    """All that one replica knows. Its quorum is a majority, for elections and for commits."""

    def __init__(self, config: ProtocolConfig, rng: Random, log: LogView) -> None:
        base = load_base(log)
        super().__init__(config, quorums(config.n).majority, Dedup(base.decided))
        self.rng = rng
        self.log = Log(log, base)
        self.term, self.vote = load_term(log)
        self.role = Role.FOLLOWER
        self.executed = 0
        self.unread = 0
        """No entry up to this index will be read again. The log will begin behind it."""
        self.measured: set[ReplicaId] = set()
        """The peers whose round trip was measured. The others have an estimate."""
        self.mark = 0
        self.durable = 0

    # -- what is saved

    def save_term(self) -> int:
        """Log the current term and vote, and return the mark."""
        vote = -1 if self.vote is None else self.vote
        record = TERM_RECORD.pack(RECORD_VERSION, self.term, vote)
        return self._save(((TERM_KEY, record),), ())

    def append(self, entry: Entry, behind: int) -> None:
        """Put `entry` behind index `behind`, and drop all entries that were there.

        Both are one atomic save. Raises AssertionError if a committed entry would go. Safety is lost then, and the
        replica stops.
        """
        assert behind >= self.commit, f"entry {behind + 1} is committed, and entry {entry.term} would replace it"
        dropped = self.log.cut(behind)
        index = self.log.append(entry)
        drops = tuple(entry_key(each) for each in dropped if each != index)
        self.log.saved(self._save(((entry_key(index), encode_entry(entry)),), drops))
        if dropped:
            self.note("suffix_dropped", f"{len(dropped)} entries behind {behind}")

    def shorten(self, executed: int) -> bool:
        """Let the log begin behind `unread`, and delete a few records before it, now that `executed` more entries ran.
        Return whether the base has moved.

        Nothing waits for the disk: if a power cut takes the new base, it takes all later deletions as well. Raises
        AssertionError if the entry behind the new base has not executed, or is not on this disk.
        """
        puts: tuple[tuple[bytes, bytes], ...] = ()
        if self.unread > self.log.base:
            index = self.unread
            assert index < min(self.executed, self.log.durable), f"entry {index} is to be deleted, and still needed"
            self.log.begin_behind(index)
            self.dedup.forget(index)
            puts = ((BASE_KEY, encode_base(Base(index, self.log.term(index), self.dedup.decided()))),)
        drops = tuple(map(entry_key, self.log.erase(min(ERASED_FOR_EACH * executed, ERASED_MAX))))
        if puts or drops:
            self._save(puts, drops, urgent=False)
        return bool(puts)

    def install(self, base: Base) -> None:
        """Save what the next life needs to begin behind the entry of a snapshot. Entries behind it stay if they follow
        that one."""
        if base.term > self.term:
            self.term, self.vote = base.term, None
            self.save_term()
        is_followed = self.log.holds(base.behind, base.term)
        dropped = range(base.behind + 1, self.log.last + 1) if not is_followed else ()
        self._save(((BASE_KEY, encode_base(base)),), tuple(map(entry_key, dropped)))

    def _save(self, puts: tuple[tuple[bytes, bytes], ...], drops: tuple[bytes, ...], *, urgent: bool = True) -> int:
        self.mark += 1
        self.effects.append(Save(puts=puts, drops=drops, mark=self.mark, urgent=urgent))
        return self.mark

    # -- as a `Member`

    @property
    def settled(self) -> bool:
        """True if an entry of this term is committed. Then everything that earlier terms may have committed is
        committed too."""
        return self.log.term(self.commit) == self.term

    @property
    def is_leader(self) -> bool:
        return self.role is Role.LEADER

    @property
    def last(self) -> int:
        return self.log.last

    def payload(self, index: int) -> Payload:
        return self.log.entry(index).payload

    def digest_of(self, *roles: object) -> bytes:
        """Return a hash of the whole state, with the volatile state of the roles."""
        terms = (self.term, self.vote, self.role.value, self.leader, self.commit, self.executed, self.unread)
        marks = (self.mark, self.durable, self.rtt_us)
        whole = (terms, marks, self.log.state(), self.dedup.state(), roles)
        return hashlib.blake2b(repr(whole).encode(), digest_size=16).digest()


def load_term(log: LogView) -> tuple[int, ReplicaId | None]:
    """Return (term, vote) from disk, or (0, None) before the first election."""
    value = log.get(TERM_KEY)
    if value is None:
        return 0, None
    version, term, vote = TERM_RECORD.unpack(value)
    if version != RECORD_VERSION:
        raise newer("the record of the term", version, RECORD_VERSION)
    return term, None if vote < 0 else vote
