"""Checkpoints: places in the order at which all replicas have the same state, so that older records can go.

A checkpoint is a Barrier with a payload of its own. It conflicts with every command, so every command stands before it
or behind it at all replicas alike. The state behind its group is therefore the same everywhere.

1. A replica proposes one when the log has grown by `limits.checkpoint_bytes` since the last, or by the size of the last
   snapshot if that is more. Replicas differ in how much they wait for, so that usually only one proposes.
2. Where it executes, each replica freezes its state and writes it to its disk as a snapshot (`snapshots.py`).
3. Once that is durable, the replica tells the others its number and its hash (`keepers.py`).
4. What a majority keeps, the protocol forgets (`Forget`, D8). Its records go later (`Delete`): consumers of the log may
   read them (`limits.log_bytes`), and a replica that is away will ask for them (`limits.away_bytes`).
5. A replica that was away for longer fetches a snapshot that a majority keeps (`fetching.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final

from epaxos.engine.applier import Applier
from epaxos.engine.executed import GROUP_BITS, Gone, cut_record
from epaxos.engine.fetching import PATIENCE_US, Fetching
from epaxos.engine.keepers import Keepers
from epaxos.engine.marks import Mark, floor_of
from epaxos.engine.snapshots import HEADS, Snapshots, heads_record
from epaxos.engine.submission import Limits
from epaxos.execution.interface import Executor, Group
from epaxos.ids import ReplicaId
from epaxos.messages import MAX_PART_BYTES, Fetch, Kept, Part
from epaxos.protocols.interface import NEVER, Delete, Forget, Install, LogView, Order, Protocol
from epaxos.quorums import quorums

RANKS: Final = 4
"""A replica waits for this part more of growth for each one that comes before it."""
LENT: Final = 2
"""A snapshot that a peer has asked for stays until so many further checkpoints have executed."""


DELETED_SINCE: Final = 2
"""The cluster version from which on the log is deleted. 0.1.0 cannot start on a part of it, nor fetch a snapshot."""


class Checkpoints:
    """The checkpoints of one replica, from the proposal to the deletion of what they replace."""

    def __init__(
        self,
        *,
        me: ReplicaId,
        n: int,
        limits: Limits,
        applier: Applier,
        executor: Executor,
        protocol: Protocol,
        log: LogView,
    ) -> None:
        self._me = me
        self._n = n
        self._majority = quorums(n).majority
        self._limits = limits
        self._applier = applier
        self._executor = executor
        self._protocol = protocol
        self._keepers = Keepers(me, n)
        self.snapshots = Snapshots(log, limits.snapshot_step_bytes)
        self.fetching = Fetching()
        self.marks: deque[Mark] = deque()
        """Those that have executed here and whose records are not deleted, and always the newest one."""
        self._proposed_bytes = 0
        """The size of the log when one was last proposed here, or 0 if one has executed since."""
        self._forgotten = 0
        self._deleted = 0
        self.may_delete = False
        """True once no replica can go back to a release that needs the whole log."""
        self._lent = 0
        """How many more checkpoints the older snapshot stays for."""
        self._source = -1
        """The peer from which a snapshot was fetched last."""
        self._memory: tuple[int, bytes] = 0, b""
        """What the protocol says to those who fetch the snapshot of this number."""

    def load(self) -> bool:
        """Continue from the newest snapshot, if there is one. Call it before anything is executed."""
        head = self.snapshots.head
        if head is None:
            return False
        self.marks.extend(head.marks)
        self._applier.load(self.snapshots.load(), head.commands, head.marks[-1])
        self._executor.resume(head.executed)
        self._keepers.take(self._me, head.number, head.digest)
        gone = self._applier.executed.gone.groups
        self._deleted = max((mark.number for mark in head.marks if mark.groups <= gone), default=0)
        return True

    @property
    def number(self) -> int:
        """That of the newest one that has executed here, or 0 before the first."""
        return self.marks[-1].number if self.marks else 0

    @property
    def floor(self) -> Order | None:
        """The floor of the newest one that has executed here, or None before the first."""
        return self.marks[-1].floor if self.marks else None

    # -- when

    def is_due(self) -> bool:
        """True if this replica should propose one now. It then counts as proposed."""
        interval = max(self._limits.checkpoint_bytes, self._snapshot_bytes())
        if self._proposed_bytes:  # that one became a NOP, or is still under way
            due_bytes = self._proposed_bytes + interval
        else:
            since_bytes = self.marks[-1].logged_bytes if self.marks else 0
            due_bytes = since_bytes + interval + (self._me - self.number) % self._n * interval // RANKS
        if self._applier.logged_bytes < due_bytes:
            return False
        self._proposed_bytes = self._applier.logged_bytes
        return True

    def _snapshot_bytes(self) -> int:
        return 0 if self.snapshots.head is None else self.snapshots.head.size_bytes

    # -- execution

    def executed(self) -> None:
        """Take note of the checkpoint in the group that was applied last."""
        id_ = self._applier.checkpoint
        assert id_ is not None, "no checkpoint in that group"
        recalled = self._protocol.recall(id_)
        assert recalled is not None, f"checkpoint {id_} has executed, and nothing is known of it"
        applier = self._applier
        floor = floor_of(recalled[1], self.floor)
        size, newest, newest_ms = applier.logged_bytes, applier.newest, applier.newest_ms
        self.marks.append(Mark(self.number + 1, floor, applier.groups, size, newest, newest_ms))
        self._proposed_bytes = 0
        self._lent = max(0, self._lent - 1)

    def freeze(self, later: Sequence[Group]) -> bool:
        """Begin a snapshot of this moment, and return True. The executor has given out the `later` groups already.

        One is written at a time. A checkpoint that executes meanwhile has none.
        """
        free = not self.snapshots.is_busy and self.fetching.source is None
        if free:
            executed = self._executor.executed().without(id_ for group in later for id_ in group)
            self.snapshots.begin(self._applier.freeze(), self._applier.commands, executed, self.marks)
        return free

    # -- what is kept, and what can go

    @property
    def own(self) -> Kept | None:
        """What this replica keeps, for its peers."""
        head = self.snapshots.head
        return None if head is None else Kept(number=head.number, digest=head.digest, deleted=self._deleted)

    def keeps(self, replica: ReplicaId, kept: Kept) -> int:
        """Take note of what a replica keeps. Return how many others have another state there, as `Keepers.take`."""
        self._keepers.deleted[replica] = kept.deleted
        return self._keepers.take(replica, kept.number, kept.digest)

    def outdated(self) -> Iterator[Forget | Delete]:
        """Yield what the protocol can forget and delete now. Apply marks are deleted likewise."""
        numbers = sorted(self._keepers.numbers)
        common = numbers[-self._majority]
        head = self.snapshots.head
        if head is not None and head.number <= common and not self._lent:
            self.snapshots.drop_older()
        kept = [mark for mark in self.marks if mark.number <= common]
        if kept and kept[-1].number > self._forgotten:
            self._forgotten = kept[-1].number
            yield Forget(floor=kept[-1].floor)
        mark = self._deletable(kept, common, numbers[0])
        if mark is not None and mark.number > self._deleted:
            self._deleted = mark.number
            while self.marks[0].number < mark.number:
                self.marks.popleft()
            self._applier.executed.delete(Gone(mark.groups, mark.cursor))
            yield Delete(floor=mark.floor)

    def _deletable(self, kept: list[Mark], common: int, everywhere: int) -> Mark | None:
        """Return the newest mark whose records no replica will ask for.

        A majority keeps checkpoint `common`, and all replicas `everywhere`. A replica that misses records can fetch a
        snapshot that has them.
        """
        head = self.snapshots.oldest if self._lent else self.snapshots.upto(common)
        if head is None or not self.may_delete:
            return None
        logged_bytes, found = self._applier.logged_bytes, None
        for mark in kept:
            room_bytes = self._limits.log_bytes
            if mark.number > everywhere:
                room_bytes = max(room_bytes, self._limits.away_bytes)
            if mark.number <= head.number and mark.logged_bytes <= logged_bytes - room_bytes:
                found = mark
        return found

    # -- the state of a peer

    def lend(self, message: Fetch) -> Part | None:
        """Return the part of a snapshot that a peer asks for, or None if it is not here any more.

        Only a snapshot that a majority keeps is lent. After a restart no peer may be left to say so, but records are
        deleted only behind such a snapshot.
        """
        common = max(sorted(self._keepers.numbers)[-self._majority], self._deleted)
        head = self.snapshots.upto(message.number or common)
        if head is None or message.number not in (0, head.number) or head.number < self._deleted:
            return None
        self._lent = LENT
        if self._memory[0] != head.number:
            self._memory = head.number, self._protocol.memory(head.marks[-1].floor, head.executed)
        memory = self._memory[1]
        pieces = -(-len(memory) // MAX_PART_BYTES)
        at = message.part - 1 - head.parts
        if message.part == 0:
            data: bytes | None = heads_record([head._replace(marks=head.marks[-1:])])
        elif at < 0:
            data = self.snapshots.part(head.number, message.part - 1)
        else:
            data = memory[at * MAX_PART_BYTES : (at + 1) * MAX_PART_BYTES]
        if data is None or len(data) > MAX_PART_BYTES:
            return None
        return Part(number=head.number, part=message.part, parts=1 + head.parts + pieces, data=data)

    def seek(self, now_us: int) -> list[tuple[ReplicaId, Fetch]]:
        """Return whom to ask for what. Call it when a peer says what it keeps, and at `fetching.wake_us`.

        A snapshot is needed if peers have deleted records behind the newest checkpoint that has executed here.
        """
        fetching = self.fetching
        is_needed = max(self._keepers.deleted) > self.number
        if fetching.source is not None:
            if is_needed and self.is_behind():
                again = fetching.late(now_us) if fetching.wake_us <= now_us else []
                if again or now_us < fetching.wake_us:
                    return [(fetching.source, each) for each in again]
            self._give_up()
        if not is_needed:
            fetching.wake_us = NEVER
            return []
        if self.snapshots.has_work:
            fetching.wake_us = now_us + PATIENCE_US
            return []
        ahead = [peer for peer, number in enumerate(self._keepers.numbers) if number > self.number]
        self._source = next((peer for peer in ahead if peer > self._source), ahead[0])
        return [(self._source, fetching.begin(now_us, self._source))]

    def take(self, message: Part, now_us: int) -> tuple[dict[bytes, bytes | None], list[Fetch]]:
        """Take a part from the source. Return records to write, and what to ask for next.

        A source may have no state that is newer than the own one. Its parts would take the places of the own ones, so
        none is fetched, and another peer is asked later.
        """
        records, wanted = self.fetching.take(message)
        if message.part == 0 and not self.is_behind():
            self.fetching.stop()
            self.fetching.wake_us = now_us + PATIENCE_US
            return {}, []
        return records, wanted

    def is_behind(self) -> bool:
        """True if this replica has not executed as much as the state that it fetches has."""
        head = self.fetching.head
        return head is None or head.number > self.number

    def _give_up(self) -> None:
        """Delete what has arrived of a snapshot."""
        head = self.fetching.head
        if head is not None:
            self.snapshots.outdate(head.number, range(head.parts))
        self.fetching.stop()

    def install(self) -> tuple[Install, dict[bytes, bytes | None]]:
        """Return the protocol's last event of this life, and the records from which the next one begins."""
        head = self.fetching.head
        assert head is not None, "nothing was fetched"
        theirs = head.marks[-1]
        groups = self._applier.groups + 1
        gone = Gone(groups, groups << GROUP_BITS)
        mark = Mark(theirs.number, theirs.floor, groups, self._applier.logged_bytes, gone.cursor, theirs.newest_ms)
        records: dict[bytes, bytes | None] = {HEADS: heads_record([head._replace(marks=[mark])]), **cut_record(gone)}
        return Install(floor=theirs.floor, memory=self.fetching.memory), records

    def status(self) -> dict[str, int]:
        """Return what people may want to know."""
        return {
            "executed": self.number,
            "kept": self._keepers.numbers[self._me],
            "kept_everywhere": min(self._keepers.numbers),
            "snapshot_bytes": self._snapshot_bytes(),
        }
