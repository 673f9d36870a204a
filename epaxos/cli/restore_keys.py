"""`epaxos restore --prefix`: write keys of a backup into a running cluster, as any client could.

Each key appears whole or not at all, so a second run continues where the first was interrupted. One script writes many
small keys, or one MSETNX if they are plain strings. A large key is built under a temporary name, which expires if the
command is killed, and is then renamed. The scripts name their keys, so they conflict with no other commands.
"""

from __future__ import annotations

import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import Final, NamedTuple, TypeVar

import trio

from epaxos.backup.file import Progress
from epaxos.client import Client, ResponseError, Word
from epaxos.client.lock import TOKEN_SUFFIX
from epaxos.config import Config
from epaxos.config.security import PREFIX_BYTES_MAX
from epaxos.errors import EpaxosError, Refused, Rejected
from epaxos.kv.keyspace.store import Store
from epaxos.kv.rebuild import Write, writes_of

T = TypeVar("T")

OUTCOMES: Final = ("restored", "existing", "expired", "too_large")
IN_FLIGHT: Final = 4
SCRIPT_BYTES: Final = 1 << 16
"""The most that one script is given, as `_cost` counts it. Other commands wait while it runs."""
TEMPORARY_TTL_MS: Final = 600_000
CLEAN_UP_S: Final = 2.0

_WRITE: Final = """
local at, written = 1, 0
for i = 1, #KEYS do
    local key, mode, stop = KEYS[i], ARGV[at], at + ARGV[at + 1]
    if mode == 'replace' then redis.call('DEL', key) end
    if mode ~= 'keep' or redis.call('EXISTS', key) == 0 then
        at, written = at + 2, written + 1
        while at < stop do
            local name, last = ARGV[at], at + 1 + ARGV[at + 1]
            {calls} end
            at = last + 1
        end
    end
    at = stop
end
return written
"""
"""Runs the `Write`s of each key, and counts the keys. It has a `_CALL` for each command that it needs."""
_CALL: Final = "if name == {name!r} then redis.call({args}, key, unpack(ARGV, at + 2, last))\n"
"""A script that passed the name on as a variable would touch all keys."""


class _Key(NamedTuple):
    """A key with all of its commands, or with none if they do not fit one script."""

    name: bytes
    mode: str
    """`keep` or `replace` for an existing key, or `continue` for a temporary one."""
    writes: Sequence[Write]


class KeyRestore:
    """One run over the keys of `store` that begin with one of `prefixes`."""

    def __init__(self, store: Store, prefixes: tuple[bytes, ...], config: Config, *, replace: bool) -> None:
        self.names = [name for name in store.values if name.startswith(prefixes)]
        self.names.sort(key=lambda name: not isinstance(store.values[name], bytes) or name in store.expires)
        self.counts = Counter(dict.fromkeys(OUTCOMES, 0))
        """The number of keys with each outcome so far."""
        self.refusal = ""
        """The name of the first key that is too large, and its error."""
        self._store = store
        self._replace = replace
        self._client = Client(config)
        self._value_bytes = config.limits.value_bytes
        self._script_bytes = min(SCRIPT_BYTES, self._value_bytes // 2)

    async def run(self, progress: Progress, dry_run: bool) -> None:
        """Write the keys, or only count them. Raises the errors of a client, except for keys that are too large."""

        async def work() -> None:
            for keys in requests:
                await self._send(keys, dry_run)
                progress(f"restoring: {self.counts.total()} of {len(self.names)} keys")

        async with self._client, trio.open_nursery() as nursery:
            if self.names:  # a script would not say which role it lacks
                with suppress(Rejected):
                    await self._client.execute("DEL", _temporary_name(self.names[0]))
            ahead_s = int((await self._client.execute("TIME"))[0]) - int(time.time())
            requests = self._in_parts(self._keys(ahead_s), lambda key: _cost(key.writes or None, key.name))
            for _ in range(IN_FLIGHT):
                nursery.start_soon(work)

    def _keys(self, ahead_s: int) -> Iterator[_Key]:
        """Yield the keys that have not expired. The clock of the replica is `ahead_s` ahead of this machine's."""
        for name in self.names:
            writes = writes_of(self._store.values[name], self._value_bytes)
            if (expiry_ms := self._store.expires.get(name)) is not None:
                if expiry_ms <= 1_000 * (time.time() + ahead_s):
                    self.counts["expired"] += 1
                    continue
                writes = chain(writes, [Write("PEXPIREAT", (b"%d" % expiry_ms,))])
            first, *more = islice(self._in_parts(writes, lambda write: _cost([write])), 2)
            is_small = not more and _cost(first) <= self._script_bytes
            mode = "replace" if self._replace and not self._is_of_a_lock(name) else "keep"
            yield _Key(name, mode, first if is_small else ())

    def _is_of_a_lock(self, name: bytes) -> bool:
        """True for a lock and for its counter. Replaced, they would give a lock two holders, or a token twice."""
        counters = name + TOKEN_SUFFIX, *([name] if name.endswith(TOKEN_SUFFIX) else [])
        return any(isinstance(value := self._store.values.get(each), bytes) and value.isdigit() for each in counters)

    def _in_parts(self, items: Iterable[T], cost: Callable[[T], int]) -> Iterator[list[T]]:
        """Yield the items in lists that each fit one script, or have one item."""
        part: list[T] = []
        total = 0
        for item in items:
            total += (its := cost(item))
            if part and total > self._script_bytes:
                yield part
                part, total = [], its
            part.append(item)
        if part:
            yield part

    async def _count(self, keys: list[_Key]) -> int:
        """Return how many of the keys would be written now."""
        kept = [key.name for key in keys if key.mode == "keep"]
        return len(keys) - (int(await self._client.execute("EXISTS", *kept)) if kept else 0)

    async def _send(self, keys: list[_Key], dry_run: bool) -> None:
        """Write keys and count their outcomes. If they are too large together, each is sent alone."""
        try:
            if dry_run or keys[0].writes:
                written = await (self._count(keys) if dry_run else self._write(keys))
                self.counts.update(restored=written, existing=len(keys) - written)
            else:
                self.counts.update([await self._write_large(keys[0])])
        except Rejected as error:
            if error.reason != "too_large":
                raise
            if len(keys) == 1:
                self.counts["too_large"] += 1
                self.refusal = self.refusal or f"{_shown(keys[0].name)} ({error.detail})"
                return
            for key in keys:
                await self._send([key], dry_run)

    async def _write(self, keys: list[_Key]) -> int:
        """Run the commands of the keys in one step, and return how many keys it wrote."""
        mode = keys[0].mode
        if all(key.mode == mode and [write.name for write in key.writes] == ["SET"] for key in keys):
            pairs = chain.from_iterable((key.name, *key.writes[0].arguments) for key in keys)
            if await self._client.execute("MSETNX" if mode == "keep" else "MSET", *pairs):  # far cheaper than a script
                return len(keys)
        arguments: list[Word] = []
        for key in keys:
            own: list[Word] = []
            for write in key.writes:
                own += write.name, len(write.arguments), *write.arguments
            arguments += key.mode, 2 + len(own), *own
        names = sorted({write.name for key in keys for write in key.writes})
        calls = "else".join(_CALL.format(name=name, args=", ".join(map(repr, name.split()))) for name in names)
        script = _WRITE.format(calls=calls)
        return int(await self._client.execute("EVAL", script, len(keys), *(key.name for key in keys), *arguments))

    async def _write_large(self, key: _Key) -> str:
        """Build a key under a temporary name, rename it, and return the outcome.

        The rename is no script: that would copy the value to be able to undo itself, and fail for millions of elements.
        """
        execute, expiry_ms = self._client.execute, self._store.expires.get(key.name)
        if await execute("EXISTS", key.name) and key.mode == "keep":
            return "existing"
        temporary = _temporary_name(key.name)
        writes = writes_of(self._store.values[key.name], self._value_bytes)
        deleted = Refused(f"the temporary key for {_shown(key.name)} was deleted while it was written")
        try:
            for number, part in enumerate(self._in_parts(writes, lambda write: _cost([write]))):
                await self._extend(temporary, part)
                if not await execute("PEXPIRE", temporary, TEMPORARY_TTL_MS, *(["XX"] if number else [])):
                    raise deleted  # a key without a TTL has only the last part
            ending = ("PERSIST", temporary) if expiry_ms is None else ("PEXPIREAT", temporary, expiry_ms)
            if not await execute(*ending):
                raise deleted
            try:
                is_written = await execute("RENAMENX" if key.mode == "keep" else "RENAME", temporary, key.name)
            except ResponseError as error:
                if "no such key" not in str(error):
                    raise
                if expiry_ms is None or expiry_ms // 1_000 > int((await execute("TIME"))[0]):
                    raise deleted from None
                return "expired"
            return "restored" if is_written else "existing"
        finally:
            with trio.move_on_after(CLEAN_UP_S, shield=True), suppress(EpaxosError):
                await execute("DEL", temporary)

    async def _extend(self, temporary: bytes, writes: list[Write]) -> None:
        """Run commands on a temporary key: in one script, or singly if they are beyond the limits of scripts."""
        if len(writes) > 1:  # a single one may leave no space for a script beside it
            try:
                await self._write([_Key(temporary, "continue", writes)])
                return
            except ResponseError as error:
                if "the script was undone" not in str(error):
                    raise
        for write in writes:
            await self._client.execute(*write.name.split(), temporary, *write.arguments)


def _cost(writes: Sequence[Write] | None, key: bytes = b"") -> int:
    """Return the size of commands in a script, with an allowance for the time of each. None stands for a large key."""
    if writes is None:
        return SCRIPT_BYTES + 1
    return 2 * len(key) + sum(1_000 + sum(32 + len(each) for each in write.arguments) for write in writes)


def _temporary_name(key: bytes) -> bytes:
    """Return a name that no key has. A user that may write the key may write this one too."""
    return b"%b.restoring-%b" % (key[:PREFIX_BYTES_MAX], secrets.token_hex(8).encode())


def _shown(key: bytes) -> str:
    return repr(key[:100].decode(errors="backslashreplace"))
