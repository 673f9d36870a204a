"""The sending side of a backup: a replica runs a Barrier, then sends its snapshot and its log up to it, in pieces."""

import re
import secrets
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from epaxos.command import HEADER, Batch
from epaxos.engine.apply.applied_log import LoggedBatch, size_of, within
from epaxos.engine.apply.results import SUMMED_BYTES
from epaxos.engine.core import Engine
from epaxos.engine.snapshot.backups import (
    BackupRange,
    BeginBackup,
    BeginMemoryBackup,
    BeginStaleBackup,
    MeasureAge,
    Pin,
    Unpin,
)
from epaxos.engine.snapshot.history_offer import first_offered
from epaxos.engine.snapshot.memory_copy import MemoryCopy
from epaxos.engine.snapshot.pins import PIN_US
from epaxos.engine.snapshot.requests import AskCheckpoint, Outcome, WithdrawCheckpoint
from epaxos.engine.snapshot.snapshots import SnapshotManifest
from epaxos.engine.submission import UnthrottleSnapshot
from epaxos.engine.turn import Input
from epaxos.engine.views import AppliedView, Replies
from epaxos.errors import LogTruncated, Refused, Rejected, Unknown
from epaxos.ids import InstanceId, PeerId
from epaxos.machines.opaque import checksum_of
from epaxos.messages import Room
from epaxos.node.backup.file import Manifest, Standing, belongs, encode, encode_state
from epaxos.node.backup.save import OFFSETS
from epaxos.node.config import Config
from epaxos.node.observe.findings import Findings
from epaxos.node.peers.hello import fingerprint
from epaxos.packing import count_commands, pack_barrier
from epaxos.protocols.execution.interface import SccIds
from epaxos.protocols.interface import NEVER, Now
from epaxos.runtime.clock import now_us, wall_us
from epaxos.storage.damage import damaged

PIECE_BYTES: Final = 1 << 17
PIECE_RECORDS: Final = 64
"""The most bytes and records in one piece. Commands wait while a piece is read."""
SCAN_SCCS: Final = 256
"""The most SCCs in one scan. The store reads far ahead, so a scan for each SCC would cost a hundred times as much."""
SCAN_BYTES: Final = 1 << 20
"""A scan ends sooner once it holds this many bytes of replies."""
MEASURE_US: Final = 3_000_000
"""How long a stale backup waits for the freshness read that measures its age. That read needs a quorum."""
DURABLE_US: Final = 10_000_000
"""How long a backup waits until its last command is durable, since it reads the log from the disk."""
SNAPSHOT_US: Final = 30_000_000
"""How long a backup waits for a snapshot: an object's backup for its own, and a backup from memory for any in
progress."""
PIN_OWNERS: Final = range(-104, -100)
"""The ids under which backups hold pins, as if they were peers. Their number bounds the concurrent backups."""

type CodeAt = Callable[[int], dict[str, Any] | None]
"""Returns `Manifest.code` for the last SCC of a backup."""


def executed_batches(log: AppliedView, after: int, last: int) -> Iterator[tuple[int, InstanceId, LoggedBatch | None]]:
    """Yield (SCC, id, batch with its checksum) for the durable SCCs in this range. A NOP has no batch."""
    place = 0
    for scc, id_, replies in executed_ids(log, after, last):
        if scc != after:
            after, place = scc, 0
        if isinstance(batch := log.payload(scc, id_), Batch):
            yield scc, id_, LoggedBatch(0, 0, batch, checksum=_checksum(batch, replies.get(place, ())))
            place += count_commands(batch.data, HEADER.size)
        else:
            yield scc, id_, None


def _checksum(batch: Batch, replies: Sequence[bytes | None]) -> int | None:
    summed = within(replies, SUMMED_BYTES)
    return None if all(each is None for each in summed) else checksum_of(batch, summed)


def executed_ids(log: AppliedView, after: int, last: int) -> Iterator[tuple[int, InstanceId, Replies]]:
    """Yield (SCC, id, replies) for the durable SCCs in this range. No scan of the store is open between two items."""
    while after < last:
        _check_retained(log, after + 1)
        first, count = after + 1, min(SCAN_SCCS, last - after)
        sccs = list(_scan(log, first, count))
        if not sccs:
            raise damaged(f"the applied record {first} is missing")
        for after, (scc, replies) in enumerate(sccs, first):
            for id_ in scc:
                _check_retained(log, after)
                yield after, id_, replies


def _scan(log: AppliedView, first: int, count: int) -> Iterator[tuple[SccIds, Replies]]:
    size_bytes = 0
    for scc, replies in islice(log.sccs_from(first), count):
        yield scc, replies
        size_bytes += sum(map(size_of, replies.values()))
        if size_bytes >= SCAN_BYTES:
            return


def _check_retained(log: AppliedView, scc: int) -> None:
    if scc <= log.compacted.sccs:
        raise _overtaken()


def _overtaken() -> Refused:
    return Refused("compaction overtook the backup: the disk is nearly full, or the backup too slow. Take it again")


def _cluster_time_us(engine: Engine) -> int:
    """Return the time that most clocks show. One wrong clock must not make a backup look fresh for a month."""
    return 1_000 * engine.time_ms(Now(now_us(), wall_us())) or wall_us()


class Exports:
    """The backups that one incarnation is sending."""

    def __init__(
        self, engine: Engine, config: Config, name: str, machine: str, put: Callable[[Input], None], findings: Findings
    ) -> None:
        self._name = name
        self._findings = findings
        self._engine = engine
        self._put = put
        self._timeout_us = config.limits.request_timeout_ms * 1_000
        secret = fingerprint(config.secret).hex()
        self._origin = {"cluster": config.cluster, "machine": machine, "secret": secret, "sources": [name]}
        self._open: dict[str, _Export] = {}
        self.delivered = 0
        """The last `Turn.delivered`: the cursor up to which the log is durable."""
        self.ends_at_snapshot = False
        """True for a machine with releases, whose backup ends at a snapshot: the next may not run later writes."""
        self.code_at: CodeAt = lambda scc: None
        self.done_at_s = 0
        """The time of the state in the newest backup that a client has finished, in seconds since 1970, or 0."""

    def answer(self, verb: str, *handles: str) -> bytes:
        """Return the reply to `EPAXOS BACKUP`, as `save.Ask` describes it. Raises Refused."""
        match verb.upper(), *handles:
            case ["BEGIN"]:
                return self._begin(is_stale=False).encode()
            case ["BEGIN", option] if option.upper() == "STALE":
                return self._begin(is_stale=True).encode()
            case ["BEGIN", option] if option.upper() == "MEMORY" and self._engine.snapshots.is_plain_log:
                return self._begin(is_stale=True).encode()  # a plain log has no entries in memory
            case ["BEGIN", option] if option.upper() == "MEMORY":
                handle, export = self._register(is_stale=True)
                export.freeze_soon()
                return handle.encode()
            case ["DONE", seconds] if re.fullmatch(r"[0-9]{1,12}", seconds):
                if not self._engine.meter.lacks_peers_entries:  # else the peers' entries still lack a backup
                    self.done_at_s = max(self.done_at_s, min(int(seconds), _cluster_time_us(self._engine) // 10**6))
                return b""
            case ["READ", handle] if handle in self._open:
                with self._findings.reading_records():
                    return self._open[handle].read(self.delivered)
            case ["KEEP", handle] if handle in self._open:
                self._open[handle].keep()
                return b""
            case ["READ" | "KEEP", _]:
                raise Refused("this replica knows no such backup: it may have restarted. Take the backup again")
            case ["END", handle]:
                self._end(handle)
                return b""
        raise Refused("EPAXOS BACKUP takes BEGIN [STALE|MEMORY], READ, KEEP, END or DONE: use `epaxos backup`")

    def _begin(self, *, is_stale: bool) -> str:
        if self._findings.damage:  # refuse early: a pipe cannot start over with another replica
            raise Refused(f"the data of {self._name} is damaged: {self._findings.damage}")
        handle, export = self._register(is_stale=is_stale)
        deadline_us = now_us() + self._timeout_us
        if is_stale:
            export.measure_age()
        elif self.ends_at_snapshot or self._engine.snapshots.lacks_first:
            export.asked = AskCheckpoint(export.on_checkpoint, self._timeout_us, awaits_snapshot=False)
            self._put(export.asked)
        else:
            self._put(BeginBackup(export, 0, pack_barrier(), 1, deadline_us, export.owner, export.pinned))
        return handle

    def _register(self, *, is_stale: bool) -> tuple[str, _Export]:
        for handle, export in list(self._open.items()):
            if now_us() - export.used_us > PIN_US:
                self._end(handle)
        free = set(PIN_OWNERS) - {each.owner for each in self._open.values()}
        if not free:
            raise Refused(f"{len(PIN_OWNERS)} backups are in progress here: wait a minute, or ask another replica")
        handle = secrets.token_hex(8)
        origin = {**self._origin, "created_us": _cluster_time_us(self._engine), "stale": is_stale}
        self._open[handle] = _Export(self._engine, self._put, PeerId(min(free)), origin, self.code_at)
        return handle, self._open[handle]

    def _end(self, handle: str) -> None:
        if export := self._open.pop(handle, None):
            self._put(Unpin(export.owner))
            if export.asked is not None:
                self._put(WithdrawCheckpoint(export.asked))


class _Export:
    """One backup, and the `Waiter` of its Barrier. A stale backup has no Barrier, and waits for a freshness read."""

    def __init__(
        self, engine: Engine, put: Callable[[Input], None], owner: PeerId, origin: dict[str, object], code_at: CodeAt
    ) -> None:
        self._engine = engine
        self._put = put
        self.owner = owner
        self._origin = origin
        self._code_at = code_at
        self.asked: AskCheckpoint | None = None
        """The request for the backup's own checkpoint, if it needs one."""
        self.used_us = now_us()
        self._measures_since_us: int | None = None
        """The time from which a stale backup has waited for the age of the state, or None if it does not wait."""
        self._checkpoint: int | None = None
        """The number of the backup's own checkpoint, while the backup waits for that snapshot."""
        self._failure = ""
        self._content: BackupRange | None = None
        """The snapshot and the log that the engine has pinned, or None before that."""
        self._memory: MemoryCopy | None = None
        """The frozen state of a backup from memory, which is sent in place of the snapshot and the log."""
        self._awaits_view = False
        self._offset = 0
        self._records: Iterator[bytes] = iter(())
        self._buffer = bytearray()

    def pinned(self, content: BackupRange, checkpoint: int | None = None) -> None:
        """Prepare to read the content that the engine has pinned. A snapshot from `checkpoint` on needs no log."""
        executed = self._engine.applied.commands
        if checkpoint is not None and content.snapshot_manifest is not None and content.checkpoint >= checkpoint:
            executed, end = content.snapshot_manifest.commands, content.snapshot_manifest.positions[-1]
            content = content._replace(
                last_scc=end.sccs, cursor=end.cursor, size_bytes=content.snapshot_manifest.size_bytes
            )
        self._content, self.used_us, snapshot_manifest = content, now_us(), content.snapshot_manifest
        origin = self._origin | {"complete": not content.is_disputed, "disputed_state": content.is_disputed}
        origin |= {"executed": executed, "code": self._code_at(content.last_scc)}
        if origin["stale"]:
            origin |= {"complete": False, "created_us": _cluster_time_us(self._engine), "age_ms": self._age_ms()}
            origin["last_write_ms"] = content.newest_ms or None
        history = self._engine.applied.history
        if self._engine.meter.has_lost_entries:
            origin |= {"complete": False, "short_history": True}
        is_doubted = bool(self._engine.snapshots.doubt) or history.doubted_before > content.checkpoint
        after = snapshot_manifest.positions[-1].sccs if snapshot_manifest else 0
        batches = self._batches(after, content.last_scc, is_doubted=is_doubted)
        retained: Iterator[LoggedBatch | None] = iter(())
        if self._engine.snapshots.is_plain_log:
            origin["history"] = [history.first_checkpoint, self._engine.snapshots.checkpoint]
            logged = self._history(history.first_cursor, content.cursor)
            snapshot_manifest, batches = None, (each and (Standing.APPLIED, each) for each in logged)
            self._content = content._replace(size_bytes=history.size_bytes)
        elif snapshot_manifest is not None and self._engine.snapshots.hands_on_history:
            room = Room(checkpoint=0, log_bytes=self._engine.limits.log_bytes, spare_bytes=NEVER)
            first, _ = first_offered(history, snapshot_manifest, room, self._engine.snapshots.compact_to)
            if self._engine.snapshots.is_archive and first > history.first_checkpoint and not origin["stale"]:
                self._refused(
                    f"its entries before checkpoint {first} are damaged, or may have wrong results. Take the backup "
                    "from another replica. Without one, stop this one and run `epaxos recover`, or add --stale to "
                    "`epaxos backup` for a backup without those entries"
                )
            if first < snapshot_manifest.number:
                origin["retained_from"] = first
                retained = self._retained(first, snapshot_manifest)
                sizes = dict(history.sizes())
                retained_bytes = sizes[first] - sizes[snapshot_manifest.number]
                self._content = content._replace(size_bytes=content.size_bytes + retained_bytes)
        manifest = Manifest.of(
            content.configuration, snapshot_manifest, cluster_version=content.cluster_version, **origin
        )
        self._records = encode(manifest, self._parts(snapshot_manifest), batches, retained)

    def freeze_soon(self) -> None:
        """Have the state frozen. If a snapshot is being written, hurry it and wait: a machine has one frozen view."""
        self._awaits_view = self._engine.snapshots.is_writing and now_us() < self.used_us + SNAPSHOT_US
        if self._awaits_view:
            self._put(UnthrottleSnapshot(now_us() + MEASURE_US))
        else:
            self._put(BeginMemoryBackup(self.owner, self._frozen, self._refused))

    def _frozen(self, memory: MemoryCopy, content: BackupRange) -> None:
        """Prepare to read the state that the engine has frozen."""
        self._memory, self._content, self.used_us = memory, content, now_us()
        origin = self._origin | {"from_memory": True, "complete": False, "disputed_state": content.is_disputed}
        origin |= {"executed": memory.manifest.commands, "last_write_ms": content.newest_ms or None}
        origin |= {"cluster_version": content.cluster_version, "loss": content.loss}
        self._records = encode_state(
            memory.parts(), lambda: Manifest.of(content.configuration, memory.manifest, **origin)
        )

    def _refused(self, why: str) -> None:
        """Make every further read fail with this reason."""
        self._failure = why

    def measure_age(self) -> None:
        """Begin a stale backup once the age of the state is known."""
        self._measures_since_us = now_us()
        self._put(MeasureAge())

    def reply(self, first: int, count: int, data: bytes) -> None:
        """Do nothing: the Barrier has already called `pinned`."""

    def on_checkpoint(self, outcome: Outcome) -> None:
        """Take the outcome of the backup's own checkpoint."""
        if isinstance(outcome, int):
            self._checkpoint = outcome
        else:
            self.fail(0, 1, outcome)

    def _begin_if_saved(self, checkpoint: int) -> None:
        """Begin once a majority holds the new snapshot. If none comes, use an earlier snapshot and the log."""
        snapshots = self._engine.snapshots
        is_coming = snapshots.is_writing or (snapshots.newest is not None and snapshots.newest.number >= checkpoint)
        waits = snapshots.lacks_first or (is_coming and now_us() < self.used_us + SNAPSHOT_US)
        if snapshots.lacks_first and (why := snapshots.obstacle):
            self._failure = f"only a snapshot has the rows from before the first command, and {why}"
        elif snapshots.held < checkpoint and waits:
            self._put(UnthrottleSnapshot(now_us() + MEASURE_US))
        else:
            self._checkpoint = None
            self._put(BeginStaleBackup(self, self.owner, partial(self.pinned, checkpoint=checkpoint)))

    def fail(self, first: int, count: int, error: Rejected | Unknown | Refused) -> None:
        advice = "Add --stale to `epaxos backup` for the state of this replica as it is, or see `epaxos recover`"
        self._failure = (
            str(error) if self._origin["stale"] else f"a backup needs a voter with a quorum ({error}). {advice}"
        )

    def _age_ms(self) -> int | None:
        return self._engine.state_age_ms(Now(now_us(), wall_us()))

    def _begin_if_measured(self, waited_us: int) -> None:
        """Let a stale backup begin once its age is known to be small, or when it has waited for long enough."""
        age_ms = self._age_ms()
        if waited_us >= MEASURE_US or (age_ms is not None and 1_000 * age_ms <= MEASURE_US):
            self._measures_since_us = None
            self._put(BeginStaleBackup(self, self.owner, self.pinned))

    def keep(self) -> None:
        """Renew the pins."""
        if self._content is not None:
            self.used_us = now_us()
            self._put(Pin(self.owner, self._content.checkpoint))

    def read(self, delivered: int) -> bytes:
        """Return the next piece, or b"" if it is not ready yet. Raises Refused, and StorageError for damage."""
        if self._failure:
            raise Refused(self._failure)
        if self._measures_since_us is not None:
            self._begin_if_measured(now_us() - self._measures_since_us)
        if self._checkpoint is not None:
            self._begin_if_saved(self._checkpoint)
        if self._awaits_view:
            self.freeze_soon()
        if self._content is None:
            return b""
        if delivered < self._content.cursor if self._memory is None else not self._memory.is_ready:
            if now_us() - self.used_us > DURABLE_US:
                first = "" if self._engine.snapshots.is_plain_log else "try --from-memory before you "
                raise Refused(
                    "its disk is full or hangs, and has not taken the last commands. Take the backup from another "
                    f"replica. Without one, {first}stop this one and run `epaxos recover`"
                )
            return b""
        self.keep()
        try:
            for _ in range(PIECE_RECORDS):
                if len(self._buffer) < PIECE_BYTES:
                    self._buffer += next(self._records, b"")
        except Refused as error:  # fail later reads too, or they would report a complete file
            self._refused(str(error))
            raise
        piece = OFFSETS.pack(self._offset, self._content.size_bytes) + self._buffer[:PIECE_BYTES]
        del self._buffer[:PIECE_BYTES]
        self._offset += len(piece) - OFFSETS.size
        return piece

    def _parts(self, snapshot_manifest: SnapshotManifest | None) -> Iterator[bytes]:
        if snapshot_manifest is None:
            return
        for index in range(snapshot_manifest.parts):
            if (part := self._engine.snapshots.part(snapshot_manifest, index)) is None:
                raise _overtaken()
            yield part

    def _batches(self, after: int, last: int, *, is_doubted: bool) -> Iterator[tuple[Standing, LoggedBatch] | None]:
        """Yield an item for each instance, so that `PIECE_RECORDS` bounds a run of NOPs and Barriers too.

        Results that are doubted get no checksum, or a restore would refuse the code that gives the right ones.
        """
        for _, _, logged in executed_batches(self._engine.applied, after, last):
            if logged is None or not belongs(logged.batch):
                yield None
            else:
                yield Standing.APPLIED, logged._replace(checksum=None) if is_doubted else logged

    def _retained(self, first: int, snapshot_manifest: SnapshotManifest) -> Iterator[LoggedBatch | None]:
        """Yield the batches between a checkpoint and the snapshot."""
        try:
            after = self._engine.applied.history.cursor_of(first)
        except LogTruncated:
            raise _overtaken() from None
        assert after is not None, "the checkpoint precedes the snapshot"
        yield from self._history(after, snapshot_manifest.positions[-1].cursor)

    def _history(self, after: int, last: int) -> Iterator[LoggedBatch | None]:
        try:
            yield from self._engine.applied.history.batches(after, last)
        except LogTruncated:
            raise _overtaken() from None
