"""The key-value machine: typed values under keys, with the replies of Redis byte for byte.

A command has an entry for every key, and its operation is that of the first entry. The frequent operations on strings
are here, in the pure twin of `ext/kv.pyx`. The others are functions in the modules beside this one, listed in
`OPERATIONS`; the compiled twin runs them through this one. Every reply is a function of the commands and of the times
of their batches. A command that this release cannot run stops the replica: see `operations.unreadable`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, islice
from typing import Final

from epaxos.accel import choose
from epaxos.command import HEADER, OPTIONS, READ, WHOLE, Batch, Command, Entry
from epaxos.kv import replies
from epaxos.kv.commands import (
    claims,
    groups,
    hashes,
    keys,
    lifetimes,
    lists,
    operations,
    publishing,
    samples,
    sets,
    stream_info,
    streams,
    strings,
    transactions,
    unions,
    zpops,
    zranges,
    zsets,
)
from epaxos.kv.commands.operations import ANY, TARGET_AND_ANY, Operation, unreadable
from epaxos.kv.keyspace.channels import Channels
from epaxos.kv.keyspace.codes import INCREMENT, SET_GET, SET_NX, SET_OPTIONS, SET_XX, Op
from epaxos.kv.keyspace.ends import Ends
from epaxos.kv.keyspace.news import News
from epaxos.kv.keyspace.numbers import I64_MAX, I64_MIN, parse_i64
from epaxos.kv.keyspace.store import MAX_VALUE_BYTES, Refusal, Store, Value
from epaxos.kv.keyspace.table import PyTable
from epaxos.kv.saved import FrozenStore, digest_chunks, load_records, records, save_records
from epaxos.kv.scripting import calls as script_calls, scripts
from epaxos.machines import zunions
from epaxos.machines.interface import BatchMachine, Frozen, Unanswered
from epaxos.packing import decode_run
from epaxos.storage.identity import FIRST_VERSION

SWEPT_KEYS: Final = 300
"""The most keys of a command that removes ended ones. Other commands wait for about a millisecond meanwhile."""

NOT_AN_INTEGER: Final = replies.error(b"ERR " + operations.NOT_AN_INTEGER)
OVERFLOW: Final = replies.error(b"ERR " + operations.OVERFLOW)
TOO_LONG: Final = replies.error(b"ERR string exceeds maximum allowed size (proto-max-bulk-len)")

OPERATIONS: Final[dict[int, Operation]] = {
    Op.GETDEL: Operation(strings.getdel),
    Op.SETRANGE: Operation(strings.setrange, 2),
    Op.GETRANGE: Operation(strings.getrange, 2),
    Op.INCRBYFLOAT: Operation(strings.incrbyfloat, 1),
    Op.TYPE: Operation(keys.type_),
    Op.RENAME: Operation(keys.rename, keys=2),
    Op.RENAMENX: Operation(keys.renamenx, keys=2),
    Op.DBSIZE: Operation(keys.dbsize),
    Op.SCAN: Operation(keys.scan, -2),
    Op.KEYS: Operation(keys.keys, 1),
    Op.RANDOMKEY: Operation(keys.randomkey),
    Op.FLUSH: Operation(keys.flush, -1),
    Op.HSET: Operation(hashes.hset, -3),
    Op.HMSET: Operation(hashes.hmset, -3),
    Op.HSETNX: Operation(hashes.hsetnx, 2),
    Op.HGET: Operation(hashes.hget, 1),
    Op.HMGET: Operation(hashes.hmget, -2),
    Op.HGETALL: Operation(hashes.hgetall),
    Op.HKEYS: Operation(hashes.hkeys),
    Op.HVALS: Operation(hashes.hvals),
    Op.HLEN: Operation(hashes.hlen),
    Op.HEXISTS: Operation(hashes.hexists, 1),
    Op.HSTRLEN: Operation(hashes.hstrlen, 1),
    Op.HDEL: Operation(hashes.hdel, -2),
    Op.HINCRBY: Operation(hashes.hincrby, 2),
    Op.HSCAN: Operation(hashes.hscan, -2),
    Op.HINCRBYFLOAT: Operation(hashes.hincrbyfloat, 2, since=2),
    Op.SADD: Operation(sets.sadd, -2),
    Op.SREM: Operation(sets.srem, -2),
    Op.SISMEMBER: Operation(sets.sismember, 1),
    Op.SMISMEMBER: Operation(sets.smismember, -2),
    Op.SMEMBERS: Operation(sets.smembers),
    Op.SCARD: Operation(sets.scard),
    Op.SPOP: Operation(sets.spop, -1),
    Op.SSCAN: Operation(sets.sscan, -2),
    Op.SINTER: Operation(unions.sinter, keys=ANY, since=2),
    Op.SUNION: Operation(unions.sunion, keys=ANY, since=2),
    Op.SDIFF: Operation(unions.sdiff, keys=ANY, since=2),
    Op.SINTERSTORE: Operation(unions.sinterstore, keys=TARGET_AND_ANY, since=2),
    Op.SUNIONSTORE: Operation(unions.sunionstore, keys=TARGET_AND_ANY, since=2),
    Op.SDIFFSTORE: Operation(unions.sdiffstore, keys=TARGET_AND_ANY, since=2),
    Op.SINTERCARD: Operation(unions.sintercard, -1, keys=ANY, since=2),
    Op.SMOVE: Operation(sets.smove, 1, keys=2, since=2),
    Op.SRANDMEMBER: Operation(samples.srandmember, -1, since=2),
    Op.LPUSH: Operation(lists.lpush, -2),
    Op.RPUSH: Operation(lists.rpush, -2),
    Op.LPUSHX: Operation(lists.lpushx, -2),
    Op.RPUSHX: Operation(lists.rpushx, -2),
    Op.LPOP: Operation(lists.lpop, -1),
    Op.RPOP: Operation(lists.rpop, -1),
    Op.LLEN: Operation(lists.llen),
    Op.LRANGE: Operation(lists.lrange, 2),
    Op.LINDEX: Operation(lists.lindex, 1),
    Op.LSET: Operation(lists.lset, 2),
    Op.LTRIM: Operation(lists.ltrim, 2),
    Op.LMOVE: Operation(lists.lmove, 2, keys=2, since=2),
    Op.LREM: Operation(lists.lrem, 2, since=2),
    Op.LPOS: Operation(lists.lpos, -2, since=2),
    Op.LINSERT: Operation(lists.linsert, 3, since=2),
    Op.LMPOP: Operation(lists.lmpop, 2, keys=ANY, since=2),
    Op.BLPOP: Operation(lists.blpop, 1, keys=ANY, since=2),
    Op.BLPOP_AGAIN: Operation(lists.blpop_again, 1, keys=ANY, since=2),
    Op.LMPOP_AGAIN: Operation(lists.lmpop_again, 2, keys=ANY, since=2),
    Op.LMOVE_AGAIN: Operation(lists.lmove_again, 2, keys=2, since=2),
    Op.WATCH: Operation(transactions.watch, 1, keys=ANY),
    Op.UNWATCH: Operation(transactions.unwatch, 1, keys=ANY),
    Op.SAY: Operation(transactions.say, 1),
    Op.EXPIRE: Operation(lifetimes.expire, -2, since=2, timed=True),
    Op.PEXPIRE: Operation(lifetimes.pexpire, -2, since=2, timed=True),
    Op.EXPIREAT: Operation(lifetimes.expireat, -2, since=2, timed=True),
    Op.PEXPIREAT: Operation(lifetimes.pexpireat, -2, since=2, timed=True),
    Op.PERSIST: Operation(lifetimes.persist, since=2),
    Op.TTL: Operation(lifetimes.ttl, since=2, timed=True),
    Op.PTTL: Operation(lifetimes.pttl, since=2, timed=True),
    Op.EXPIRETIME: Operation(lifetimes.expiretime, since=2),
    Op.PEXPIRETIME: Operation(lifetimes.pexpiretime, since=2),
    Op.GETEX: Operation(lifetimes.getex, -2, since=2, timed=True),
    Op.SETEX: Operation(lifetimes.set_, 2, since=2, timed=True),
    Op.SWEEP: Operation(lifetimes.sweep, keys=ANY, since=2),
    Op.XADD: Operation(streams.xadd, -4, since=2, timed=True),
    Op.XTRIM: Operation(streams.xtrim, -3, since=2),
    Op.XDEL: Operation(streams.xdel, -2, since=2),
    Op.XSETID: Operation(streams.xsetid, -2, since=2),
    Op.XLEN: Operation(streams.xlen, since=2),
    Op.XRANGE: Operation(streams.xrange, -3, since=2),
    Op.XREVRANGE: Operation(streams.xrevrange, -3, since=2),
    Op.XREAD: Operation(streams.xread, -3, keys=ANY, since=2),
    Op.XGROUP: Operation(groups.xgroup, -3, since=2, timed=True),
    Op.XREADGROUP: Operation(groups.xreadgroup, -6, keys=ANY, since=2, timed=True),
    Op.XACK: Operation(groups.xack, -3, since=2),
    Op.XCLAIM: Operation(claims.xclaim, -5, since=2, timed=True),
    Op.XAUTOCLAIM: Operation(claims.xautoclaim, -5, since=2, timed=True),
    Op.XPENDING: Operation(groups.xpending, -2, since=2, timed=True),
    Op.XINFO: Operation(stream_info.xinfo, -2, since=2, timed=True),
    Op.XREAD_FIRST: Operation(streams.xread_first, -3, keys=ANY, since=2),
    Op.XREAD_AGAIN: Operation(streams.xread_again, -3, keys=ANY, since=2),
    Op.XREADGROUP_AGAIN: Operation(groups.xreadgroup_again, -6, keys=ANY, since=2, timed=True),
    Op.ZADD: Operation(zsets.zadd, -3, since=2),
    Op.ZINCRBY: Operation(zsets.zincrby, 2, since=2),
    Op.ZREM: Operation(zsets.zrem, -2, since=2),
    Op.ZSCORE: Operation(zsets.zscore, 1, since=2),
    Op.ZMSCORE: Operation(zsets.zmscore, -2, since=2),
    Op.ZCARD: Operation(zsets.zcard, since=2),
    Op.ZRANK: Operation(zsets.zrank, 1, since=2),
    Op.ZREVRANK: Operation(zsets.zrevrank, 1, since=2),
    Op.ZSCAN: Operation(zsets.zscan, -2, since=2),
    Op.ZRANDMEMBER: Operation(samples.zrandmember, -1, since=2),
    Op.ZCOUNT: Operation(zranges.zcount, 2, since=2),
    Op.ZLEXCOUNT: Operation(zranges.zlexcount, 2, since=2),
    Op.ZRANGE: Operation(zranges.zrange, -3, since=2),
    Op.ZREVRANGE: Operation(zranges.zrevrange, -3, since=2),
    Op.ZRANGEBYSCORE: Operation(zranges.zrangebyscore, -3, since=2),
    Op.ZREVRANGEBYSCORE: Operation(zranges.zrevrangebyscore, -3, since=2),
    Op.ZRANGEBYLEX: Operation(zranges.zrangebylex, -3, since=2),
    Op.ZREVRANGEBYLEX: Operation(zranges.zrevrangebylex, -3, since=2),
    Op.ZRANGESTORE: Operation(zranges.zrangestore, -3, keys=2, since=2),
    Op.ZREMRANGEBYRANK: Operation(zranges.zremrangebyrank, 2, since=2),
    Op.ZREMRANGEBYSCORE: Operation(zranges.zremrangebyscore, 2, since=2),
    Op.ZREMRANGEBYLEX: Operation(zranges.zremrangebylex, 2, since=2),
    Op.ZMPOP: Operation(zpops.zmpop, 2, keys=ANY, since=2),
    Op.ZMPOP_AGAIN: Operation(zpops.zmpop_again, 2, keys=ANY, since=2),
    Op.BZPOP: Operation(zpops.bzpop, 1, keys=ANY, since=2),
    Op.BZPOP_AGAIN: Operation(zpops.bzpop_again, 1, keys=ANY, since=2),
    Op.ZPOPMIN: Operation(zranges.zpopmin, -1, since=2),
    Op.ZPOPMAX: Operation(zranges.zpopmax, -1, since=2),
    Op.ZUNION: Operation(zunions.zunion, -1, keys=ANY, since=2),
    Op.ZINTER: Operation(zunions.zinter, -1, keys=ANY, since=2),
    Op.ZDIFF: Operation(zunions.zdiff, -1, keys=ANY, since=2),
    Op.ZUNIONSTORE: Operation(zunions.zunionstore, -1, keys=TARGET_AND_ANY, since=2),
    Op.ZINTERSTORE: Operation(zunions.zinterstore, -1, keys=TARGET_AND_ANY, since=2),
    Op.ZDIFFSTORE: Operation(zunions.zdiffstore, -1, keys=TARGET_AND_ANY, since=2),
    Op.ZINTERCARD: Operation(zunions.zintercard, -1, keys=ANY, since=2),
    Op.PUBLISH: Operation(publishing.publish, 1, since=2, tells=True),
    Op.SUBSCRIBE: Operation(publishing.subscribe, 1, keys=ANY, since=2),
    Op.TELL: Operation(publishing.tell, 2, since=2, tells=True),
    Op.SCRIPT_LOAD: Operation(scripts.load, 1, since=2),
    Op.SCRIPT_FLUSH: Operation(scripts.flush, since=2),
}
"""The function for each operation, except the frequent ones on strings, EXEC and EVAL."""

_SCRIPTED: Final = (Op.EVAL, Op.EVAL_RO)


class PyKv(BatchMachine):
    """Values under keys. `apply_batch` answers in RESP2, or in RESP3 for a command that says so."""

    def __init__(self, values: PyTable[Value] | None = None, ends: Ends | None = None) -> None:
        self.store = Store(values, ends)
        """The store, which the compiled twin shares. That twin has tables of its own."""
        self.unanswered: list[Unanswered] = []
        self._header = b""
        self._since = self.since()
        self._strings: dict[int, Callable[[Command], bytes]] = {
            Op.GET: self._get,
            Op.SET: self._set,
            Op.SETNX: self._setnx,
            Op.DEL: self._del,
            Op.EXISTS: self._exists,
            Op.INCRBY: self._incrby,
            Op.APPEND: self._append,
            Op.STRLEN: self._strlen,
            Op.MGET: self._mget,
            Op.MSET: self._mset,
            Op.MSETNX: self._msetnx,
        }

    def __len__(self) -> int:
        return len(self.store.values)

    def count_ends(self) -> tuple[int, int]:
        """Return the number of keys that have an end, and of those that were removed at theirs in this life."""
        return len(self.store.ends), self.store.ended

    @property
    def news(self) -> News:
        """Who waits at this replica for a change of a key."""
        return self.store.news

    @property
    def channels(self) -> Channels:
        return self.store.channels

    def script(self, name: bytes) -> bytes | None:
        """Return the loaded script with this SHA1, without a command."""
        return self.store.scripts.get(name)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key` if it is a string, without a command."""
        value = self.store.values.get(key)
        return value if isinstance(value, bytes) else None

    def apply_batch(self, batch: Batch, spans: Sequence[int]) -> list[bytes]:
        commands = decode_run(batch.data, HEADER.size)
        if spans and sum(spans) != len(commands):
            raise ValueError(f"{sum(spans)} commands are waited for, of {len(commands)} in the batch")
        self.unanswered = []
        self.begin(batch)
        if self.store.ends:
            self._end_written(commands)
        each = enumerate(commands)
        found = [self._apply_span(number, each, span) for number, span in enumerate(spans)]
        for position, command in each:
            self.apply_at(position, command)
        return found

    def begin(self, batch: Batch) -> None:
        """Prepare for the commands of a batch."""
        self.store.now_ms, self.store.version = batch.time_ms, batch.version
        self._header = batch.data[: HEADER.size]

    def apply_at(self, position: int, command: Command) -> bytes:
        """Run the command at this position of the batch, and return its reply."""
        self.store.dice.seed(self._header, position)
        return self.apply(command)

    def _end_written(self, commands: Iterable[Command]) -> None:
        """Remove the keys that have ended and that one of the commands writes."""
        self.store.doing = Op.SWEEP
        for command in commands:
            for _, flags, key, _ in command:
                if not flags & (READ | WHOLE) and self.store.has_ended(key):
                    self.store.drop(key)
                    self.store.ended += 1

    def _apply_span(self, number: int, commands: Iterator[tuple[int, Command]], span: int) -> bytes:
        """Run the next `span` commands and return their replies. Reads that find an ended key are `unanswered`."""
        found = bytearray()
        for at, (position, command) in enumerate(islice(commands, span)):
            if self.store.ends and self._reads_ended(command):
                self.unanswered.append(Unanswered(number, at, len(found)))
            else:
                found += self.apply_at(position, command)
        return bytes(found)

    def _reads_ended(self, command: Command) -> bool:
        if not all(entry.flags & READ for entry in command):
            return False
        return any(not entry.flags & WHOLE and self.store.has_ended(entry.key) for entry in command)

    def since(self) -> Mapping[int, int]:
        later = {op: operation.since for op, operation in OPERATIONS.items() if operation.since > FIRST_VERSION}
        return {**later, **dict.fromkeys(_SCRIPTED, script_calls.SINCE)}

    def timed(self) -> Collection[int]:
        return {*_SCRIPTED, *(op for op, operation in OPERATIONS.items() if operation.timed)}

    def telling(self) -> Collection[int]:
        return {op for op, operation in OPERATIONS.items() if operation.tells}

    def has_ends(self) -> bool:
        return bool(self.store.ends)

    def removal(self, time_ms: int, me: int, n: int, most_bytes: int, under_way: Container[bytes]) -> Command | None:
        keys = self.store.ends.due(time_ms, me, n, SWEPT_KEYS, under_way)
        sizes = accumulate(map(len, keys))
        fitting = sum(size <= most_bytes for size in sizes)
        return tuple(Entry(Op.SWEEP, 0, key, b"") for key in keys[: max(fitting, 1)]) or None

    def save(self) -> Iterable[bytes]:
        """Return the state at this moment, also if commands are applied before the last chunk is taken."""
        return save_records(records(self.store))

    def freeze(self) -> Frozen:
        """Return the state at this moment. Only what commands change while it is read is copied, once."""
        return FrozenStore(self.store)

    def load(self, chunks: Iterable[bytes]) -> None:
        self.store.replace(*load_records(chunks))

    def digest(self) -> bytes:
        """Return 16 bytes that are equal for equal states."""
        return digest_chunks(self.save())

    def apply(self, command: Command) -> bytes:
        """Run one command and return its reply. Raises MachineError for one that this release cannot run."""
        op, flags = command[0].op, command[0].flags
        self.store.doing = op
        if operation := OPERATIONS.get(op):
            return operation(self.store, command)
        frequent = self._strings.get(op)
        if frequent is None and op in _SCRIPTED:
            return scripts.evaluate(self.store, command, self.apply, self._since)
        if frequent is None and op == Op.EXEC:
            return transactions.execute(self.store, command, self.apply, (Op.EXEC,))
        if frequent is None or flags & OPTIONS & ~(SET_OPTIONS if op == Op.SET else 0):
            raise unreadable(command[0])
        try:
            return frequent(command)
        except Refusal as refusal:
            return refusal.reply

    def _get(self, command: Command) -> bytes:
        return replies.bulk(self.store.get(command[0].key, bytes))

    def _set(self, command: Command) -> bytes:
        _, flags, key, value = command[0]
        before = self.store.get(key, bytes) if flags & SET_GET else None
        refused = bool(flags & (SET_NX if key in self.store.values else SET_XX))
        if not refused:
            self.store.put_new(key, value)
        if flags & SET_GET:
            return replies.bulk(before)
        return replies.NIL if refused else replies.OK

    def _setnx(self, command: Command) -> bytes:
        _, _, key, value = command[0]
        if key in self.store.values:
            return replies.integer(0)
        self.store.put(key, value)
        return replies.integer(1)

    def _del(self, command: Command) -> bytes:
        return replies.integer(sum(self.store.drop(entry.key) for entry in command))

    def _exists(self, command: Command) -> bytes:
        return replies.integer(sum(entry.key in self.store.values for entry in command))

    def _incrby(self, command: Command) -> bytes:
        _, _, key, payload = command[0]
        if len(payload) != INCREMENT.size:
            raise unreadable(command[0])
        value = self.store.get(key, bytes)
        before = 0 if value is None else parse_i64(value)
        if before is None:
            return NOT_AN_INTEGER
        after = before + int(INCREMENT.unpack(payload)[0])
        if not I64_MIN <= after <= I64_MAX:
            return OVERFLOW
        self.store.put(key, b"%d" % after)
        return replies.integer(after)

    def _append(self, command: Command) -> bytes:
        _, _, key, suffix = command[0]
        before = self.store.get(key, bytes) or b""
        if len(before) + len(suffix) > MAX_VALUE_BYTES:
            return TOO_LONG
        self.store.put(key, before + suffix)
        return replies.integer(len(before) + len(suffix))

    def _strlen(self, command: Command) -> bytes:
        return replies.integer(len(self.store.get(command[0].key, bytes) or b""))

    def _mget(self, command: Command) -> bytes:
        return replies.array(replies.bulk(self.get(entry.key)) for entry in command)

    def _mset(self, command: Command) -> bytes:
        for entry in command:
            self.store.put_new(entry.key, entry.payload)
        return replies.OK

    def _msetnx(self, command: Command) -> bytes:
        if any(entry.key in self.store.values for entry in command):
            return replies.integer(0)
        self._mset(command)
        return replies.integer(1)


Kv = choose("kv", "Kv", PyKv)
"""The twin in use."""
BatchMachine.register(Kv)
