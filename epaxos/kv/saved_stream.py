"""A stream as words, in a canonical form: equal streams give equal words.

The head has the ids and counters of the stream and the number of its entries, which follow. Then each group has its
name, a head, its consumers with their times, and what is pending for them.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from epaxos.errors import StorageError
from epaxos.kv.keyspace.stream import MAX_ID, Group, Pending, Stream

_ID_BYTES: Final = 16
_PENDING: Final = struct.Struct(f"<{_ID_BYTES}sIQQ")
"""The id, the place of the consumer, the time of the last delivery and the number of deliveries."""
_UNKNOWN: Final = -1
"""Instead of the number of entries that a group has read."""


def stream_args(stream: Stream) -> Iterator[bytes]:
    """Yield the words of a stream, of which the first is never empty."""
    yield _numbers(stream.last_id, stream.deleted_id, stream.added, len(stream.entries))
    for id_, fields in stream.entries.walk(0, MAX_ID):
        yield _pack(id_) + fields
    for name, group in sorted(stream.groups.items()):
        yield name
        entries_read = _UNKNOWN if group.entries_read is None else group.entries_read
        yield _numbers(group.last_id, entries_read, len(group.consumers), len(group.pending))
        consumers = sorted(group.consumers.items())
        for consumer, state in consumers:
            yield consumer
            yield _numbers(state.seen_ms)
        places = {consumer: place for place, (consumer, _) in enumerate(consumers)}
        for id_, pending in group.pending.walk(0, MAX_ID):
            yield _PENDING.pack(_pack(id_), places[pending.consumer], pending.delivered_ms, pending.deliveries)


def load_stream(args: Sequence[bytes]) -> Stream:
    """Return the stream of these words. Raises StorageError if they are unsound."""
    stream, rest = Stream(), iter(args)
    try:
        stream.last_id, stream.deleted_id, stream.added, count = _read(next(rest), 4)
        for arg in islice(rest, count):
            stream.entries.put(_unpack(arg[:_ID_BYTES]), arg[_ID_BYTES:])
        for name in rest:
            last_id, entries_read, consumers, pending = _read(next(rest), 4)
            group = stream.new_group(name, last_id, None if entries_read == _UNKNOWN else entries_read)
            _load_group(group, rest, consumers, pending)
    except (StopIteration, ValueError, IndexError, struct.error):
        raise StorageError("the saved state holds an unsound stream") from None
    if len(stream.entries) != count:
        raise StorageError("the saved state holds only a part of a stream")
    return stream


def _load_group(group: Group, args: Iterator[bytes], consumers: int, pending: int) -> None:
    names = []
    for _ in range(consumers):
        names.append(next(args))
        group.see(names[-1], *_read(next(args), 1))
    for _ in range(pending):
        id_, place, delivered_ms, deliveries = _PENDING.unpack(next(args))
        group.deliver(_unpack(id_), Pending(names[place], delivered_ms, deliveries))


def _numbers(*numbers: int) -> bytes:
    return b" ".join(b"%d" % number for number in numbers)


def _read(arg: bytes, count: int) -> list[int]:
    numbers = list(map(int, arg.split(b" ")))
    if len(numbers) != count:
        raise ValueError(f"{len(numbers)} numbers, not {count}")
    return numbers


def _pack(id_: int) -> bytes:
    return id_.to_bytes(_ID_BYTES, "big")


def _unpack(packed: bytes) -> int:
    return int.from_bytes(packed, "big")
