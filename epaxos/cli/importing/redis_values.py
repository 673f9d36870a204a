"""Reads the values of a Redis server as the commands that build them, and checks whether another server has them.

A value is read in pages of about `PAGE_BYTES`. Only the copy of a stream reads the groups of the source whole.
"""

import hashlib
from collections import deque
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from contextlib import aclosing
from itertools import islice
from typing import Any, Final

from epaxos.cli.importing.redis_connection import Connection, is_error
from epaxos.client.link import Word, encode
from epaxos.kv.keyspace import stream_ids
from epaxos.kv.keyspace.stream import MAX_ID, Pending, Stream
from epaxos.kv.rebuild import EMPTY_STREAM, Write, adding, after_entries, pending_ids, writes_of

PAGE_BYTES: Final = 1 << 20
_PAGE_ELEMENTS_MAX: Final = 4_096
_PAGE_PENDING: Final = 2_048
LENGTH: Final = {
    b"string": "STRLEN",
    b"list": "LLEN",
    b"hash": "HLEN",
    b"set": "SCARD",
    b"zset": "ZCARD",
    b"stream": "XLEN",
}
"""Each type of the store -> the command for the length of a value."""
_WHOLE: Final[dict[bytes, tuple[str, *tuple[Word, ...]]]] = {
    b"string": ("GET",),
    b"list": ("LRANGE", 0, -1),
    b"hash": ("HGETALL",),
    b"set": ("SMEMBERS",),
    b"zset": ("ZRANGE", 0, -1, "WITHSCORES"),
    b"stream": ("XINFO STREAM", "FULL", "COUNT", 0),
}
"""The command that reads a small value, without its key."""
_SMALL_STREAM_BYTES: Final = 1 << 16
"""Less than for other types, since Redis packs a stream far tighter than it sends it."""
_ELEMENT_BYTES: Final = 1_024
"""The size that is assumed for an element, where a server does not tell."""
_SCAN: Final = {b"hash": "HSCAN", b"set": "SSCAN", b"zset": "ZSCAN"}


class NotCopied(Exception):
    """A key cannot be copied. The message is its reason in the report."""


def size_of(kind: bytes, length: int, usage: object) -> int:
    """Return about the bytes of a value. `usage` is the reply to MEMORY USAGE, which some hosted servers lack."""
    return length if kind == b"string" else usage if isinstance(usage, int) else length * _ELEMENT_BYTES


def is_small(kind: bytes, memory_bytes: int) -> bool:
    """True if a value of this size is read whole, in one pipeline with others."""
    return memory_bytes <= (_SMALL_STREAM_BYTES if kind == b"stream" else PAGE_BYTES)


def reading(kind: bytes, key: bytes) -> bytes:
    """Return the encoded command that reads a small value."""
    name, *arguments = _WHOLE[kind]
    return encode((*name.split(), key, *arguments))


def building(kind: bytes, reply: Any, most_bytes: int) -> list[Write]:
    """Return the commands that add a value, or a page of one, as the server has sent it. Raises NotCopied."""
    if kind == b"stream":
        return _whole_stream(reply)
    if kind == b"string":
        return list(writes_of(reply, most_bytes))
    if kind in (b"list", b"set"):
        return list(adding("RPUSH" if kind == b"list" else "SADD", zip(reply), most_bytes))
    if kind == b"hash":
        return list(adding("HSET", zip(reply[::2], reply[1::2], strict=True), most_bytes))
    return list(adding("ZADD", zip(reply[1::2], reply[::2], strict=True), most_bytes))


async def pages(server: Connection, key: bytes, kind: bytes, most_bytes: int) -> AsyncGenerator[list[Write]]:
    """Yield the commands that build a value. Raises NotCopied if it has vanished or has another type.

    Each page costs a round trip to the cluster, so it joins the short ones that the server sends.
    """
    page: list[Write] = []
    size_bytes = 0
    reader = _stream_pages(server, key) if kind == b"stream" else _other_pages(server, key, kind, most_bytes)
    async with aclosing(reader):
        async for writes in reader:
            page += writes
            size_bytes += sum(len(word) + 1 for write in writes for word in write.arguments)
            if size_bytes >= PAGE_BYTES:
                yield page
                page, size_bytes = [], 0
    if page:
        yield page


async def _other_pages(server: Connection, key: bytes, kind: bytes, most_bytes: int) -> AsyncGenerator[list[Write]]:
    at, count, is_empty = 0, 1, True
    while True:
        if kind == b"string":
            page = await _ask(server, "GETRANGE", key, at, at + most_bytes - 1)
        elif kind == b"list":
            page = await _ask(server, "LRANGE", key, at, at + count - 1)
        else:
            cursor, page = await _ask(server, _SCAN[kind], key, at, "COUNT", count)
        if page:
            yield [Write("APPEND", (page,))] if kind == b"string" else building(kind, page, most_bytes)
            is_empty = False
        if kind != b"string":
            count = _next_count(count, page)
        at = int(cursor) if kind in _SCAN else at + len(page)
        if not (at if kind in _SCAN else page):
            break
    if is_empty:
        raise NotCopied("changed")


async def _ask(server: Connection, *words: Word) -> Any:
    if is_error(reply := await server.ask(*words)):
        raise NotCopied("changed")
    return reply


def _next_count(count: int, words: Iterable[bytes]) -> int:
    """Return how many elements to ask for, after `count` of them had these words."""
    return max(1, min(4 * count, _PAGE_ELEMENTS_MAX, count * PAGE_BYTES // (1 + sum(map(len, words)))))


class _StreamWrites:
    """Makes the commands for a stream, which are the same for equal streams. See `rebuild.py` for the placeholders."""

    def __init__(self, info: list[Any]) -> None:
        self._stream, self._length = _without_entries(info)
        self._pending = deque(pending_ids(self._stream))
        self._missing: list[int] = []

    def first(self) -> list[Write]:
        return [] if self._length else list(EMPTY_STREAM)

    def of_entries(self, entries: list[Any]) -> list[Write]:
        writes: list[Write] = []
        for shown, fields in entries:
            writes += *self._placeholders(stream_ids.parse(shown)), Write("XADD", (shown, *fields))
        return writes

    def last(self) -> list[Write]:
        placeholders = list(self._placeholders(MAX_ID + 1))
        return [*placeholders, *after_entries(self._stream, self._length, self._missing)]

    def _placeholders(self, before_id: int) -> Iterator[Write]:
        while self._pending and self._pending[0] <= before_id:
            if (id_ := self._pending.popleft()) < before_id:
                self._missing.append(id_)
                yield Write("XADD", (stream_ids.show(id_), b"+", b"+"))


def _whole_stream(info: list[Any]) -> list[Write]:
    """Return the commands for a stream of which XINFO STREAM FULL has sent all."""
    writes = _StreamWrites(info)
    return [*writes.first(), *writes.of_entries(_fields(info)[b"entries"]), *writes.last()]


async def _stream_pages(server: Connection, key: bytes, most: int | None = None) -> AsyncGenerator[list[Write]]:
    """Yield the commands for a stream, with `most` pending entries of each group, or with all."""
    if most is None:
        most = max((_fields(each)[b"pending"] for each in await _ask(server, "XINFO", "GROUPS", key)), default=0)
    writes = _StreamWrites(await _ask(server, "XINFO", "STREAM", key, "FULL", "COUNT", max(most, 1)))
    if creating := writes.first():
        yield creating
    first, count = 0, 1
    while first <= MAX_ID and (page := await _ask(server, "XRANGE", key, stream_ids.show(first), "+", "COUNT", count)):
        yield writes.of_entries(page)
        first, count = stream_ids.parse(page[-1][0]) + 1, _next_count(count, (w for _, each in page for w in each))
    yield writes.last()


def _fields(reply: list[Any]) -> dict[bytes, Any]:
    return dict(zip(reply[::2], reply[1::2], strict=True))


def _without_entries(reply: list[Any]) -> tuple[Stream, int]:
    """Return the counters and groups in a reply to XINFO STREAM FULL, and the length of the stream."""
    stream, said = Stream(), _fields(reply)
    stream.last_id = stream_ids.parse(said[b"last-generated-id"])
    stream.deleted_id, stream.added = stream_ids.parse(said[b"max-deleted-entry-id"]), said[b"entries-added"]
    for each in map(_fields, said[b"groups"]):
        group = stream.new_group(each[b"name"], stream_ids.parse(each[b"last-delivered-id"]), each[b"entries-read"])
        for consumer in each[b"consumers"]:
            group.see(_fields(consumer)[b"name"], 0)
        for id_, consumer, delivered_ms, deliveries, *_ in each[b"pending"]:
            if consumer not in group.consumers:
                raise NotCopied("type")  # in the store, every pending entry has a consumer
            group.deliver(stream_ids.parse(id_), Pending(consumer, delivered_ms, deliveries))
    return stream, said[b"length"]


async def stream_digest(server: Connection, key: bytes) -> bytes:
    """Return a hash of what is copied of a stream, from pages. Raises NotCopied.

    It has the time of delivery only for the first pending entry of each group. XPENDING does not tell that time, and
    XINFO STREAM FULL returns a whole entry for each pending entry, which may not fit in the memory of a replica.
    """
    digest = hashlib.blake2b()
    async with aclosing(_stream_pages(server, key, 1)) as of_stream:
        async for writes in of_stream:
            digest.update(b"".join(encode(write.words(b"")) for write in writes))
    for group in await _ask(server, "XINFO", "GROUPS", key):
        first, asking = 0, ("XPENDING", key, _fields(group)[b"name"])
        while first <= MAX_ID and (page := await _ask(server, *asking, stream_ids.show(first), "+", _PAGE_PENDING)):
            digest.update(b"".join(encode((asking[2], id_, consumer, count)) for id_, consumer, _, count in page))
            first = stream_ids.parse(page[-1][0]) + 1
    return digest.digest()


class Questions:
    """Asks a server for what the commands of a value have written.

    It names fields and members, because the servers list them in different orders. With equal lengths, the values are
    then equal.
    """

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._at = 0
        self._expected: list[Any] = []

    def about(self, kind: bytes, writes: Sequence[Write]) -> list[bytes]:
        """Return the reads that check whether the key holds what `writes` would add to it.

        All the writes of a stream must come in one call.
        """
        if kind == b"stream" and writes:
            # Each entry, pending or not, has a command. So this count shows a surplus, and bounds the reply.
            self._expected = [_Stream(writes)]
            return [encode(("XINFO", "STREAM", self._key, "FULL", "COUNT", len(writes) + 1))]
        questions, self._expected = [], []
        for name, given in writes:
            asked: Sequence[Word]
            expected: Any
            if name == "HSET":
                name, asked, expected = "HMGET", given[::2], list(given[1::2])
            elif name == "SADD":
                name, asked, expected = "SMISMEMBER", given, [1] * len(given)
            elif name == "ZADD":
                name, asked, expected = "ZMSCORE", given[1::2], _Scores(map(float, given[::2]))
            else:
                name, expected = ("LRANGE", list(given)) if name == "RPUSH" else ("GETRANGE", given[0])
                asked = self._at, self._at + len(expected) - 1
                self._at += len(expected)
            questions.append(encode((name, self._key, *asked)))
            self._expected.append(expected)
        return questions

    def are_right(self, replies: Iterator[Any]) -> bool:
        """Take the replies to the last questions, and return True if they are as expected."""
        pairs = list(zip(self._expected, islice(replies, len(self._expected)), strict=True))
        return all(not is_error(reply) and expected == _in_form_of(expected, reply) for expected, reply in pairs)


class _Scores(list[float]):
    """Scores are compared as numbers, since releases of Redis write them with different digits."""


class _Stream(list[Write]):
    """Streams are compared by the commands that build them, which leave out what is not copied."""


def _in_form_of(expected: Any, reply: Any) -> Any:
    if isinstance(expected, _Scores):
        return [each and float(each) for each in reply]
    return _whole_stream(reply) if isinstance(expected, _Stream) else reply
