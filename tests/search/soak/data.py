"""The data that a soak writes, with a model of each kind that says which replies are right."""

from collections import deque
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any, Final

from epaxos.errors import EpaxosError, Rejected, Unknown

Execute = Callable[..., Awaitable[Any]]
"""Sends a command and returns its reply, as `Client.execute`."""

SHAPES: Final = ((200, 100), (100, 1_000), (8, 16_000), (1, 128_000), (1, 800_000))
"""The kinds of blocks: (keys, bytes of each value)."""
ELEMENTS_MAX: Final = 40
ELEMENT_BYTES: Final = (10, 100, 2_000)
TYPES: Final = {
    "hash": ("HSET key id value", "HDEL key id", "HVALS key"),
    "set": ("SADD key value", "SREM key value", "SMEMBERS key"),
    "zset": ("ZADD key id value", "ZREM key value", "ZRANGE key 0 -1"),
    "list": ("RPUSH key value", "LPOP key", "LRANGE key 0 -1"),
    "stream": ("XADD key id field value", "XDEL key id", "XRANGE key - +"),
}
"""Type -> the commands that add an element, remove the oldest one, and read all."""


class CheckFailed(EpaxosError):
    """The cluster broke a promise. The message begins with the name of the check."""


class Block:
    """Strings that one client at a time writes together. Blocks make up the bulk of the state."""

    def __init__(self, number: int, keys: int, value_bytes: int, noise: bytes) -> None:
        self.keys = [b"block:%d:%d" % (number, at) for at in range(keys)]
        self.size_bytes = keys * value_bytes
        self.mark = noise[64:96]
        """Bytes that are in every value of every block, and in nothing else."""
        self._noise = memoryview(noise)[:value_bytes]
        self._version = 0
        self._acknowledged = 0
        self._unknown: set[int] = set()
        """Versions that may take effect at any time."""

    def _values(self, version: int) -> list[bytes | None]:
        heads = (b"%b %d " % (key, version) for key in self.keys)
        return [head + self._noise[len(head) :] if version else None for head in heads]

    async def write(self, execute: Execute) -> None:
        """Overwrite all values. Raises Rejected and Unknown."""
        version = self._version = self._version + 1
        pairs = zip(self.keys, self._values(version), strict=True)
        self._unknown.add(version)
        try:
            await execute("MSET", *(each for pair in pairs for each in pair))
        except Rejected:
            self._unknown.remove(version)
            raise
        self._unknown.remove(version)
        self._acknowledged = version

    async def check(self, execute: Execute, site: str) -> None:
        """Read all values. Raises CheckFailed unless they are those of the last write, byte for byte."""
        found = await execute("MGET", *self.keys)
        if not any(found == self._values(version) for version in (self._acknowledged, *self._unknown)):
            expected = self._values(self._acknowledged)
            key, value = next((k, v) for k, v, e in zip(self.keys, found, expected, strict=True) if v != e)
            raise CheckFailed(f"data: {key.decode()} at {site} is {value!r:.40}, not version {self._acknowledged}")


def blocks_of(state_bytes: int, rng: Random) -> list[Block]:
    """Return blocks of mixed shapes that add up to this size. None is much larger than a tenth of it."""
    shapes = [shape for shape in SHAPES if shape[0] * shape[1] <= state_bytes / 10] or SHAPES[:1]
    noise = rng.randbytes(shapes[-1][1])
    blocks: list[Block] = []
    while state_bytes > 0:
        blocks.append(Block(len(blocks), *rng.choice(shapes), noise))
        state_bytes -= blocks[-1].size_bytes
    return blocks


class Collection:
    """A hash, set, sorted set, list or stream that one client uses as a bounded queue."""

    def __init__(self, kind: str, owner: str) -> None:
        self.key = self._name = f"{kind}:{owner}"
        self._kind = kind
        self._add, self._remove, self._read = TYPES[kind]
        self._elements: deque[tuple[int, bytes]] = deque()
        self._id = 0

    def _command(self, template: str, id_: int = 0, value: bytes = b"") -> list[object]:
        arguments = {"key": self.key, "id": id_, "value": value}
        return [arguments.get(each, each) for each in template.split()]

    async def write(self, execute: Execute, rng: Random) -> None:
        """Add or remove an element. Raises Rejected, and Unknown, after which a new key takes the place of this one."""
        self._id += 1
        try:
            if rng.randrange(ELEMENTS_MAX) < len(self._elements):
                await execute(*self._command(self._remove, *self._elements[0]))
                self._elements.popleft()
            else:
                element = self._id, b"%010d" % self._id + rng.randbytes(rng.choice(ELEMENT_BYTES))
                await execute(*self._command(self._add, *element))
                self._elements.append(element)
        except Unknown:
            self.key = f"{self._name}:{self._id}"
            self._elements.clear()
            raise

    async def check(self, execute: Execute, site: str) -> None:
        """Read all elements. Raises CheckFailed unless every write took effect exactly once."""
        found = await execute(*self._command(self._read))
        if self._kind == "stream":
            found = [value for _, (_, value) in found]
        elif self._kind in ("hash", "set"):
            found = sorted(found)
        if found != [value for _, value in self._elements]:
            ids = ", ".join(value[:10].lstrip(b"0").decode(errors="replace") for value in found)
            raise CheckFailed(f"data: {self.key} at {site} has [{ids}], not {[id_ for id_, _ in self._elements]}")


class Fence:
    """The resource behind a lock. Its holders share one clock, so even a late one must never use an old token."""

    def __init__(self) -> None:
        self._token = 0

    def enter(self, token: int, site: str) -> None:
        """Record a new holder. Raises CheckFailed unless its fencing token is the highest so far."""
        if token <= self._token:
            raise CheckFailed(f"fencing: {site} got token {token} after token {self._token}")
        self._token = token

    def use(self, token: int, site: str) -> None:
        """Record that a client still counts as the holder. Raises CheckFailed if another one has entered since."""
        if token != self._token:
            raise CheckFailed(f"fencing: {site} still holds the lock with token {token}, beside token {self._token}")
