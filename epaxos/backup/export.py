"""A running replica's side of a backup: a Barrier, then its snapshot and its log up to that Barrier, piece by piece."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from epaxos.backup.file import Manifest, Standing, belongs, encode
from epaxos.backup.save import OFFSETS
from epaxos.command import Batch
from epaxos.config import Config
from epaxos.engine.core import Engine
from epaxos.engine.snapshot.backups import BackupRange, BeginBackup, Pin, Unpin
from epaxos.engine.snapshot.pins import PIN_US
from epaxos.engine.snapshot.store import Head
from epaxos.engine.turn import Input
from epaxos.engine.views import AppliedView
from epaxos.errors import Refused, Rejected, Unknown
from epaxos.ids import InstanceId, PeerId
from epaxos.packing import pack_barrier
from epaxos.peers.hello import fingerprint
from epaxos.runtime.clock import now_us, wall_us
from epaxos.storage.damage import damaged

PIECE_BYTES: Final = 1 << 17
PIECE_RECORDS: Final = 64
"""The most that one piece has. Commands wait while it is read."""
SCAN_SCCS: Final = 256
"""The SCCs that one scan yields. The store reads far ahead, so a scan for each would cost a hundred times as much."""
HOLDERS: Final = range(-104, -100)
"""The ids under which backups hold pins, as if they were peers. Their number bounds the concurrent backups."""


def executed_ids(log: AppliedView, after: int, last: int) -> Iterator[tuple[int, InstanceId]]:
    """Yield (SCC, id) for the durable SCCs in this range. No scan of the store is open between two items."""
    while after < last:
        _check_retained(log, after + 1)
        first, count = after + 1, min(SCAN_SCCS, last - after)
        sccs = list(islice(log.sccs_from(first), count))
        if not sccs:
            raise damaged(f"the applied record {first} is missing")
        for after, scc in enumerate(sccs, first):
            for id_ in scc:
                _check_retained(log, after)
                yield after, id_


def _check_retained(log: AppliedView, scc: int) -> None:
    if scc <= log.compacted.sccs:
        raise _overtaken()


def _overtaken() -> Refused:
    return Refused("compaction overtook the backup: the disk is nearly full, or the backup too slow. Take it again")


class Exports:
    """The backups that one incarnation is sending."""

    def __init__(self, engine: Engine, config: Config, name: str, machine: str, put: Callable[[Input], None]) -> None:
        self._engine = engine
        self._put = put
        self._timeout_us = config.limits.request_timeout_ms * 1_000
        secret = fingerprint(config.secret).hex()
        self._origin = {"cluster": config.cluster, "machine": machine, "secret": secret, "sources": [name]}
        self._open: dict[str, _Export] = {}
        self.delivered = 0
        """`Turn.delivered`."""

    def answer(self, verb: str, *handles: str) -> bytes:
        """Return the reply to `EPAXOS BACKUP`, as `saving.Ask`. Raises Refused."""
        match verb.upper(), *handles:
            case ["BEGIN"]:
                return self._begin().encode()
            case ["READ", handle] if handle in self._open:
                return self._open[handle].read(self.delivered)
            case ["READ", _]:
                raise Refused("this replica knows no such backup: it may have restarted. Take the backup again")
            case ["END", handle]:
                self._end(handle)
                return b""
        raise Refused("EPAXOS BACKUP takes BEGIN, READ handle or END handle. `epaxos backup FILE` sends them")

    def _begin(self) -> str:
        for handle, export in list(self._open.items()):
            if now_us() - export.used_us > PIN_US:
                self._end(handle)
        free = set(HOLDERS) - {each.holder for each in self._open.values()}
        if not free:
            raise Refused(f"{len(HOLDERS)} backups are in progress here: wait a minute, or ask another replica")
        handle = secrets.token_hex(8)
        origin = {**self._origin, "created_us": wall_us()}
        export = self._open[handle] = _Export(self._engine, self._put, min(free), origin)
        self._put(BeginBackup(export, 0, pack_barrier(), 1, now_us() + self._timeout_us, export.holder, export.pinned))
        return handle

    def _end(self, handle: str) -> None:
        if export := self._open.pop(handle, None):
            self._put(Unpin(export.holder))


class _Export:
    """One backup, and the `Waiter` of its Barrier."""

    def __init__(self, engine: Engine, put: Callable[[Input], None], holder: PeerId, origin: dict[str, object]) -> None:
        self._engine = engine
        self._put = put
        self.holder = holder
        self._origin = origin
        self.used_us = now_us()
        self._failure = ""
        self._content: BackupRange | None = None
        """The snapshot and the log that the engine has pinned, once the Barrier has executed."""
        self._offset = 0
        self._records: Iterator[bytes] = iter(())
        self._buffer = bytearray()

    def pinned(self, content: BackupRange) -> None:
        """Prepare to read the content. The engine calls this when the Barrier has executed."""
        self._content, self.used_us, head = content, now_us(), content.head
        origin = self._origin | {"complete": not content.is_disputed, "disputed_state": content.is_disputed}
        manifest = Manifest.of(content.configuration, head, cluster_version=content.cluster_version, **origin)
        batches = self._batches(head.positions[-1].sccs if head else 0, content.last_scc)
        self._records = encode(manifest, self._parts(head), batches)

    def reply(self, first: int, count: int, data: bytes) -> None:
        """See `submission.Waiter`. The reply of a Barrier is empty."""

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """See `submission.Waiter`."""
        self._failure = f"a backup needs a voter with a quorum ({error}). Without a quorum, see `epaxos recover`"

    def read(self, delivered: int) -> bytes:
        if self._failure:
            raise Refused(self._failure)
        if self._content is None or delivered < self._content.cursor:
            return b""
        self.used_us = now_us()
        self._put(Pin(self.holder, self._content.checkpoint))
        for _ in range(PIECE_RECORDS):
            if len(self._buffer) < PIECE_BYTES:
                self._buffer += next(self._records, b"")
        piece = OFFSETS.pack(self._offset, self._content.size_bytes) + self._buffer[:PIECE_BYTES]
        del self._buffer[:PIECE_BYTES]
        self._offset += len(piece) - OFFSETS.size
        return piece

    def _parts(self, head: Head | None) -> Iterator[bytes]:
        if head is None:
            return
        for index in range(head.parts):
            if (part := self._engine.snapshots.part(head, index)) is None:
                raise _overtaken()
            yield part

    def _batches(self, after: int, last: int) -> Iterator[tuple[Standing, Batch] | None]:
        """Yield an item for each instance, so that `PIECE_RECORDS` bounds a run of NOPs and Barriers too."""
        log = self._engine.applied
        for scc, id_ in executed_ids(log, after, last):
            batch = log.payload(scc, id_)
            yield (Standing.APPLIED, batch) if isinstance(batch, Batch) and belongs(batch) else None
