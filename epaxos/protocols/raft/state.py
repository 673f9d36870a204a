"""What a replica knows, its records in the log, and helpers that all rules use.

Names are those of Ongaro's dissertation. The rules are in `elect`, `lead`, `follow`, `submit` and `reads`. They share
one `State`, which also collects the effects of the current step.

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

from epaxos.command import NOP, Batch, Payload
from epaxos.ids import EPOCH, InstanceId, ReplicaId
from epaxos.messages import Message
from epaxos.protocols.interface import (
    NEWEST,
    NOTHING,
    Decide,
    Effect,
    LogView,
    Note,
    Now,
    ProtocolConfig,
    Random,
    Save,
    Send,
)
from epaxos.protocols.raft.base import BASE_KEY, Base, encode_base, load_base
from epaxos.protocols.raft.log import Entry, Log, encode_entry, entry_key
from epaxos.protocols.raft.once import Once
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


def index_id(index: int) -> InstanceId:
    """Return the id of a log entry. The log is one sequence whichever replica appends to it, so it is one lane."""
    return InstanceId(EPOCH, index, 0)


class State:
    """All that one replica knows, and the effects of the current step."""

    def __init__(self, config: ProtocolConfig, rng: Random, log: LogView) -> None:
        self.me = config.me
        self.n = config.n
        self.window = config.window
        self.retry_us = config.retry_us
        self.preferred = config.preferred
        self.majority = quorums(config.n).majority
        self.others = tuple(p for p in range(config.n) if p != config.me)
        self.rng = rng
        base = load_base(log)
        self.log = Log(log, base)
        self.once = Once(base.decided)
        self.term, self.vote = load_term(log)
        self.role = Role.FOLLOWER
        self.leader: ReplicaId | None = None
        """The leader of this term, if it is known."""
        self.commit = 0
        """Entries up to this index are committed and decided here. It never decreases."""
        self.executed = 0
        self.unread = 0
        """No entry up to this index will be read again. The log will begin behind it."""
        self.fresh: list[tuple[int, Batch, bool]] = []
        """(index, batch, True if it takes effect there) of the entries committed in this step."""
        self.rtt_us = [0] * config.n
        self.measured: set[ReplicaId] = set()
        """The peers whose round trip was measured. The others have an estimate."""
        self.mark = 0
        self.durable = 0
        self.now = Now(0, 0)
        self.effects: list[Effect] = []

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
            self.once.forget(index)
            puts = ((BASE_KEY, encode_base(Base(index, self.log.term(index), self.once.decided()))),)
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

    # -- what is decided

    @property
    def settled(self) -> bool:
        """True if an entry of this term is committed. Then everything that earlier terms may have committed is
        committed too."""
        return self.log.term(self.commit) == self.term

    def decided(self, index: int) -> Payload:
        """Return the decision at a committed index: its entry, or NOP for a batch that was decided before."""
        while self.once.upto < index:
            self.once.decide(self.log.entry(self.once.upto + 1).payload)
        return NOP if index in self.once.refused else self.log.entry(index).payload

    def commit_upto(self, index: int) -> None:
        """Commit and decide the entries up to `index`, in order. A lower index than before is ignored.

        This replica's disk need not hold them, since a majority's disks do and every later leader has them. If a power
        cut takes the copies here, it also takes the apply mark, which is saved behind them, and the entries are sent
        again.
        """
        for each in range(self.commit + 1, index + 1):
            payload, held = self.decided(each), self.log.entry(each).payload
            self.effects.append(Decide(id=index_id(each), payload=payload, order=each, after=NOTHING))
            if isinstance(held, Batch):
                self.fresh.append((each, held, payload is held))
        self.commit = max(self.commit, index)

    # -- effects

    def send(self, peers: tuple[ReplicaId, ...], message: Message, after: int = NEWEST) -> None:
        """Send a message to some peers, or to none."""
        if peers:
            self.effects.append(Send(peers=peers, message=message, after=after))

    def note(self, event: str, detail: str = "", *, index: int = 0, batch: Batch | None = None) -> None:
        """Report an event for traces and counters. `index` 0 stands for no entry."""
        self.effects.append(Note(event=event, id=index_id(index) if index else None, detail=detail, batch=batch))

    # -- time

    def round_trip_us(self) -> int:
        """Return the longest measured round trip to a peer, and at least `retry_us`."""
        return max(self.retry_us, *self.rtt_us)

    def heartbeat_us(self) -> int:
        """Return the interval of heartbeats: two in a round trip."""
        return self.round_trip_us() // 2 + 1

    def election_us(self) -> int:
        """Return how long a leader may be silent: ten heartbeats, or five of the longest round trips.

        Timeouts are drawn between one and two times this, so candidates are spread over five round trips, and one needs
        one to win. Round trips count as at least `retry_us`: pauses of a machine and syncs of a disk do not shrink with
        the network.
        """
        return 10 * self.heartbeat_us()

    def digest_of(self, *roles: object) -> bytes:
        """Return a hash of the whole state, with the volatile state of the roles."""
        terms = (self.term, self.vote, self.role.value, self.leader, self.commit, self.executed, self.unread)
        marks = (self.mark, self.durable, self.rtt_us)
        whole = (terms, marks, self.log.state(), self.once.state(), roles)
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
