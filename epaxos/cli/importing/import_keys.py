"""`epaxos import`: copy the keys of a Redis server into a running cluster, and compare both.

One pass over the source copies, and a second one compares. A dry run is the second pass alone, in which a missing key
is not a fault. A last pass, over the cluster, finds keys that the source does not have. No pass keeps a list of the
keys.

Most keys are short strings. The two commands that ask for the head and the expiry time of a key tell all about those,
and SET or MSET writes them. `KeyWriter` and `import_large.py` write the others, each whole or not at all.
"""

import json
import os
import re
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from typing import Any, Final, NamedTuple, cast

import hiredis
import trio

from epaxos.cli.backup import working
from epaxos.cli.importing.import_checks import Checks, calls_of, numbers_of
from epaxos.cli.importing.import_large import Large, write_large
from epaxos.cli.importing.redis_connection import Connection, Source, connect_to_replica, is_error
from epaxos.cli.importing.redis_values import (
    LENGTH,
    PAGE_BYTES,
    NotCopied,
    Questions,
    building,
    is_small,
    pages,
    reading,
    size_of,
    stream_digest,
)
from epaxos.cli.restore_keys import IN_FLIGHT, NAMED_MAX, TEMPORARY, Key, KeyWriter, temporary_name
from epaxos.cli.status import gather
from epaxos.client.link import encode
from epaxos.client.login import Identity
from epaxos.errors import ConfigError, Refused, Rejected
from epaxos.kv.keyspace.store import MAX_VALUE_BYTES
from epaxos.kv.rebuild import Write
from epaxos.node.config import Config
from epaxos.runtime.terminal.console import EXIT_DONE, EXIT_FAILED, Console

REASONS: Final = {
    "too_large": "too large for the limits of the cluster",
    "type": "of a type that the store lacks",
    "hyperloglog": "a HyperLogLog, which the store lacks",
    "field_ttl": "has fields with a TTL, which the store lacks",
    "existing": "exists in the cluster with another value or TTL; --replace overwrites it",
    "changed": "changed meanwhile",
    "only_in_cluster": "only in the cluster",
}
PAGE_KEYS: Final = 1_000
GROUP_KEYS: Final = 256
HEAD_BYTES: Final = 2_048
"""A string that is shorter is read with the first question about its key."""
EXPIRING_MS: Final = 1_000
"""A key that expires within this time may be missing on one side: the sides are not read at the same moment."""
SCRIPTED_WRITES: Final = 8
"""A key with more commands, such as a stream, is written without a script: too few of them would share one."""
_SHOW_EVERY_S: Final = 0.25
_KEPT_BITS: Final = 1 << 26
_HEAD: Final = b"*4\r\n$8\r\nGETRANGE\r\n$%%d\r\n%%b\r\n$1\r\n0\r\n$4\r\n%d\r\n" % (HEAD_BYTES - 1)
_EXPIRY: Final = b"*2\r\n$11\r\nPEXPIRETIME\r\n$%d\r\n%b\r\n"
_pack: Final = cast("Callable[[tuple[bytes | int, ...]], bytes]", hiredis.pack_command)
"""As `encode`, but compiled. Its declared type admits only one word."""
_NO_KEY: Final = -2
_HYPERLOGLOG: Final = (b"HYLL\0\0\0\0", b"HYLL\1\0\0\0")


class Choices(NamedTuple):
    """The options of the command."""

    match: bytes
    prefix: bytes
    replace: bool
    dry_run: bool


class _Found(NamedTuple):
    """A key of the source that is not a short string."""

    key: bytes
    expiry_ms: int
    """As PEXPIRETIME gives it."""
    kind: bytes
    length: int
    writes: list[Write] | None
    """None for a value that is read in pages."""


_String = tuple[bytes, bytes, int]
"""A key of the source, its short value, and its expiry time."""
_Visit = Callable[[Connection, list[bytes]], Awaitable[None]]


class KeyImport(KeyWriter):
    """One run of the command."""

    def __init__(self, source: Connection, config: Config, at: str | None, choices: Choices, console: Console) -> None:
        super().__init__(config, at, dry_run=choices.dry_run)
        self.keys = 0
        """The keys of the source that were compared. SCAN may return a key twice."""
        self.copied = 0
        self.counts = Counter(dict.fromkeys(REASONS, 0))
        self.named: dict[str, list[str]] = {reason: [] for reason in REASONS}
        """The first keys with each reason."""
        self.checks = Checks()
        self._source, self._config, self._choices, self._console = source, config, choices, console
        self._has_field_ttls = False
        self._kept = bytearray(_KEPT_BITS // 8)
        """A bit for the hash of each key that existed. It only chooses between two reasons for a difference."""

    async def run(self, total: int) -> None:
        """Copy and compare. The source has about `total` keys."""
        self._has_field_ttls = await _knows(self._source, "HPEXPIRETIME")
        async with self._client:
            await self._learn_limits()
            if not self._dry_run:
                await self._pass("copying", total, self._copy)
            await self._pass("comparing", total, self._compare)
            if self.keys:  # with a wrong database in the URL, this would name every key of the cluster
                await self._pass("looking for other keys", total, self._find_others, of_cluster=True)

    async def _pass(self, title: str, total: int, visit: _Visit, *, of_cluster: bool = False) -> None:
        """Scan one side, and visit `IN_FLIGHT` pages of its keys at a time."""
        identity = Identity.parse(await self._client.execute("EPAXOS", "MEMBERS"))
        if identity is None:
            raise Refused("the replica does not say which cluster it belongs to")
        pattern = re.sub(rb"[][*?\\]", rb"\\\g<0>", self._choices.prefix) * of_cluster + self._choices.match
        cursor, done, turn, before_bytes = b"0", 0, trio.Lock(), self._source.received_bytes

        async def work() -> None:
            nonlocal cursor, done
            async with await connect_to_replica(self._config, identity) as cluster:
                scanned = cluster if of_cluster else self._source
                while True:
                    async with turn:
                        if not cursor:
                            return
                        if is_error(page := await scanned.ask("SCAN", cursor, "MATCH", pattern, "COUNT", PAGE_KEYS)):
                            raise Refused(f"cannot scan the cluster: {page}")
                        cursor = b"" if page[0] == b"0" else page[0]
                    await visit(cluster, page[1])
                    done += len(page[1])

        async def show() -> None:
            """Report by the clock and with the bytes, since one page of large keys can take minutes."""
            while True:
                read_mb = (self._source.received_bytes - before_bytes) / 1e6
                self._console.progress(f"{title}: {done} of {max(done, total)} keys, {read_mb:.1f} MB read")
                await trio.sleep(_SHOW_EVERY_S)

        async with trio.open_nursery() as showing:
            showing.start_soon(show)
            async with trio.open_nursery() as nursery:
                for _ in range(IN_FLIGHT):
                    nursery.start_soon(work)
            showing.cancel_scope.cancel()

    # -- reading the source

    async def _read(
        self, keys: list[bytes], refuse: Callable[[bytes, str], None]
    ) -> AsyncGenerator[tuple[list[_String], list[_Found]]]:
        """Yield the keys that still exist, a few MB at a time. `refuse` gets those that cannot be copied."""
        strings, others = [], []
        longest_key = self._limits.key_bytes - len(self._choices.prefix)
        for key, head, expiry_ms in zip(keys, *await _heads(self._source, keys), strict=True):
            if expiry_ms == _NO_KEY:
                continue
            if len(key) > longest_key:
                refuse(key, "too_large")
            elif type(head) is bytes and head.startswith(_HYPERLOGLOG):
                refuse(key, "hyperloglog")
            elif type(head) is bytes and len(head) < HEAD_BYTES:
                strings.append((key, head, expiry_ms))
            else:
                others.append((key, expiry_ms))
        yield strings, []
        kinds = await self._source.pipeline([encode(("TYPE", key)) for key, _ in others])
        held = []
        for (key, expiry_ms), kind in zip(others, kinds, strict=True):
            if kind in LENGTH:
                held.append((key, expiry_ms, kind))
            elif kind != b"none":
                refuse(key, "type")
        lengths = await self._source.pipeline([encode((LENGTH[kind], key)) for key, _, kind in held])
        usages = await self._source.exchange([encode(("MEMORY", "USAGE", key)) for key, _, _ in held])
        part: list[_Found] = []
        part_bytes = 0
        for (key, expiry_ms, kind), length, usage in zip(held, lengths, usages, strict=True):
            if usage is None:
                continue
            size = 0 if is_error(length) else size_of(kind, length, usage)
            is_whole = is_small(kind, size)
            part.append(_Found(key, expiry_ms, kind, length, [] if is_whole else None))
            if (part_bytes := part_bytes + size * is_whole) >= PAGE_BYTES:
                yield [], await self._with_values(part, refuse)
                part, part_bytes = [], 0
        yield [], await self._with_values(part, refuse)

    async def _with_values(self, part: list[_Found], refuse: Callable[[bytes, str], None]) -> list[_Found]:
        """Return the keys, the small ones with their commands."""
        small = [each for each in part if each.writes is not None]
        values = iter(await self._source.pipeline([reading(each.kind, each.key) for each in small]))
        found = []
        for each in part:
            value = None if each.writes is None else next(values)
            if is_error(each.length) or is_error(value) or (each.writes is not None and not value):
                if not _is_expiring(each.expiry_ms):
                    refuse(each.key, "changed")
            elif each.kind == b"string" and each.length > MAX_VALUE_BYTES:
                refuse(each.key, "too_large")
            else:
                try:
                    writes = value and building(each.kind, value, self._limits.value_bytes)
                    found.append(each._replace(writes=writes))
                except NotCopied as error:
                    refuse(each.key, str(error))
        for key in (expiring := await self._with_field_ttls((each.key, each.writes or ()) for each in found)):
            refuse(key, "field_ttl")
        return [each for each in found if each.key not in expiring]

    async def _with_field_ttls(self, values: Iterable[tuple[bytes, Sequence[Write]]]) -> set[bytes]:
        """Return the keys of those hashes in which one of these fields expires."""
        if not self._has_field_ttls:
            return set()
        asked = [(key, write.arguments[::2]) for key, writes in values for write in writes if write.name == "HSET"]
        questions = [encode(("HPEXPIRETIME", key, "FIELDS", len(fields), *fields)) for key, fields in asked]
        replies = zip(asked, await self._source.pipeline(questions), strict=True)
        return {key for (key, _), times in replies if isinstance(times, list) and max(times, default=0) > 0}

    async def _pieces(self, name: bytes) -> AsyncGenerator[list[Write]]:
        key = name.removeprefix(self._choices.prefix)
        if (kind := await self._source.ask("TYPE", key)) not in LENGTH:
            raise NotCopied("changed")
        async with aclosing(pages(self._source, key, kind, self._limits.value_bytes)) as of_key:
            async for writes in of_key:
                if await self._with_field_ttls([(key, writes)]):
                    raise NotCopied("field_ttl")
                yield writes

    def _check_large(self, name: bytes, temporary: bytes) -> None:
        """Check nothing, which would read the value once more. The cluster refuses a command that is too large."""

    # -- copying

    async def _copy(self, cluster: Connection, keys: list[bytes]) -> None:
        """Copy what can be copied. The comparison names the other keys."""
        prefix, mode = self._choices.prefix, "overwrite" if self._choices.replace else "keep"
        async with aclosing(self._read(keys, lambda key, reason: None)) as parts:
            async for strings, others in parts:
                scripted, large = [], []
                for key, expiry_ms, _, _, writes in others:
                    name, ends_ms = prefix + key, max(expiry_ms, 0)
                    if writes is None:  # one at a time, or the first would expire while later ones are built
                        await self._copy_large(cluster, [Large(name, temporary_name(name), ends_ms, None)], mode)
                    elif len(writes) == 1 and writes[0].name == "SET":
                        strings.append((key, writes[0].arguments[0], expiry_ms))
                    elif len(writes) <= SCRIPTED_WRITES and (small := self._key(name, mode, writes, ends_ms)).writes:
                        scripted.append(small)
                    else:
                        large.append(Large(name, temporary_name(name), ends_ms, writes))
                await self._copy_large(cluster, large, mode)
                for key, _, expiry_ms in await self._set(cluster, await self._set_many(cluster, strings)):
                    scripted.append(Key(prefix + key, mode, None, max(expiry_ms, 0)))
                await self._send_all(scripted)

    async def _copy_large(self, cluster: Connection, keys: list[Large], mode: str) -> None:
        outcomes: dict[bytes, str] = {}
        try:
            outcomes = await write_large(cluster, keys, self._pieces, replace=self._choices.replace)
        finally:
            left = [key for key in keys if key.name not in outcomes]
            await self._clean_up([key.temporary for key in left])
        for name, outcome in outcomes.items():
            self._note(name, outcome)
        await self._send_all([Key(key.name, mode, None, key.expiry_ms) for key in left])

    async def _send_all(self, keys: list[Key]) -> None:
        for request in self._requests(keys):
            with suppress(NotCopied):
                await self._send(request)

    async def _set_many(self, cluster: Connection, strings: list[_String]) -> list[_String]:
        """Write strings without a TTL in groups, which costs a replica far less. Return those that are left."""
        prefix, name = self._choices.prefix, b"MSET" if self._choices.replace else b"MSETNX"
        plain, left = [each for each in strings if each[2] < 0], [each for each in strings if each[2] >= 0]
        groups = [plain[at : at + GROUP_KEYS] for at in range(0, len(plain), GROUP_KEYS)]
        words = ([word for key, value, _ in group for word in (prefix + key, value)] for group in groups)
        replies = await cluster.pipeline([_pack((name, *each)) for each in words])
        for group, reply in zip(groups, replies, strict=True):
            if reply in (1, b"OK"):
                self.copied += len(group)
            else:  # one of the keys exists, or they are too large together
                left += group
        return left

    async def _set(self, cluster: Connection, strings: list[_String]) -> list[_String]:
        """Write strings, and return those that are too large for one command."""
        prefix, condition = self._choices.prefix, () if self._choices.replace else (b"NX",)
        commands = [
            _pack((b"SET", prefix + key, value, *condition, *((b"PXAT", ms) if ms > 0 else ())))
            for key, value, ms in strings
        ]
        replies = await cluster.pipeline(commands)
        self.copied += (written := replies.count(b"OK"))
        if written == len(strings):
            return []
        for (key, _, _), reply in zip(strings, replies, strict=True):
            if reply is None:
                self._note(prefix + key, "existing")
        return [each for each, reply in zip(strings, replies, strict=True) if is_error(reply)]

    def _note(self, name: bytes, outcome: str) -> None:
        self.copied += outcome == "restored"
        if outcome == "existing":
            at, bit = divmod(hash(name) % _KEPT_BITS, 8)
            self._kept[at] |= 1 << bit

    # -- comparing

    async def _compare(self, cluster: Connection, keys: list[bytes]) -> None:
        self.keys += len(keys)
        prefix = self._choices.prefix
        async with aclosing(self._read(keys, self._report)) as parts:
            async for strings, others in parts:
                theirs = await _strings(cluster, [prefix + key for key, _, _ in strings])
                for (key, value, expiry_ms), head, their_ms in zip(strings, *theirs, strict=True):
                    if value != head or expiry_ms != their_ms:
                        self._differs(key, expiry_ms, their_ms)
                    if their_ms == _NO_KEY:
                        self.checks.add_key(b"string", prefix + key, len(value))
                await self._compare_others(cluster, others)

    async def _compare_others(self, cluster: Connection, others: list[_Found]) -> None:
        asking = [Questions(self._choices.prefix + each.key) for each in others]
        commands: list[bytes] = []
        for each, questions in zip(others, asking, strict=True):
            name = self._choices.prefix + each.key
            commands += encode(("PEXPIRETIME", name)), encode((LENGTH[each.kind], name))
            commands += questions.about(each.kind, each.writes or ())
        replies = iter(await cluster.pipeline(commands))
        for each, questions in zip(others, asking, strict=True):
            their_ms, length = next(replies), next(replies)
            is_equal = questions.are_right(replies) and (their_ms, length) == (each.expiry_ms, each.length)
            if is_new := their_ms == _NO_KEY:
                self.checks.add_key(each.kind, self._choices.prefix + each.key, each.length)
                self.checks.add_elements(each.kind, each.writes or ())
            if each.kind == b"string" and each.length > self._limits.value_bytes:
                self.checks.add_long(each.key)
            try:
                if each.writes is None:
                    is_equal = await self._compare_large(cluster, each, is_equal, is_new=is_new)
                elif not is_equal:
                    self._check_sizes(each.key, each.writes)
            except NotCopied as error:
                if not _is_expiring(each.expiry_ms):
                    self._report(each.key, str(error))
            else:
                if not is_equal:
                    self._differs(each.key, each.expiry_ms, their_ms)

    async def _compare_large(self, cluster: Connection, found: _Found, is_equal: bool, *, is_new: bool) -> bool:
        """Return True if the pages are equal too. It reads all of them, and raises NotCopied if one gives a reason."""
        name = self._choices.prefix + found.key
        if is_equal and found.kind == b"stream":
            ours = await stream_digest(self._source, found.key)
            with suppress(NotCopied):
                return ours == await stream_digest(cluster, name)
            return False
        questions = Questions(name)
        async with aclosing(self._pieces(name)) as pieces:
            async for writes in pieces:
                if is_equal:
                    is_equal = questions.are_right(iter(await cluster.pipeline(questions.about(found.kind, writes))))
                if not is_equal:
                    self._check_sizes(found.key, writes)
                if is_new:
                    self.checks.add_elements(found.kind, writes)
        return is_equal

    def _check_sizes(self, key: bytes, writes: Iterable[Write]) -> None:
        try:
            for write in writes:
                self._check_size(write.words(self._choices.prefix + key))
        except Rejected:
            raise NotCopied("too_large") from None

    def _differs(self, key: bytes, expiry_ms: int, their_ms: int) -> None:
        """Report a key that the store could hold, unless a real run would write it or it is about to expire."""
        if self._dry_run:
            if their_ms != _NO_KEY and not self._choices.replace:
                self._report(key, "existing")
        elif not _is_expiring(expiry_ms):
            at, bit = divmod(hash(self._choices.prefix + key) % _KEPT_BITS, 8)
            self._report(key, "existing" if their_ms != _NO_KEY and self._kept[at] >> bit & 1 else "changed")

    async def _find_others(self, cluster: Connection, names: list[bytes]) -> None:
        """Report keys that only the cluster has. The source may have deleted them since they were copied."""
        keys = [name.removeprefix(self._choices.prefix) for name in names]
        if not keys or await self._source.pipeline([_pack((b"EXISTS", *keys))]) == [len(keys)]:
            return
        exist = await self._source.pipeline([encode(("EXISTS", key)) for key in keys])
        lacking = [key for key, exists in zip(keys, exist, strict=True) if not exists and not TEMPORARY.search(key)]
        times = await cluster.pipeline([encode(("PEXPIRETIME", self._choices.prefix + key)) for key in lacking])
        for key, expiry_ms in zip(lacking, times, strict=True):
            if expiry_ms != _NO_KEY and not _is_expiring(expiry_ms):
                self._report(key, "only_in_cluster")

    def _report(self, key: bytes, reason: str) -> None:
        """Name a key at once, by its name in the source."""
        shown = key.decode(errors="backslashreplace")
        self.counts[reason] += 1
        if self.counts[reason] <= NAMED_MAX:
            self.named[reason].append(shown)
        self._console.say(f"{shown!r}: {REASONS[reason]}")


async def _heads(server: Connection, keys: list[bytes]) -> tuple[list[Any], list[Any]]:
    """Return the first bytes of each key, or an error if it is not a string, and then the expiry time of each."""
    replies = await server.pipeline([form % (len(key), key) for key in keys for form in (_HEAD, _EXPIRY)])
    return replies[::2], replies[1::2]


async def _strings(cluster: Connection, keys: list[bytes]) -> tuple[list[Any], list[Any]]:
    """As `_heads`, for keys that should be short strings. One MGET costs a replica far less than a command for each."""
    if keys:
        expiries = [_EXPIRY % (len(key), key) for key in keys]
        values, *times = await cluster.pipeline([_pack((b"MGET", *keys)), *expiries])
        if not is_error(values):
            return values, times
    return await _heads(cluster, keys)


def _is_expiring(expiry_ms: int) -> bool:
    return 0 < expiry_ms <= time.time() * 1_000 + EXPIRING_MS


async def _knows(server: Connection, command: str) -> bool:
    """Send a command without its arguments. Some hosted servers lack COMMAND."""
    (reply,) = await server.exchange([encode((command,))])
    return not str(reply).startswith("ERR unknown command")


async def _info(server: Connection) -> dict[str, str]:
    lines = (await server.ask("INFO", "all")).decode(errors="replace").splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)


async def _enter(server: Connection, source: Source) -> dict[str, str]:
    """Log in, select the database, and return the INFO of the server. Raises ConfigError if it is not a source."""
    if source.login:
        await server.log_in(*source.login)
    info = await _info(server)
    if "epaxos_version" in info:
        raise ConfigError(
            "the source is a replica of epaxos. The URL names the Redis to copy from, and --config or --endpoint the "
            "cluster. `epaxos backup` and `epaxos restore` copy keys between clusters"
        )
    if info.get("cluster_enabled") == "1" or "sentinel_masters" in info:
        raise ConfigError(
            "the source is a node of a Redis Cluster, or a Sentinel, and does not have all keys. Name a standalone "
            "server. `redis-cli --rdb` saves the keys of each master, and a `redis-server` can serve that file"
        )
    if info.get("master_link_status") == "down":
        raise Refused("the source is a replica that has no link to its master, so it may lack keys")
    if not await _knows(server, "PEXPIRETIME"):
        raise ConfigError("the source is older than Redis 7.0. Start a newer one with --replicaof, and import from it")
    if source.database:
        await server.ask("SELECT", source.database)
    return info


def _was_written(before: dict[str, str], after: dict[str, str]) -> bool:
    """True if the server has counted a write. A save sets that count back."""
    has_saved = before.get("rdb_last_save_time") != after.get("rdb_last_save_time")
    count = "rdb_changes_since_last_save"
    changes = int(after.get(count, 0)) - (0 if has_saved else int(before.get(count, 0)))
    if after.get("role") == "slave" and _lasting_keys(before) == _lasting_keys(after):
        then, now = calls_of(before), calls_of(after)  # its master sends a deletion for each key that expires
        changes -= sum(now.get(name, 0) - then.get(name, 0) for name in ("del", "unlink"))
    return changes > 0


def _lasting_keys(info: dict[str, str]) -> int:
    """Return the number of keys without a TTL."""
    counts = (numbers_of(info[name]) for name in _databases(info))
    return sum(int(each["keys"]) - int(each["expires"]) for each in counts)


def _databases(info: dict[str, str]) -> list[str]:
    return [name for name in info if re.fullmatch(r"db\d+", name)]


async def _run(source: Source, config: Config, at: str | None, choices: Choices, console: Console) -> int:
    async with await source.connect() as server:
        before = await _enter(server, source)
        keys = KeyImport(server, config, at, choices, console)
        try:
            await keys.run(await server.ask("DBSIZE"))
            after = await _info(server)
            if choices.dry_run:
                await keys.checks.look_at_source(server, before)
                keys.checks.look_at_cluster(await gather(config, None))
        except BaseException:
            if keys.copied:
                console.warn(f"stopped after {keys.copied:,} keys were copied. No key is half written: run this again")
            raise
    unequal, was_written = keys.counts.total(), _was_written(before, after)
    others = [name for name in _databases(after) if name != f"db{source.database}"]
    # The server counts writes to all keys. If it has others, only the comparison can tell whether ours were written.
    is_outdated = was_written and not (others or choices.match != b"*" or choices.dry_run)
    copied = f"{unequal:,} would not be" if choices.dry_run else f"{keys.copied:,} copied, {unequal:,} not"
    report: dict[str, Any] = {"keys": keys.keys, "copied": keys.copied, **keys.counts, "source_written": was_written}
    if choices.dry_run:
        report |= keys.checks.report()
    console.result(
        report | {"dry_run": choices.dry_run, "names": keys.named},
        f"keys of the source: {keys.keys:,}; {copied} equal",
    )
    for line in keys.checks.warnings() if choices.dry_run else ():
        console.warn(line)
    if choices.prefix:
        console.warn(
            "FLUSHDB deletes the keys of all prefixes, and Django's cache.clear() sends it. It is refused if each "
            f"program has a [[user]] with its own: prefixes = [{json.dumps(os.fsdecode(choices.prefix))}]"
        )
    if was_written:
        advice = " before the import" if choices.dry_run else ", and import with --replace"
        console.warn(f"the source was written to meanwhile. Stop its writers{advice}")
    if others:
        console.warn(f"the source also has keys in {', '.join(others)}. Import each with /N in the URL, and a --prefix")
    if not keys.keys:
        console.warn("the source has no such key. Check the database in the URL, and --match")
    return EXIT_FAILED if unequal or is_outdated or not keys.keys or not keys.checks.fits else EXIT_DONE


def run(source: Source, config: Config, at: str | None, choices: Choices, console: Console) -> int:
    """Run `epaxos import`, and return the exit code."""
    with working(console):
        return trio.run(_run, source, config, at, choices, console)
