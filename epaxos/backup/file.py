"""The backup file: a snapshot, and the batches after it in an order of execution.

    file   = MAGIC | u8 format | record … | END | SHA-256 of all before
    record = u8 kind | u32 length | body                                  (little-endian)

The first record is the `Manifest` as JSON. The parts of the snapshot follow, then the batches, whose kind is their
`Standing`. The file has no epochs and no instances, so it does not depend on a protocol.
"""

from __future__ import annotations

import enum
import fcntl
import glob
import hashlib
import json
import os
import struct
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, fields
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

from epaxos._version import VERSION
from epaxos.command import HEADER, Batch
from epaxos.engine.epochs.configuration import Configuration, is_stop
from epaxos.engine.epochs.position import CheckpointPosition, is_checkpoint
from epaxos.engine.snapshot.store import Head
from epaxos.errors import ConfigError, StorageError
from epaxos.ids import Frontier
from epaxos.packing import check_batch, count_commands
from epaxos.storage.identity import NEWEST_VERSION
from epaxos.storage.syncs import sync_directory

MAGIC: Final = b"EPaxos backup\r\n"
FORMAT: Final = 1
END: Final = b"end of backup\r\n"
_TRAILER_BYTES: Final = len(END) + 32
_RECORD: Final = struct.Struct("<BI")
_MANIFEST: Final = 1
_PART: Final = 2
_OMITTED: Final = 3
_PARTIAL: Final = ".partial"
_READ_BYTES: Final = 1 << 20
SYNC_BYTES: Final = 8 << 20
"""A draft is synced at this interval. The syncs of a replica on the same disk wait for each of these."""

Progress = Callable[[str], object]


def quiet(text: str) -> None:
    """Show no progress."""


def megabytes(task: str, done_bytes: int, total_bytes: int) -> str:
    """Return a line of progress."""
    return f"{task}: {done_bytes // 10**6} of {max(done_bytes, total_bytes) // 10**6 + 1} MB"


class Standing(enum.IntEnum):
    """How certain a batch is. From `COMMITTED` on it was salvaged, and its place in the order is a guess."""

    APPLIED = 16
    """A replica had recorded it as applied."""
    DECIDED = 17
    """The protocol ordered it during a recovery."""
    COMMITTED = 18
    ACCEPTED = 19
    PREACCEPTED = 20


@dataclass(frozen=True, kw_only=True)
class Manifest:
    """Where a backup comes from. Later releases may add fields."""

    cluster: str
    machine: str
    secret: str
    """Its fingerprint."""
    created_us: int
    release: str = VERSION
    cluster_version: int
    sources: list[str]
    """The replicas whose data it has."""
    complete: bool = True
    """False if writes may be missing that were acknowledged before it began."""
    disputed_state: bool = False
    """True if a voter had another state than the snapshot, and no majority decided. `complete` is False then."""
    epoch: int
    protocol: str
    voters: list[str]
    next_id: int
    base: int
    token_base: int
    snapshot: dict[str, Any] | None

    @classmethod
    def of(cls, configuration: Configuration, head: Head | None, **rest: Any) -> Manifest:
        """Return the manifest of a backup that begins with this snapshot and ends in this epoch."""
        snapshot = None
        if head is not None:
            names = "parts", "size_bytes", "digest", "commands", "checksum", "version", "number"
            snapshot = {name: getattr(head, name) for name in names} | {"newest_ms": head.positions[-1].newest_ms}
        kept = {name: getattr(configuration, name) for name in ("epoch", "protocol", "next_id", "base", "token_base")}
        return cls(voters=list(configuration.names), snapshot=snapshot, **kept, **rest)

    @property
    def head(self) -> Head | None:
        """The snapshot, at the start of a log with one lane."""
        if self.snapshot is None:
            return None
        position = CheckpointPosition(self.snapshot["number"], 0, 0, 0, 0, self.snapshot["newest_ms"])
        kept = {name: value for name, value in self.snapshot.items() if name in Head._fields}
        return Head(executed=Frontier((0,), frozenset()), positions=[position], **kept)


class Backup(NamedTuple):
    """The contents of a backup, read on demand from a file or from replicas."""

    manifest: Manifest
    parts: Callable[[], Iterator[bytes]]
    batches: Callable[[], Iterator[tuple[Standing, Batch]]]

    def encoded(self) -> Iterator[bytes]:
        """Yield the bytes of its file."""
        return encode(self.manifest, self.parts(), self.batches())

    def summary(self) -> dict[str, Any]:
        """Return the manifest, with the number of commands in the snapshot and of each standing."""
        head = self.manifest.head
        commands = Counter({"snapshot": head.commands if head else 0} | {each.name.lower(): 0 for each in Standing})
        for standing, batch in self.batches():
            commands[standing.name.lower()] += count_commands(batch.data, HEADER.size)
        return asdict(self.manifest) | {"commands": dict(commands)}


def encode(
    manifest: Manifest, parts: Iterator[bytes], batches: Iterator[tuple[Standing, Batch] | None]
) -> Iterator[bytes]:
    """Yield the bytes of a file, record by record. None gives an empty record, which readers skip."""
    summed = hashlib.sha256()
    for data in chain(
        [MAGIC + bytes([FORMAT]) + _record(_MANIFEST, json.dumps(asdict(manifest)).encode())],
        (_record(_PART, part) for part in parts),
        (_record(_OMITTED, b"") if each is None else _record(each[0], each[1].data) for each in batches),
        [END],
    ):
        summed.update(data)
        yield data
    yield summed.digest()


def _record(kind: int, body: bytes) -> bytes:
    return _RECORD.pack(kind, len(body)) + body


def belongs(batch: Batch) -> bool:
    """True if a backup keeps the batch. Of Barriers it keeps those that end sessions."""
    if not batch.is_barrier:
        return True
    return bool(batch.barrier_payload) and not is_checkpoint(batch) and not is_stop(batch.data, HEADER.size)


# -------------------------------------------------------------------------------------------------------------- reading


@contextmanager
def open_backup(path: Path, progress: Progress = quiet) -> Iterator[Backup]:
    """Verify a file, and read it while the block lasts. Raises StorageError."""
    try:
        file = path.open("rb")
    except OSError as error:
        raise StorageError(f"{path}: cannot be read: {error.strerror}") from None
    with file:
        yield _Reader(file, path, progress).backup()


class _Reader:
    def __init__(self, file: BinaryIO, path: Path, progress: Progress) -> None:
        self._fd = file.fileno()
        self._path = path
        self._progress = progress
        self._end = os.fstat(self._fd).st_size - _TRAILER_BYTES

    def backup(self) -> Backup:
        self._verify()
        try:
            said = json.loads(next(self._records(_MANIFEST))[1])
            manifest = Manifest(**{each.name: said[each.name] for each in fields(Manifest) if each.name in said})
        except (StopIteration, ValueError, KeyError, TypeError):
            raise self._damaged("has no valid manifest") from None
        if manifest.cluster_version > NEWEST_VERSION:
            raise StorageError(f"{self._path}: needs release {manifest.release} or later, which wrote it")
        return Backup(manifest, lambda: (part for _, part in self._records(_PART)), self._batches)

    def _verify(self) -> None:
        start = os.pread(self._fd, len(MAGIC) + 1, 0)
        if not MAGIC.startswith(start[: len(MAGIC)]):
            raise StorageError(f"{self._path}: not a backup. `epaxos backup` writes one; unpack it if it is compressed")
        trailer = os.pread(self._fd, _TRAILER_BYTES, max(0, self._end))
        if not trailer.startswith(END):
            raise self._damaged("is cut short, or has bytes after its end")
        summed = hashlib.sha256()
        for at in range(0, self._end, _READ_BYTES):
            summed.update(os.pread(self._fd, min(_READ_BYTES, self._end - at), at))
            self._progress(megabytes("verifying", at, self._end))
        summed.update(END)
        if trailer != END + summed.digest():
            raise self._damaged("was altered: its checksum is wrong")
        if start[-1] != FORMAT:
            raise StorageError(f"{self._path}: has format {start[-1]}. Use the newer release that wrote it")

    def _records(self, *kinds: int) -> Iterator[tuple[int, bytes]]:
        at = len(MAGIC) + 1
        while at < self._end:
            header = os.pread(self._fd, _RECORD.size, at).ljust(_RECORD.size, b"\xff")
            kind, size_bytes = _RECORD.unpack(header)
            at += _RECORD.size + size_bytes
            if at > self._end:
                raise self._damaged("has a record that passes its end")
            if kind in kinds:
                yield kind, os.pread(self._fd, size_bytes, at - size_bytes)

    def _batches(self) -> Iterator[tuple[Standing, Batch]]:
        for kind, data in self._records(*Standing):
            check_batch(data)
            yield Standing(kind), Batch(data)

    def _damaged(self, how: str) -> StorageError:
        return StorageError(f"{self._path}: the backup {how}. Copy it again, or use another one")


# -------------------------------------------------------------------------------------------------------------- writing


class Draft:
    """A backup that is being written beside `path`. Only its owner may read it.

    `close` removes an unfinished one. A killed process leaves one without its lock, and the next draft removes it.
    """

    def __init__(self, path: Path) -> None:
        """Raises ConfigError if `path` is something other than a backup, and StorageError."""
        self._path = path
        with self._explained():
            if path.exists() and not _is_replaceable(path):
                raise ConfigError(f"{path}: exists, and is no backup. Name another file")
            _remove_abandoned(path)
            fd, name = tempfile.mkstemp(prefix=f".{path.name}.", suffix=_PARTIAL, dir=path.parent)
        with suppress(OSError):  # on a file system without locks no draft is taken for abandoned
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        self._file, self._draft = os.fdopen(fd, "r+b", buffering=0), Path(name)
        self.size_bytes = self._synced_bytes = 0

    def write(self, data: bytes, at: int | None = None) -> None:
        """Write at an offset, by default the end. Raises StorageError."""
        at = self.size_bytes if at is None else at
        self.size_bytes += len(data)
        with self._explained():
            while data:
                written = os.pwrite(self._file.fileno(), data, at)
                data, at = data[written:], at + written
            if self.size_bytes >= self._synced_bytes + SYNC_BYTES:
                os.fsync(self._file.fileno())
                self._synced_bytes = self.size_bytes

    def finish(self, progress: Progress = quiet) -> dict[str, Any]:
        """Verify the file, give it its name durably, and return its summary. Raises StorageError."""
        with self._explained():
            progress("syncing")
            os.fsync(self._file.fileno())
            summary = _Reader(self._file, self._path, progress).backup().summary()
            self._draft.replace(self._path)
            sync_directory(self._path.parent)
        return summary | {"size_bytes": self.size_bytes}

    def close(self) -> None:
        """Release the file."""
        self._file.close()
        self._draft.unlink(missing_ok=True)

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StorageError(f"{self._path}: cannot be written: {error.strerror}. Choose another place") from None


def _remove_abandoned(path: Path) -> None:
    """Remove the drafts of this backup that no process has locked. `mkstemp` gave each 8 random characters."""
    for draft in path.parent.glob(f".{glob.escape(path.name)}.{'?' * 8}{_PARTIAL}"):
        with suppress(OSError), draft.open("r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            draft.unlink()


def _is_replaceable(path: Path) -> bool:
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return MAGIC.startswith(file.read(len(MAGIC)))
