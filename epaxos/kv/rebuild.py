"""The Redis commands that build a value again under a key that does not exist."""

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import groupby
from typing import Final, NamedTuple

import hiredis

from epaxos.kv.keyspace.sorted_set import SortedSet
from epaxos.kv.keyspace.store import Hash, List, String, Value
from epaxos.kv.keyspace.stream import MAX_ID, Stream
from epaxos.kv.keyspace.stream_ids import show

ELEMENTS_MAX: Final = 256
"""The most elements that one command adds."""


class Write(NamedTuple):
    """A command without its key, which follows the one or two words of its name."""

    name: str
    arguments: tuple[bytes, ...]

    def words(self, key: bytes) -> tuple[bytes, ...]:
        """Return the whole command."""
        return *self.name.encode().split(), key, *self.arguments


EMPTY_STREAM: Final = Write("XGROUP CREATE", (b"", b"0", b"MKSTREAM")), Write("XGROUP DESTROY", (b"",))
"""The commands that create a stream without an entry."""


def writes_of(value: Value, most_bytes: int) -> Iterator[Write]:
    """Yield the commands that build a value. Each adds at most `most_bytes` of data, or one element."""
    if isinstance(value, String):
        for at in range(0, len(value) or 1, most_bytes):
            yield Write("APPEND" if at else "SET", (bytes(value[at : at + most_bytes]),))
    elif isinstance(value, Stream):
        yield from _stream_writes(value)
    elif isinstance(value, Hash):
        yield from adding("HSET", value.items(), most_bytes)
    elif isinstance(value, SortedSet):
        yield from adding("ZADD", ((repr(score).encode(), member) for score, member in value), most_bytes)
    else:
        yield from adding("RPUSH" if isinstance(value, List) else "SADD", zip(value), most_bytes)


def adding(name: str, elements: Iterable[tuple[bytes, ...]], most_bytes: int) -> Iterator[Write]:
    """Yield commands of this name that add the elements. There is at least one element."""
    arguments: list[bytes] = []
    size_bytes = 0
    for element in elements:
        its_bytes = sum(len(each) + 4 for each in element)  # each argument is packed with its length
        if arguments and (size_bytes + its_bytes > most_bytes or len(arguments) >= ELEMENTS_MAX * len(element)):
            yield Write(name, tuple(arguments))
            arguments, size_bytes = [], 0
        arguments += element
        size_bytes += its_bytes
    yield Write(name, tuple(arguments))


def _stream_writes(stream: Stream) -> Iterator[Write]:
    """Yield the commands for a stream with its groups. Only the times at which consumers were last seen are lost.

    XCLAIM takes only entries that exist. So a pending entry that was deleted or trimmed has a placeholder for a while.
    """
    if not stream.entries:
        yield from EMPTY_STREAM
    missing = [id_ for id_ in pending_ids(stream) if id_ not in stream.entries]
    reader = hiredis.Reader()
    for id_, fields in merge(stream.entries.walk(0, MAX_ID), ((id_, b"*2\r\n+\r\n+\r\n") for id_ in missing)):
        reader.feed(fields)
        yield Write("XADD", (show(id_), *reader.gets()))
    yield from after_entries(stream, len(stream.entries), missing)


def pending_ids(stream: Stream) -> Iterator[int]:
    """Yield the ids that are pending in any group, in order and once each."""
    pending = merge(*((id_ for id_, _ in group.pending.walk(0, MAX_ID)) for group in stream.groups.values()))
    return (id_ for id_, _ in groupby(pending))


def after_entries(stream: Stream, length: int, missing: list[int]) -> Iterator[Write]:
    """Yield the commands that complete a stream which has its `length` entries, and placeholders for the `missing`."""
    for name, group in stream.groups.items():
        yield Write("XGROUP CREATE", (name, show(group.last_id)))
        yield from (Write("XGROUP CREATECONSUMER", (name, consumer)) for consumer in group.consumers)
        for id_, (consumer, delivered_ms, deliveries) in group.pending.walk(0, MAX_ID):
            options = b"TIME", b"%d" % delivered_ms, b"RETRYCOUNT", b"%d" % deliveries, b"FORCE", b"JUSTID"
            yield Write("XCLAIM", (name, consumer, b"0", show(id_), *options))
    if stream.deleted_id:
        yield from (Write("XDEL", (show(id_),)) for id_ in missing)
    elif missing:  # all were trimmed, and XSETID could not take back the id that an XDEL records
        yield Write("XTRIM", (b"MAXLEN", b"%d" % length))
    deleted_id = show(min(stream.deleted_id, stream.last_id))
    yield Write("XSETID", (show(stream.last_id), b"ENTRIESADDED", b"%d" % stream.added, b"MAXDELETEDID", deleted_id))
    for name, group in stream.groups.items():
        if group.entries_read is not None:  # only now, since Redis 8 lowers it to the number of entries added so far
            yield Write("XGROUP SETID", (name, show(group.last_id), b"ENTRIESREAD", b"%d" % group.entries_read))
