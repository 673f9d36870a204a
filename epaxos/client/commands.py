"""The commands of the key-value store as methods, for trio, for asyncio and without an event loop.

Keys and values are bytes, or text that is sent as UTF-8. Values come back as bytes, or None if there is none.
"""

import abc
import math
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, overload

from epaxos.client.link import Word
from epaxos.errors import ProtocolError

Key = str | bytes


class Stale[T](NamedTuple):
    """The result of a stale read, with a bound on its age."""

    value: T
    age_ms: int | None
    """The value may lack writes of the last `age_ms` milliseconds before the call. None if that is unknown."""


def expect[T](kind: type[T], reply: object) -> T:
    """Return a reply of this type. Raises ProtocolError for another one."""
    if not isinstance(reply, kind):
        raise ProtocolError(f"a reply of type {type(reply).__name__} where {kind.__name__} was expected")
    return reply


def _expect_value(reply: object) -> bytes | None:
    return None if reply is None else expect(bytes, reply)


def _ms(seconds: float) -> int:
    """Return a lifetime in milliseconds, rounded up so that a short lifetime does not become 0."""
    return math.ceil(seconds * 1e3)


class Commands(abc.ABC):
    """The commands of a client.

    Every method raises `Rejected` if the command was certainly not applied, `Unknown` if it may have been,
    `ResponseError` if the command is wrong, and `ProtocolError` if a reply makes no sense.
    """

    @abc.abstractmethod
    async def execute(self, *words: Word) -> Any:
        """Send any command, given as its name and arguments. Return the reply as int, bytes, None or a list of
        these."""

    async def ping(self) -> None:
        """Return when a replica has answered. That replica may lack a quorum."""
        expect(bytes, await self.execute("PING"))

    async def stale(self, *words: Word) -> Stale[Any]:
        """Send a stale read, which the nearest replica answers locally. Return its reply and its age.

        It takes no round trip to other replicas and needs no quorum. It may lack the newest writes, also those of this
        client.
        """
        age_ms, reply = expect(list, await self.execute("EPAXOS", "STALE", *words))
        return Stale(reply, None if age_ms is None else expect(int, age_ms))

    @overload
    async def get(self, key: Key, *, stale: Literal[False] = False) -> bytes | None: ...

    @overload
    async def get(self, key: Key, *, stale: Literal[True]) -> Stale[bytes | None]: ...

    async def get(self, key: Key, *, stale: bool = False) -> bytes | Stale[bytes | None] | None:
        """Return the value of `key`. With `stale`, return it with its age, as the method `stale` does."""
        if stale:
            found = await self.stale("GET", key)
            return Stale(_expect_value(found.value), found.age_ms)
        return _expect_value(await self.execute("GET", key))

    @overload
    async def set(
        self,
        key: Key,
        value: Word,
        *,
        nx: bool = False,
        xx: bool = False,
        get: Literal[False] = False,
        ttl: float | None = None,
    ) -> bool: ...

    @overload
    async def set(
        self,
        key: Key,
        value: Word,
        *,
        nx: bool = False,
        xx: bool = False,
        get: Literal[True],
        ttl: float | None = None,
    ) -> bytes | None: ...

    async def set(
        self,
        key: Key,
        value: Word,
        *,
        nx: bool = False,
        xx: bool = False,
        get: bool = False,
        ttl: float | None = None,
    ) -> bool | bytes | None:
        """Set the value of `key`. With `nx` only if there is none, with `xx` only if there is one.

        With `ttl` the key expires after `ttl` seconds, otherwise never. Return True if the value was set. With
        `get`, return the earlier value instead.
        """
        options: list[Word] = [word for word, chosen in (("NX", nx), ("XX", xx), ("GET", get)) if chosen]
        if ttl is not None:
            options += ("PX", _ms(ttl))
        before = _expect_value(await self.execute("SET", key, value, *options))
        return before if get else before is not None

    async def setnx(self, key: Key, value: Word) -> bool:
        """Set the value of `key` if there is none. Return True if it was set."""
        return expect(int, await self.execute("SETNX", key, value)) == 1

    async def getset(self, key: Key, value: Word) -> bytes | None:
        """Set the value of `key`. Return the earlier value."""
        return _expect_value(await self.execute("GETSET", key, value))

    async def delete(self, *keys: Key) -> int:
        """Delete keys atomically. Return how many existed."""
        return expect(int, await self.execute("DEL", *keys))

    async def exists(self, *keys: Key) -> int:
        """Return how many of these keys have a value. A key that is named twice counts twice."""
        return expect(int, await self.execute("EXISTS", *keys))

    async def expire(self, key: Key, ttl: float) -> bool:
        """Make `key` expire after `ttl` seconds. Return False if there is no such key."""
        return expect(int, await self.execute("PEXPIRE", key, _ms(ttl))) == 1

    async def persist(self, key: Key) -> bool:
        """Remove the expiry of `key`. Return False if it had none."""
        return expect(int, await self.execute("PERSIST", key)) == 1

    async def ttl(self, key: Key) -> float | None:
        """Return the TTL of `key` in seconds: None if it never expires, and 0 if it does not exist."""
        left_ms = expect(int, await self.execute("PTTL", key))
        return None if left_ms == -1 else max(left_ms, 0) / 1e3

    async def leader(self, name: Key) -> bytes | None:
        """Return the name of a lock's holder or an election's leader, or None if there is none."""
        value = await self.get(name)
        return None if value is None else value.partition(b" ")[2]

    async def incr(self, key: Key) -> int:
        """Add one to the integer at `key`. Return the result."""
        return expect(int, await self.execute("INCR", key))

    async def decr(self, key: Key) -> int:
        """Subtract one from the integer at `key`. Return the result."""
        return expect(int, await self.execute("DECR", key))

    async def incrby(self, key: Key, increment: int) -> int:
        """Add to the integer at `key`. Return the result."""
        return expect(int, await self.execute("INCRBY", key, increment))

    async def decrby(self, key: Key, decrement: int) -> int:
        """Subtract from the integer at `key`. Return the result."""
        return expect(int, await self.execute("DECRBY", key, decrement))

    async def append(self, key: Key, value: Word) -> int:
        """Append to the value of `key`. Return its new length in bytes."""
        return expect(int, await self.execute("APPEND", key, value))

    async def strlen(self, key: Key) -> int:
        """Return the length of the value of `key` in bytes."""
        return expect(int, await self.execute("STRLEN", key))

    async def mget(self, *keys: Key) -> list[bytes | None]:
        """Return the values of these keys, read atomically."""
        return [_expect_value(value) for value in expect(list, await self.execute("MGET", *keys))]

    async def mset[K: (str, bytes)](self, values: Mapping[K, Word]) -> None:
        """Set the values of all these keys atomically."""
        words = [word for pair in values.items() for word in pair]
        expect(bytes, await self.execute("MSET", *words))
