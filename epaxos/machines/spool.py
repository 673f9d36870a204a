"""Holds the chunks of a state that may be larger than the memory.

They wait in a file while the disk has room, and otherwise in memory. The file cannot use the free pages of the
database, whose own file never shrinks. Without the memory, a disk that was once full would never take a snapshot again.
"""

import errno
import marshal
import os
import tempfile
import weakref
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, MutableSequence, Sequence
from pathlib import Path
from typing import IO, Any, Final, NamedTuple, overload

from epaxos.runtime import system
from epaxos.runtime.checksum import crc32
from epaxos.runtime.free_space import free_bytes

Directory = Path | str | None
"""The place of the file. With None it is that of the system, which is often in memory too."""

BLOCK_BYTES: Final = 1 << 22
"""The memory that chunks may take before they go to the file."""
_OBJECT_BYTES: Final = 48
"""The memory of a chunk besides its content. A machine may give one for each row."""
_NO_ROOM: Final = (
    "neither the disk nor the memory has room for a copy of the state: "
    "enlarge the disk, add memory, or raise limits.memory_bytes"
)


class Room(NamedTuple):
    """What a spool may take of the disk and of the memory."""

    untouched_bytes: int = 0
    """The free space that the file leaves on its file system."""
    can_hold: Callable[[int], bool] = lambda size_bytes: False
    """Says whether the memory has room for so much more."""
    is_strict: bool = False
    """If False, the file takes `untouched_bytes` too, once the memory has no room."""


class _Block(NamedTuple):
    """Consecutive chunks, in the file or in memory."""

    first: int
    offset: int
    size_bytes: int
    crc: int
    held: bytes | None = None
    """The content, if it is in memory."""


class Spool(MutableSequence[bytes]):
    """A list of chunks, of which all but the last few are in a nameless file, if they fit. It ends with the object.

    Reading and appending need little memory. Any other change, a slice or a sum brings all chunks into memory.
    """

    def __init__(self, directory: Directory = None, room: Room | None = None) -> None:
        self._directory = directory
        self._room = room or Room()
        self._file: IO[bytes] | None = None
        self._file_bytes = 0
        self._blocks: list[_Block] = []
        self._written = 0
        """The number of chunks in blocks."""
        self._rest: list[bytes] = []
        self._rest_bytes = 0
        self._last_read: tuple[_Block | None, list[bytes]] = None, []

    def append(self, chunk: bytes) -> None:
        """Add a chunk. Raises OSError, and TypeError if it is not bytes."""
        if not isinstance(chunk, bytes):
            raise TypeError(f"save gives {type(chunk).__name__}, not bytes")
        self._rest.append(bytes(chunk))
        self._rest_bytes += _OBJECT_BYTES + len(chunk)
        if self._rest_bytes >= BLOCK_BYTES:
            self._blocks.append(self._block_of(marshal.dumps(self._rest)))
            self._written, self._rest, self._rest_bytes = len(self), [], 0

    def _block_of(self, data: bytes) -> _Block:
        """Put the next block where there is room for it. Raises OSError."""
        room = self._room
        block = _Block(self._written, self._file_bytes, len(data), crc32(data))
        # A backup must still succeed after the data directory was deleted.
        directory = self._directory if self._directory and os.path.exists(self._directory) else tempfile.gettempdir()
        if free_bytes(directory, [self._file.fileno()] if self._file else []) - len(data) < room.untouched_bytes:
            if room.can_hold(len(data)):
                return block._replace(held=data)
            if room.is_strict:
                raise OSError(errno.ENOSPC, _NO_ROOM)
        try:
            self._write(data, directory)
        except OSError as error:  # a quota, for one, does not show in the free space
            if room.can_hold(len(data)):
                return block._replace(held=data)
            if error.errno == errno.ENOSPC and room.untouched_bytes:
                raise OSError(errno.ENOSPC, _NO_ROOM) from error
            raise
        return block

    def _write(self, data: bytes, directory: Path | str) -> None:
        if self._file is None:
            self._file = tempfile.TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115  # the next line closes it
            weakref.finalize(self, self._file.close)
        done_bytes = 0
        try:
            while done_bytes < len(data):
                done_bytes += system.pwrite(self._file.fileno(), data[done_bytes:], self._file_bytes + done_bytes)
        except OSError:
            self._file.truncate(self._file_bytes)  # the error's traceback may keep the file for long
            raise
        self._file_bytes += done_bytes

    def shrink_file(self, size_bytes: int) -> None:
        """Move blocks to memory until the file has at most this size, or the memory has no room. Raises OSError."""
        for at, block in reversed(list(enumerate(self._blocks))):
            if block.held is not None:
                continue
            if self._file_bytes <= size_bytes or not self._room.can_hold(block.size_bytes):
                return
            assert self._file is not None
            self._blocks[at] = block._replace(held=self._content(block))
            self._file.truncate(block.offset)
            self._file_bytes = block.offset

    @property
    def size_bytes(self) -> int:
        """The size of the file, if it had all blocks."""
        return sum(block.size_bytes for block in self._blocks)

    def finished(self) -> Sequence[bytes]:
        """Return the chunks: as a plain list, unless they have filled a block."""
        return self if self._blocks else self._rest

    def _content(self, block: _Block) -> bytes:
        if block.held is not None:
            return block.held
        assert self._file is not None
        data = system.pread(self._file.fileno(), block.size_bytes, block.offset)
        if crc32(data) != block.crc:  # the state gets its own checksum only afterwards
            raise OSError(errno.EIO, "the disk gave back something else than was written")
        return data

    def _read(self, block: _Block) -> list[bytes]:
        chunks: list[bytes] = marshal.loads(self._content(block))
        return chunks

    def __len__(self) -> int:
        return self._written + len(self._rest)

    def __iter__(self) -> Iterator[bytes]:
        for block in self._blocks:
            yield from self._read(block)
        yield from self._rest

    @overload
    def __getitem__(self, at: int) -> bytes: ...

    @overload
    def __getitem__(self, at: slice) -> list[bytes]: ...

    def __getitem__(self, at: int | slice) -> bytes | list[bytes]:
        if isinstance(at, slice):
            return list(self)[at]
        if (at := range(len(self))[at]) >= self._written:
            return self._rest[at - self._written]
        block = self._blocks[bisect_right(self._blocks, at, key=lambda block: block.first) - 1]
        if (last := self._last_read)[0] is not block:
            last = self._last_read = block, self._read(block)
        return last[1][at - block.first]

    def _in_memory(self) -> list[bytes]:
        if self._blocks:
            self._rest, self._blocks, self._written = list(self), [], 0
        return self._rest

    def __setitem__(self, at: Any, value: Any) -> None:
        self._in_memory()[at] = value

    def __delitem__(self, at: int | slice) -> None:
        del self._in_memory()[at]

    def insert(self, at: int, chunk: bytes) -> None:
        """As `list.insert`."""
        self._in_memory().insert(at, chunk)

    def sort(self, **how: Any) -> None:
        """As `list.sort`."""
        self._in_memory().sort(**how)

    def copy(self) -> list[bytes]:
        """As `list.copy`."""
        return list(self)

    def __add__(self, other: Iterable[bytes]) -> list[bytes]:
        return [*self, *other]

    def __radd__(self, other: Iterable[bytes]) -> list[bytes]:
        return [*other, *self]

    def __mul__(self, times: int) -> list[bytes]:
        return list(self) * times

    __rmul__ = __mul__

    def __eq__(self, other: object) -> bool:
        return isinstance(other, list | Spool) and len(self) == len(other) and all(map(bytes.__eq__, self, other))

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


def spooled(chunks: Iterable[bytes], directory: Directory = None, room: Room | None = None) -> Sequence[bytes]:
    """Return all of these chunks as they are now. Raises as `Spool.append`."""
    if isinstance(chunks, list | tuple):  # they are in memory already
        return list(chunks)
    spool = Spool(directory, room)
    for chunk in chunks:
        spool.append(chunk)
    return spool.finished()
