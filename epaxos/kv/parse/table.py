"""The table of the commands of the Redis front end. All other modules take names of commands from it.

A row has the name of a command, its description as in Redis, the way from its words to entries, and the operation of
the key-value machine (`machines.codes.Op`). The footprint follows from these: the keys or the whole state, read or
written.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from epaxos.command import READ, Command
from epaxos.kv.keyspace.codes import INCREMENT, SET_GET, Op
from epaxos.kv.parse import encode, encode_blocking, encode_lists, encode_streams, numkeys
from epaxos.kv.parse.items import Blocking, Refused


class Shape(enum.IntEnum):
    """The way from the words behind the name to entries."""

    LOCAL = 0
    """No entries: this replica answers alone."""
    KEY = 1
    """One key. The payload is the same for every such command."""
    KEY_VALUE = 2
    """One key and its payload."""
    KEYS = 3
    """One or more keys without a payload."""
    PAIRS = 4
    """One or more keys, each with its payload."""
    CUSTOM = 5
    """The entries that the function `encode` returns."""
    WORDS = 6
    """One key. Its payload is the other words, packed."""
    WHOLE = 7
    """The whole state instead of a key. The payload is the words, packed."""


Encoder = Callable[[int, int, Sequence[bytes]], Command | Blocking | Refused]
"""(operation, flags, words) -> the command, or the reply to a wrong one."""


class Subcommand(NamedTuple):
    """A second word that a command knows."""

    name: str
    arity: int
    """As `Spec.arity`, with both words."""
    summary: str


class Spec(NamedTuple):
    """One command."""

    name: str
    arity: int
    """The number of words including the name, or the negative of the least number if there may be more."""
    flags: tuple[str, ...]
    """The flags of `COMMAND INFO`."""
    keys: tuple[int, int, int]
    """The positions of the first and last key and the step between keys; (0, 0, 0) without keys."""
    group: str
    since: str
    summary: str
    shape: Shape = Shape.LOCAL
    op: int = 0
    entry_flags: int = 0
    """The flags of every entry: `READ` for a command that only reads, and options of the operation."""
    payload: bytes = b""
    """The payload of a `KEY` command."""
    encode: Encoder | None = None
    """The encoder of a `CUSTOM` command, and of a `KEY_VALUE` command with further words."""
    typed: bool = False
    """True if the reply has a type of its own in RESP3."""
    subcommands: tuple[Subcommand, ...] = ()
    """The possible second words beside HELP, if the command has any."""
    touches: str = "nothing"
    """The footprint of a `LOCAL` command in words, for those that `transaction.py` and `sessions.py` replicate."""

    @property
    def footprint(self) -> str:
        """The footprint in words."""
        if self.shape is Shape.LOCAL:
            return self.touches
        if self.group == _PUBSUB:
            return "writes its channel"
        touched = "its keys"
        if self.shape is Shape.WHOLE:
            touched = "everything"
        elif self.subcommands or (self.keys == _ONE and "movablekeys" not in self.flags):
            touched = "its key"
        return ("reads " if self.entry_flags & READ else "writes ") + touched


_ONE: Final = (1, 1, 1)
_TWO: Final = (1, 2, 1)
_ALL: Final = (1, -1, 1)
_EVERY_OTHER: Final = (1, -1, 2)
_NONE: Final = (0, 0, 0)

_READS_FAST: Final = ("readonly", "fast")
_READS: Final = ("readonly",)
_COUNTED_READS: Final = ("readonly", "movablekeys")
_WRITES_FAST: Final = ("write", "fast")
_WRITES: Final = ("write",)
_POPS_LATER: Final = ("write", "noscript", "blocking")
_MOVES_LATER: Final = ("write", "denyoom", "noscript", "blocking")
_GROWS: Final = ("write", "denyoom")
_COUNTED_GROWS: Final = ("write", "denyoom", "movablekeys")
_GROWS_FAST: Final = ("write", "denyoom", "fast")
_CONTAINS: Final = ()
"""The flags of a command whose subcommands have flags of their own."""
_STEERS: Final = ("noscript", "loading", "stale", "fast", "allow_busy")
_EXECUTES: Final = ("noscript", "loading", "stale", "skip_slowlog")
_FAST: Final = ("fast",)
_ANSWERS_FAST: Final = ("loading", "stale", "fast")
_GREETS: Final = ("noscript", "loading", "stale", "fast", "no_auth", "allow_busy")
_ANSWERS: Final = ("loading", "stale")
_WAITS: Final = ("noscript",)
_TELLS: Final = ("pubsub", "loading", "stale", "fast")
_HEARS: Final = ("pubsub", "noscript", "loading", "stale")
_RUNS: Final = ("noscript", "stale", "skip_monitor", "no_mandatory_keys", "movablekeys")
_RUNS_READS: Final = ("readonly", "noscript", "stale", "skip_monitor", "no_mandatory_keys", "movablekeys")

_STRING: Final = "string"
_GENERIC: Final = "generic"
_HASH: Final = "hash"
_SET: Final = "set"
_SORTED_SET: Final = "sorted-set"
_LIST: Final = "list"
_STREAM: Final = "stream"
_TRANSACTIONS: Final = "transactions"
_PUBSUB: Final = "pubsub"
_SCRIPTING: Final = "scripting"
_CONNECTION: Final = "connection"
_CLUSTER: Final = "cluster"
_SERVER: Final = "server"

_WATCHED: Final = "writes the watched keys"
_SCRIPT_WRITES: Final = "writes its keys, or everything if the script may touch others"
_SCRIPT_READS: Final = "reads its keys; writes everything if the script may touch others"

# fmt: off
_SPECS: Final = (
    # Strings
    Spec("get", 2, _READS_FAST, _ONE, _STRING, "1.0.0", "Get the value of a key",
         Shape.KEY, Op.GET, READ),
    Spec("set", -3, _GROWS, _ONE, _STRING, "1.0.0", "Set the value of a key (NX, XX, GET, EX, PX, EXAT, PXAT, KEEPTTL)",
         Shape.KEY_VALUE, Op.SET, encode=encode.set_),
    Spec("incr", 2, _GROWS_FAST, _ONE, _STRING, "1.0.0", "Increment the integer value of a key by one",
         Shape.KEY, Op.INCRBY, payload=INCREMENT.pack(1)),
    Spec("setnx", 3, _GROWS_FAST, _ONE, _STRING, "1.0.0", "Set the value of a key that does not exist",
         Shape.KEY_VALUE, Op.SETNX),
    Spec("getset", 3, _GROWS_FAST, _ONE, _STRING, "1.0.0", "Set the value of a key and return the one before",
         Shape.KEY_VALUE, Op.SET, SET_GET),
    Spec("getdel", 2, _WRITES_FAST, _ONE, _STRING, "6.2.0", "Delete a key and return its value",
         Shape.KEY, Op.GETDEL),
    Spec("mget", -2, _READS_FAST, _ALL, _STRING, "1.0.0", "Get the values of keys, all at one moment",
         Shape.KEYS, Op.MGET, READ),
    Spec("mset", -3, _GROWS, _EVERY_OTHER, _STRING, "1.0.1", "Set the values of keys, all at one moment",
         Shape.PAIRS, Op.MSET),
    Spec("msetnx", -3, _GROWS, _EVERY_OTHER, _STRING, "1.0.1", "Set the values of keys if none of them exists",
         Shape.PAIRS, Op.MSETNX),
    Spec("append", 3, _GROWS_FAST, _ONE, _STRING, "2.0.0", "Append to the value of a key",
         Shape.KEY_VALUE, Op.APPEND),
    Spec("strlen", 2, _READS_FAST, _ONE, _STRING, "2.2.0", "Get the length of the value of a key",
         Shape.KEY, Op.STRLEN, READ),
    Spec("setrange", 4, _GROWS, _ONE, _STRING, "2.2.0", "Overwrite a part of the value of a key",
         Shape.WORDS, Op.SETRANGE),
    Spec("getrange", 4, _READS, _ONE, _STRING, "2.4.0", "Get a part of the value of a key",
         Shape.WORDS, Op.GETRANGE, READ),
    Spec("substr", 4, _READS, _ONE, _STRING, "1.0.0", "The old name of GETRANGE",
         Shape.WORDS, Op.GETRANGE, READ),
    Spec("decr", 2, _GROWS_FAST, _ONE, _STRING, "1.0.0", "Decrement the integer value of a key by one",
         Shape.KEY, Op.INCRBY, payload=INCREMENT.pack(-1)),
    Spec("incrby", 3, _GROWS_FAST, _ONE, _STRING, "1.0.0", "Increment the integer value of a key",
         Shape.CUSTOM, Op.INCRBY, encode=encode.incrby),
    Spec("decrby", 3, _GROWS_FAST, _ONE, _STRING, "1.0.0", "Decrement the integer value of a key",
         Shape.CUSTOM, Op.INCRBY, encode=encode.decrby),
    Spec("setex", 4, _GROWS, _ONE, _STRING, "2.0.0", "Set the value of a key that ends in some seconds",
         Shape.CUSTOM, Op.SETEX, encode=encode.setex),
    Spec("psetex", 4, _GROWS, _ONE, _STRING, "2.6.0", "Set the value of a key that ends in some milliseconds",
         Shape.CUSTOM, Op.SETEX, encode=encode.psetex),
    Spec("getex", -2, _WRITES_FAST, _ONE, _STRING, "6.2.0",
         "Get the value of a key and set its end (EX, PX, EXAT, PXAT, PERSIST)",
         Shape.CUSTOM, Op.GETEX, encode=encode.getex),
    Spec("incrbyfloat", 3, _GROWS_FAST, _ONE, _STRING, "2.6.0", "Increment the value of a key by a decimal number",
         Shape.WORDS, Op.INCRBYFLOAT),
    # Keys
    Spec("del", -2, _WRITES, _ALL, _GENERIC, "1.0.0", "Delete keys",
         Shape.KEYS, Op.DEL),
    Spec("unlink", -2, _WRITES_FAST, _ALL, _GENERIC, "4.0.0", "Delete keys: the same as DEL",
         Shape.KEYS, Op.DEL),
    Spec("exists", -2, _READS_FAST, _ALL, _GENERIC, "1.0.0", "Count the keys that exist",
         Shape.KEYS, Op.EXISTS, READ),
    Spec("touch", -2, _READS_FAST, _ALL, _GENERIC, "3.2.1", "Count the keys that exist: the same as EXISTS",
         Shape.KEYS, Op.EXISTS, READ),
    Spec("type", 2, _READS_FAST, _ONE, _GENERIC, "1.0.0", "Get the type of the value of a key",
         Shape.KEY, Op.TYPE, READ),
    Spec("rename", 3, _WRITES, _TWO, _GENERIC, "1.0.0", "Give a value another key",
         Shape.CUSTOM, Op.RENAME, encode=encode.keys),
    Spec("renamenx", 3, _WRITES_FAST, _TWO, _GENERIC, "1.0.0", "Give a value another key that does not exist",
         Shape.CUSTOM, Op.RENAMENX, encode=encode.keys),
    Spec("expire", -3, _WRITES_FAST, _ONE, _GENERIC, "1.0.0", "Let a key end in some seconds (NX, XX, GT, LT)",
         Shape.WORDS, Op.EXPIRE),
    Spec("pexpire", -3, _WRITES_FAST, _ONE, _GENERIC, "2.6.0", "Let a key end in some milliseconds (NX, XX, GT, LT)",
         Shape.WORDS, Op.PEXPIRE),
    Spec("expireat", -3, _WRITES_FAST, _ONE, _GENERIC, "1.2.0",
         "Let a key end at a time in seconds since 1970 (NX, XX, GT, LT)",
         Shape.WORDS, Op.EXPIREAT),
    Spec("pexpireat", -3, _WRITES_FAST, _ONE, _GENERIC, "2.6.0",
         "Let a key end at a time in milliseconds since 1970 (NX, XX, GT, LT)",
         Shape.WORDS, Op.PEXPIREAT),
    Spec("persist", 2, _WRITES_FAST, _ONE, _GENERIC, "2.2.0", "Take the end of a key away",
         Shape.KEY, Op.PERSIST),
    Spec("ttl", 2, _READS_FAST, _ONE, _GENERIC, "1.0.0", "Get the seconds until a key ends",
         Shape.KEY, Op.TTL, READ),
    Spec("pttl", 2, _READS_FAST, _ONE, _GENERIC, "2.6.0", "Get the milliseconds until a key ends",
         Shape.KEY, Op.PTTL, READ),
    Spec("expiretime", 2, _READS_FAST, _ONE, _GENERIC, "7.0.0", "Get the end of a key in seconds since 1970",
         Shape.WORDS, Op.EXPIRETIME, READ),
    Spec("pexpiretime", 2, _READS_FAST, _ONE, _GENERIC, "7.0.0", "Get the end of a key in milliseconds since 1970",
         Shape.WORDS, Op.PEXPIRETIME, READ),
    Spec("dbsize", 1, _READS_FAST, _NONE, _SERVER, "1.0.0", "Count all keys",
         Shape.WHOLE, Op.DBSIZE, READ),
    Spec("scan", -2, _READS, _NONE, _GENERIC, "2.8.0", "List all keys page by page (MATCH, COUNT, TYPE)",
         Shape.WHOLE, Op.SCAN, READ),
    Spec("keys", 2, _READS, _NONE, _GENERIC, "1.0.0", "List the keys that match a pattern",
         Shape.WHOLE, Op.KEYS, READ),
    Spec("randomkey", 1, _READS, _NONE, _GENERIC, "1.0.0", "Get some key: the first in the order of SCAN",
         Shape.WHOLE, Op.RANDOMKEY, READ),
    Spec("flushall", -1, _WRITES, _NONE, _SERVER, "1.0.0", "Delete all keys",
         Shape.WHOLE, Op.FLUSH),
    Spec("flushdb", -1, _WRITES, _NONE, _SERVER, "1.0.0", "Delete all keys: the same as FLUSHALL",
         Shape.WHOLE, Op.FLUSH),
    # Hashes
    Spec("hset", -4, _GROWS_FAST, _ONE, _HASH, "2.0.0", "Set fields of a hash",
         Shape.WORDS, Op.HSET),
    Spec("hmset", -4, _GROWS_FAST, _ONE, _HASH, "2.0.0", "Set fields of a hash: the old form of HSET",
         Shape.WORDS, Op.HMSET),
    Spec("hsetnx", 4, _GROWS_FAST, _ONE, _HASH, "2.0.0", "Set a field of a hash that does not exist",
         Shape.WORDS, Op.HSETNX),
    Spec("hget", 3, _READS_FAST, _ONE, _HASH, "2.0.0", "Get a field of a hash",
         Shape.WORDS, Op.HGET, READ),
    Spec("hmget", -3, _READS_FAST, _ONE, _HASH, "2.0.0", "Get fields of a hash",
         Shape.WORDS, Op.HMGET, READ),
    Spec("hgetall", 2, _READS, _ONE, _HASH, "2.0.0", "Get all fields of a hash and their values",
         Shape.WORDS, Op.HGETALL, READ, typed=True),
    Spec("hkeys", 2, _READS, _ONE, _HASH, "2.0.0", "Get all fields of a hash",
         Shape.KEY, Op.HKEYS, READ),
    Spec("hvals", 2, _READS, _ONE, _HASH, "2.0.0", "Get the values of all fields of a hash",
         Shape.KEY, Op.HVALS, READ),
    Spec("hlen", 2, _READS_FAST, _ONE, _HASH, "2.0.0", "Count the fields of a hash",
         Shape.KEY, Op.HLEN, READ),
    Spec("hexists", 3, _READS_FAST, _ONE, _HASH, "2.0.0", "Check whether a field of a hash exists",
         Shape.WORDS, Op.HEXISTS, READ),
    Spec("hstrlen", 3, _READS_FAST, _ONE, _HASH, "3.2.0", "Get the length of a field of a hash",
         Shape.WORDS, Op.HSTRLEN, READ),
    Spec("hdel", -3, _WRITES_FAST, _ONE, _HASH, "2.0.0", "Delete fields of a hash",
         Shape.WORDS, Op.HDEL),
    Spec("hincrby", 4, _GROWS_FAST, _ONE, _HASH, "2.0.0", "Increment the integer value of a field of a hash",
         Shape.WORDS, Op.HINCRBY),
    Spec("hincrbyfloat", 4, _GROWS_FAST, _ONE, _HASH, "2.6.0", "Increment a field of a hash by a decimal number",
         Shape.WORDS, Op.HINCRBYFLOAT),
    Spec("hscan", -3, _READS, _ONE, _HASH, "2.8.0", "List the fields of a hash and their values (MATCH, COUNT)",
         Shape.WORDS, Op.HSCAN, READ),
    # Sets
    Spec("sadd", -3, _GROWS_FAST, _ONE, _SET, "1.0.0", "Add members to a set",
         Shape.WORDS, Op.SADD),
    Spec("srem", -3, _WRITES_FAST, _ONE, _SET, "1.0.0", "Take members out of a set",
         Shape.WORDS, Op.SREM),
    Spec("sismember", 3, _READS_FAST, _ONE, _SET, "1.0.0", "Check whether a set has a member",
         Shape.WORDS, Op.SISMEMBER, READ),
    Spec("smismember", -3, _READS_FAST, _ONE, _SET, "6.2.0", "Check which members a set has",
         Shape.WORDS, Op.SMISMEMBER, READ),
    Spec("smembers", 2, _READS, _ONE, _SET, "1.0.0", "Get all members of a set",
         Shape.WORDS, Op.SMEMBERS, READ, typed=True),
    Spec("scard", 2, _READS_FAST, _ONE, _SET, "1.0.0", "Count the members of a set",
         Shape.KEY, Op.SCARD, READ),
    Spec("spop", -2, _WRITES_FAST, _ONE, _SET, "1.0.0", "Take out the members that came first",
         Shape.WORDS, Op.SPOP, typed=True),
    Spec("sscan", -3, _READS, _ONE, _SET, "2.8.0", "List the members of a set (MATCH, COUNT)",
         Shape.WORDS, Op.SSCAN, READ),
    Spec("sinter", -2, _READS, _ALL, _SET, "1.0.0", "Get the members that all sets have",
         Shape.CUSTOM, Op.SINTER, READ, encode=encode.keys, typed=True),
    Spec("sunion", -2, _READS, _ALL, _SET, "1.0.0", "Get the members of all sets",
         Shape.CUSTOM, Op.SUNION, READ, encode=encode.keys, typed=True),
    Spec("sdiff", -2, _READS, _ALL, _SET, "1.0.0", "Get the members of the first set that no other has",
         Shape.CUSTOM, Op.SDIFF, READ, encode=encode.keys, typed=True),
    Spec("sinterstore", -3, _GROWS, _ALL, _SET, "1.0.0", "Store the members that all sets have",
         Shape.CUSTOM, Op.SINTERSTORE, encode=encode.keys),
    Spec("sunionstore", -3, _GROWS, _ALL, _SET, "1.0.0", "Store the members of all sets",
         Shape.CUSTOM, Op.SUNIONSTORE, encode=encode.keys),
    Spec("sdiffstore", -3, _GROWS, _ALL, _SET, "1.0.0", "Store the members of the first set that no other has",
         Shape.CUSTOM, Op.SDIFFSTORE, encode=encode.keys),
    Spec("sintercard", -3, _COUNTED_READS, _NONE, _SET, "7.0.0", "Count the members that all sets have (LIMIT)",
         Shape.CUSTOM, Op.SINTERCARD, READ, encode=numkeys.sintercard),
    Spec("smove", 4, _WRITES_FAST, _TWO, _SET, "1.0.0", "Move a member to another set",
         Shape.CUSTOM, Op.SMOVE, encode=encode.two_keys),
    Spec("srandmember", -2, _READS, _ONE, _SET, "1.0.0", "Get the members that came first",
         Shape.WORDS, Op.SRANDMEMBER, READ),
    # Sorted sets
    Spec("zadd", -4, _GROWS_FAST, _ONE, _SORTED_SET, "1.2.0",
         "Add members with scores, or change their scores (NX, XX, GT, LT, CH, INCR)",
         Shape.WORDS, Op.ZADD, typed=True),
    Spec("zincrby", 4, _GROWS_FAST, _ONE, _SORTED_SET, "1.2.0", "Increment the score of a member",
         Shape.WORDS, Op.ZINCRBY, typed=True),
    Spec("zrem", -3, _WRITES_FAST, _ONE, _SORTED_SET, "1.2.0", "Take members out of a sorted set",
         Shape.WORDS, Op.ZREM),
    Spec("zscore", 3, _READS_FAST, _ONE, _SORTED_SET, "1.2.0", "Get the score of a member",
         Shape.WORDS, Op.ZSCORE, READ, typed=True),
    Spec("zmscore", -3, _READS_FAST, _ONE, _SORTED_SET, "6.2.0", "Get the scores of members",
         Shape.WORDS, Op.ZMSCORE, READ, typed=True),
    Spec("zcard", 2, _READS_FAST, _ONE, _SORTED_SET, "1.2.0", "Count the members of a sorted set",
         Shape.WORDS, Op.ZCARD, READ),
    Spec("zrank", 3, _READS_FAST, _ONE, _SORTED_SET, "2.0.0", "Count the members before this one",
         Shape.WORDS, Op.ZRANK, READ),
    Spec("zrevrank", 3, _READS_FAST, _ONE, _SORTED_SET, "2.0.0", "Count the members behind this one",
         Shape.WORDS, Op.ZREVRANK, READ),
    Spec("zscan", -3, _READS, _ONE, _SORTED_SET, "2.8.0",
         "List the members of a sorted set and their scores (MATCH, COUNT)",
         Shape.WORDS, Op.ZSCAN, READ),
    Spec("zrandmember", -2, _READS, _ONE, _SORTED_SET, "6.2.0", "Get the members with the lowest scores (WITHSCORES)",
         Shape.WORDS, Op.ZRANDMEMBER, READ, typed=True),
    Spec("zcount", 4, _READS_FAST, _ONE, _SORTED_SET, "2.0.0", "Count the members between two scores",
         Shape.WORDS, Op.ZCOUNT, READ),
    Spec("zlexcount", 4, _READS_FAST, _ONE, _SORTED_SET, "2.8.9",
         "Count the members between two texts, if all scores are equal",
         Shape.WORDS, Op.ZLEXCOUNT, READ),
    Spec("zrange", -4, _READS, _ONE, _SORTED_SET, "1.2.0",
         "Get the members between two ranks, scores or texts (BYSCORE, BYLEX, REV, LIMIT, WITHSCORES)",
         Shape.WORDS, Op.ZRANGE, READ, typed=True),
    Spec("zrevrange", -4, _READS, _ONE, _SORTED_SET, "1.2.0",
         "Get the members between two ranks, the highest score first (WITHSCORES)",
         Shape.WORDS, Op.ZREVRANGE, READ, typed=True),
    Spec("zrangebyscore", -4, _READS, _ONE, _SORTED_SET, "1.0.5",
         "Get the members between two scores (LIMIT, WITHSCORES)",
         Shape.WORDS, Op.ZRANGEBYSCORE, READ, typed=True),
    Spec("zrevrangebyscore", -4, _READS, _ONE, _SORTED_SET, "2.2.0",
         "Get the members between two scores, the highest first (LIMIT, WITHSCORES)",
         Shape.WORDS, Op.ZREVRANGEBYSCORE, READ, typed=True),
    Spec("zrangebylex", -4, _READS, _ONE, _SORTED_SET, "2.8.9",
         "Get the members between two texts, if all scores are equal (LIMIT)",
         Shape.WORDS, Op.ZRANGEBYLEX, READ),
    Spec("zrevrangebylex", -4, _READS, _ONE, _SORTED_SET, "2.8.9",
         "Get the members between two texts, the last first (LIMIT)",
         Shape.WORDS, Op.ZREVRANGEBYLEX, READ),
    Spec("zrangestore", -5, _GROWS, _TWO, _SORTED_SET, "6.2.0",
         "Store what ZRANGE returns (BYSCORE, BYLEX, REV, LIMIT)",
         Shape.CUSTOM, Op.ZRANGESTORE, encode=encode.two_keys),
    Spec("zremrangebyrank", 4, _WRITES, _ONE, _SORTED_SET, "2.0.0", "Take out the members between two ranks",
         Shape.WORDS, Op.ZREMRANGEBYRANK),
    Spec("zremrangebyscore", 4, _WRITES, _ONE, _SORTED_SET, "1.2.0", "Take out the members between two scores",
         Shape.WORDS, Op.ZREMRANGEBYSCORE),
    Spec("zremrangebylex", 4, _WRITES, _ONE, _SORTED_SET, "2.8.9",
         "Take out the members between two texts, if all scores are equal",
         Shape.WORDS, Op.ZREMRANGEBYLEX),
    Spec("zpopmin", -2, _WRITES_FAST, _ONE, _SORTED_SET, "5.0.0", "Take out the members with the lowest scores",
         Shape.WORDS, Op.ZPOPMIN, typed=True),
    Spec("zpopmax", -2, _WRITES_FAST, _ONE, _SORTED_SET, "5.0.0", "Take out the members with the highest scores",
         Shape.WORDS, Op.ZPOPMAX, typed=True),
    Spec("zmpop", -4, ("write", "movablekeys"), _NONE, _SORTED_SET, "7.0.0",
         "Take members out of the first of these sorted sets that has any (COUNT)",
         Shape.CUSTOM, Op.ZMPOP, encode=numkeys.zmpop, typed=True),
    Spec("bzpopmin", -3, (*_POPS_LATER, "fast"), (1, -2, 1), _SORTED_SET, "5.0.0",
         "Take out the lowest score of the first of these sorted sets that has any, or wait for one",
         Shape.CUSTOM, Op.BZPOP, encode=encode_blocking.bzpopmin, typed=True),
    Spec("bzpopmax", -3, (*_POPS_LATER, "fast"), (1, -2, 1), _SORTED_SET, "5.0.0",
         "Take out the highest score of the first of these sorted sets that has any, or wait for one",
         Shape.CUSTOM, Op.BZPOP, encode=encode_blocking.bzpopmax, typed=True),
    Spec("bzmpop", -5, ("write", "blocking", "movablekeys"), _NONE, _SORTED_SET, "7.0.0",
         "ZMPOP that waits for a member (COUNT)",
         Shape.CUSTOM, Op.ZMPOP, encode=encode_blocking.bzmpop, typed=True),
    Spec("zunion", -3, _COUNTED_READS, _NONE, _SORTED_SET, "6.2.0",
         "Get the members of all sorted sets (WEIGHTS, AGGREGATE, WITHSCORES)",
         Shape.CUSTOM, Op.ZUNION, READ, encode=numkeys.sources, typed=True),
    Spec("zinter", -3, _COUNTED_READS, _NONE, _SORTED_SET, "6.2.0",
         "Get the members that all sorted sets have (WEIGHTS, AGGREGATE, WITHSCORES)",
         Shape.CUSTOM, Op.ZINTER, READ, encode=numkeys.sources, typed=True),
    Spec("zdiff", -3, _COUNTED_READS, _NONE, _SORTED_SET, "6.2.0",
         "Get the members of the first sorted set that no other has (WITHSCORES)",
         Shape.CUSTOM, Op.ZDIFF, READ, encode=numkeys.sources, typed=True),
    Spec("zintercard", -3, _COUNTED_READS, _NONE, _SORTED_SET, "7.0.0",
         "Count the members that all sorted sets have (LIMIT)",
         Shape.CUSTOM, Op.ZINTERCARD, READ, encode=numkeys.sources),
    Spec("zunionstore", -4, _COUNTED_GROWS, _ONE, _SORTED_SET, "2.0.0",
         "Store the members of all sorted sets (WEIGHTS, AGGREGATE)",
         Shape.CUSTOM, Op.ZUNIONSTORE, encode=numkeys.target_and_sources),
    Spec("zinterstore", -4, _COUNTED_GROWS, _ONE, _SORTED_SET, "2.0.0",
         "Store the members that all sorted sets have (WEIGHTS, AGGREGATE)",
         Shape.CUSTOM, Op.ZINTERSTORE, encode=numkeys.target_and_sources),
    Spec("zdiffstore", -4, _COUNTED_GROWS, _ONE, _SORTED_SET, "6.2.0",
         "Store the members of the first sorted set that no other has",
         Shape.CUSTOM, Op.ZDIFFSTORE, encode=numkeys.target_and_sources),
    # Lists
    Spec("lpush", -3, _GROWS_FAST, _ONE, _LIST, "1.0.0", "Add elements at the left of a list",
         Shape.WORDS, Op.LPUSH),
    Spec("rpush", -3, _GROWS_FAST, _ONE, _LIST, "1.0.0", "Add elements at the right of a list",
         Shape.WORDS, Op.RPUSH),
    Spec("lpushx", -3, _GROWS_FAST, _ONE, _LIST, "2.2.0", "Add elements at the left of a list that exists",
         Shape.WORDS, Op.LPUSHX),
    Spec("rpushx", -3, _GROWS_FAST, _ONE, _LIST, "2.2.0", "Add elements at the right of a list that exists",
         Shape.WORDS, Op.RPUSHX),
    Spec("lpop", -2, _WRITES_FAST, _ONE, _LIST, "1.0.0", "Take elements out at the left of a list",
         Shape.WORDS, Op.LPOP),
    Spec("rpop", -2, _WRITES_FAST, _ONE, _LIST, "1.0.0", "Take elements out at the right of a list",
         Shape.WORDS, Op.RPOP),
    Spec("llen", 2, _READS_FAST, _ONE, _LIST, "1.0.0", "Count the elements of a list",
         Shape.KEY, Op.LLEN, READ),
    Spec("lrange", 4, _READS, _ONE, _LIST, "1.0.0", "Get a part of a list",
         Shape.WORDS, Op.LRANGE, READ),
    Spec("lindex", 3, _READS, _ONE, _LIST, "1.0.0", "Get an element of a list",
         Shape.WORDS, Op.LINDEX, READ),
    Spec("lset", 4, _GROWS, _ONE, _LIST, "1.0.0", "Set an element of a list",
         Shape.WORDS, Op.LSET),
    Spec("ltrim", 4, _WRITES, _ONE, _LIST, "1.0.0", "Keep a part of a list only",
         Shape.WORDS, Op.LTRIM),
    Spec("lrem", 4, _WRITES, _ONE, _LIST, "1.0.0", "Take out the elements of a list that have this value",
         Shape.WORDS, Op.LREM),
    Spec("lpos", -3, _READS, _ONE, _LIST, "6.0.6", "Find a value in a list (RANK, COUNT, MAXLEN)",
         Shape.WORDS, Op.LPOS, READ),
    Spec("linsert", 5, _GROWS, _ONE, _LIST, "2.2.0", "Insert an element before or after another one",
         Shape.CUSTOM, Op.LINSERT, encode=encode_lists.linsert),
    Spec("lmove", 5, _GROWS, _TWO, _LIST, "6.2.0", "Move an element from one end of a list to an end of another",
         Shape.CUSTOM, Op.LMOVE, encode=encode_lists.lmove),
    Spec("rpoplpush", 3, _GROWS, _TWO, _LIST, "1.2.0", "Move the last element of a list to the left of another",
         Shape.CUSTOM, Op.LMOVE, encode=encode_lists.rpoplpush),
    Spec("lmpop", -4, ("write", "movablekeys"), _NONE, _LIST, "7.0.0",
         "Take elements out of the first of these lists that has any (COUNT)",
         Shape.CUSTOM, Op.LMPOP, encode=numkeys.lmpop),
    Spec("blpop", -3, _POPS_LATER, (1, -2, 1), _LIST, "2.0.0",
         "Take out the first element of the first of these lists that has any, or wait for one",
         Shape.CUSTOM, Op.BLPOP, encode=encode_blocking.blpop),
    Spec("brpop", -3, _POPS_LATER, (1, -2, 1), _LIST, "2.0.0",
         "Take out the last element of the first of these lists that has any, or wait for one",
         Shape.CUSTOM, Op.BLPOP, encode=encode_blocking.brpop),
    Spec("blmove", 6, _MOVES_LATER, _TWO, _LIST, "6.2.0", "LMOVE that waits for an element",
         Shape.CUSTOM, Op.LMOVE, encode=encode_blocking.blmove),
    Spec("brpoplpush", 4, _MOVES_LATER, _TWO, _LIST, "2.2.0", "RPOPLPUSH that waits for an element",
         Shape.CUSTOM, Op.LMOVE, encode=encode_blocking.brpoplpush),
    Spec("blmpop", -5, ("write", "blocking", "movablekeys"), _NONE, _LIST, "7.0.0",
         "LMPOP that waits for an element (COUNT)",
         Shape.CUSTOM, Op.LMPOP, encode=encode_blocking.blmpop),
    # Streams
    Spec("xadd", -5, _GROWS_FAST, _ONE, _STREAM, "5.0.0",
         "Add an entry to a stream (NOMKSTREAM, MAXLEN, MINID, LIMIT)",
         Shape.WORDS, Op.XADD),
    Spec("xlen", 2, _READS_FAST, _ONE, _STREAM, "5.0.0", "Count the entries of a stream",
         Shape.KEY, Op.XLEN, READ),
    Spec("xrange", -4, _READS, _ONE, _STREAM, "5.0.0", "Get the entries between two ids (COUNT)",
         Shape.WORDS, Op.XRANGE, READ),
    Spec("xrevrange", -4, _READS, _ONE, _STREAM, "5.0.0", "Get the entries between two ids, the last one first (COUNT)",
         Shape.WORDS, Op.XREVRANGE, READ),
    Spec("xread", -4, ("readonly", "blocking", "movablekeys"), _NONE, _STREAM, "5.0.0",
         "Get what stands behind an id in each of these streams, or wait for it (COUNT, BLOCK)",
         Shape.CUSTOM, Op.XREAD, READ, encode=encode_streams.xread, typed=True),
    Spec("xtrim", -4, _WRITES, _ONE, _STREAM, "5.0.0", "Remove the oldest entries of a stream (MAXLEN, MINID, LIMIT)",
         Shape.WORDS, Op.XTRIM),
    Spec("xdel", -3, _WRITES_FAST, _ONE, _STREAM, "5.0.0", "Remove entries of a stream",
         Shape.WORDS, Op.XDEL),
    Spec("xsetid", -3, _GROWS_FAST, _ONE, _STREAM, "5.0.0", "Set the last id of a stream (ENTRIESADDED, MAXDELETEDID)",
         Shape.WORDS, Op.XSETID),
    Spec("xgroup", -2, _CONTAINS, _NONE, _STREAM, "5.0.0", "About the groups of a stream",
         Shape.CUSTOM, Op.XGROUP, encode=encode_streams.subcommand,
         subcommands=(
             Subcommand("create", -5, "Create a group that begins behind an id (MKSTREAM, ENTRIESREAD)."),
             Subcommand("createconsumer", 5, "Create a consumer of a group."),
             Subcommand("delconsumer", 5, "Remove a consumer and what is pending for it."),
             Subcommand("destroy", 4, "Remove a group."),
             Subcommand("setid", -5, "Let a group go on behind another id (ENTRIESREAD)."),
         )),
    Spec("xreadgroup", -7, ("write", "blocking", "movablekeys"), _NONE, _STREAM, "5.0.0",
         "Get entries that no other consumer of the group gets, or wait for them (COUNT, BLOCK, NOACK)",
         Shape.CUSTOM, Op.XREADGROUP, encode=encode_streams.xreadgroup, typed=True),
    Spec("xack", -4, _WRITES_FAST, _ONE, _STREAM, "5.0.0", "Acknowledge entries, which are no longer pending then",
         Shape.WORDS, Op.XACK),
    Spec("xclaim", -6, _WRITES_FAST, _ONE, _STREAM, "5.0.0",
         "Give pending entries to another consumer (IDLE, TIME, RETRYCOUNT, FORCE, JUSTID, LASTID)",
         Shape.WORDS, Op.XCLAIM),
    Spec("xautoclaim", -6, _WRITES_FAST, _ONE, _STREAM, "6.2.0",
         "Give entries that are pending for long to another consumer (COUNT, JUSTID)",
         Shape.WORDS, Op.XAUTOCLAIM),
    Spec("xpending", -3, _READS, _ONE, _STREAM, "5.0.0", "Count or list the pending entries of a group (IDLE)",
         Shape.WORDS, Op.XPENDING, READ),
    Spec("xinfo", -2, _CONTAINS, _NONE, _STREAM, "5.0.0", "About a stream",
         Shape.CUSTOM, Op.XINFO, READ, encode=encode_streams.subcommand, typed=True,
         subcommands=(
             Subcommand("consumers", 4, "The consumers of a group."),
             Subcommand("groups", 3, "The groups of a stream."),
             Subcommand("stream", -3, "A stream. With FULL (COUNT) also its entries and all about its groups."),
         )),
    # Transactions
    Spec("multi", 1, _STEERS, _NONE, _TRANSACTIONS, "1.2.0", "Queue the commands that follow"),
    Spec("exec", 1, _EXECUTES, _NONE, _TRANSACTIONS, "1.2.0", "Run the queued commands, if no watched key has changed",
         touches="what its commands touch, and writes all of it if one of them writes"),
    Spec("discard", 1, _STEERS, _NONE, _TRANSACTIONS, "2.0.0", "Forget the queued commands",
         touches=_WATCHED),
    Spec("watch", -2, _STEERS, _ALL, _TRANSACTIONS, "2.2.0", "Let EXEC do nothing if one of these keys changes",
         touches="writes its keys"),
    Spec("unwatch", 1, _STEERS, _NONE, _TRANSACTIONS, "2.2.0", "Stop watching all keys",
         touches=_WATCHED),
    # Publish and subscribe
    Spec("publish", 3, _TELLS, _NONE, _PUBSUB, "2.0.0", "Send a message to the subscribers of a channel, at all sites",
         Shape.CUSTOM, Op.PUBLISH, encode=encode.publish),
    Spec("subscribe", -2, _HEARS, _NONE, _PUBSUB, "2.0.0", "Get the messages of channels",
         touches="reads its channels"),
    Spec("unsubscribe", -1, _HEARS, _NONE, _PUBSUB, "2.0.0", "Get no more messages of these channels, or of any"),
    Spec("psubscribe", -2, _HEARS, _NONE, _PUBSUB, "2.0.0", "Get the messages of all channels that match a pattern",
         touches="reads everything"),
    Spec("punsubscribe", -1, _HEARS, _NONE, _PUBSUB, "2.0.0", "Get no more messages for these patterns, or for any"),
    Spec("spublish", 3, _TELLS, _ONE, _PUBSUB, "7.0.0", "PUBLISH for channels that no pattern matches",
         Shape.CUSTOM, Op.PUBLISH, encode=encode.spublish),
    Spec("ssubscribe", -2, _HEARS, _ALL, _PUBSUB, "7.0.0", "SUBSCRIBE for the channels of SPUBLISH",
         touches="reads its channels"),
    Spec("sunsubscribe", -1, _HEARS, _ALL, _PUBSUB, "7.0.0", "UNSUBSCRIBE for the channels of SPUBLISH"),
    Spec("pubsub", -2, (), _NONE, _PUBSUB, "2.8.0", "The subscriptions at this replica",
         subcommands=(
             Subcommand("channels", -2, "The channels with subscribers. A pattern may choose some."),
             Subcommand("numpat", 2, "The number of different patterns with subscribers."),
             Subcommand("numsub", -2, "The number of subscribers of each given channel."),
             Subcommand("shardchannels", -2, "CHANNELS for those of SPUBLISH."),
             Subcommand("shardnumsub", -2, "NUMSUB for those of SPUBLISH."),
         )),
    # Scripts
    Spec("eval", -3, _RUNS, _NONE, _SCRIPTING, "2.6.0", "Run a script in Lua",
         touches=_SCRIPT_WRITES),
    Spec("evalsha", -3, _RUNS, _NONE, _SCRIPTING, "2.6.0", "Run a script that this replica knows by its SHA1",
         touches=_SCRIPT_WRITES),
    Spec("eval_ro", -3, _RUNS_READS, _NONE, _SCRIPTING, "7.0.0", "Run a script that changes nothing",
         touches=_SCRIPT_READS),
    Spec("evalsha_ro", -3, _RUNS_READS, _NONE, _SCRIPTING, "7.0.0", "Run a known script that changes nothing",
         touches=_SCRIPT_READS),
    Spec("script", -2, (), _NONE, _SCRIPTING, "2.6.0", "LOAD, EXISTS, FLUSH, KILL",
         subcommands=(
             Subcommand("exists", -3, "Which of these SHA1s belong to scripts that this replica knows."),
             Subcommand("flush", -2, "Forget all scripts."),
             Subcommand("kill", 2, "An error: no script runs for long."),
             Subcommand("load", 3, "Store a script, and return its SHA1."),
         ), touches="the loaded scripts"),
    # The connection and the server
    Spec("ping", -1, _FAST, _NONE, _CONNECTION, "1.0.0", "Ping this replica"),
    Spec("echo", 2, _ANSWERS_FAST, _NONE, _CONNECTION, "1.0.0", "Repeat the given string"),
    Spec("auth", -2, _GREETS, _NONE, _CONNECTION, "1.0.0", "Send the password"),
    Spec("hello", -1, _GREETS, _NONE, _CONNECTION, "6.0.0", "Choose RESP2 or RESP3 (AUTH, SETNAME)"),
    Spec("select", 2, _ANSWERS_FAST, _NONE, _CONNECTION, "1.0.0", "Select the database: 0 is the only one"),
    Spec("readonly", 1, _ANSWERS_FAST, _NONE, _CLUSTER, "3.0.0",
         "Let this replica answer further reads at once, from a state that may be old"),
    Spec("readwrite", 1, _ANSWERS_FAST, _NONE, _CLUSTER, "3.0.0", "Let further reads see all that was written before"),
    Spec("reset", 1, _GREETS, _NONE, _CONNECTION, "6.2.0", "Reset the connection to its first state",
         touches=_WATCHED),
    Spec("quit", -1, _GREETS, _NONE, _CONNECTION, "1.0.0", "Close the connection",
         touches=_WATCHED),
    Spec("client", -2, (), _NONE, _CONNECTION, "2.4.0", "About this connection",
         subcommands=(
             Subcommand("getname", 2, "The name of this connection."),
             Subcommand("id", 2, "The number of this connection."),
             Subcommand("info", 2, "The properties of this connection."),
             Subcommand("no-evict", 3, "ON or OFF, without effect: no connection is evicted."),
             Subcommand("setinfo", 4, "Set LIB-NAME or LIB-VER, the client's library."),
             Subcommand("setname", 3, "Give this connection a name."),
             Subcommand("unblock", -3, "End the waiting of a connection of this replica: its number (TIMEOUT, ERROR)."),
         )),
    Spec("command", -1, _ANSWERS, _NONE, _SERVER, "2.8.13", "The commands of this server",
         subcommands=(
             Subcommand("count", 2, "The number of commands."),
             Subcommand("docs", -2, "Summaries of these commands, or of all."),
             Subcommand("getkeys", -4, "The keys of a command with its arguments."),
             Subcommand("info", -2, "Arity, flags and keys of these commands, or of all."),
             Subcommand("list", 2, "The names of all commands."),
         )),
    Spec("config", -2, (), _NONE, _SERVER, "2.0.0", "Settings that Redis clients read",
         subcommands=(
             Subcommand("get", -3, "Settings in the terms of Redis. For all limits see `epaxos config explain`."),
             Subcommand("resetstat", 2, "Reset the counters."),
             Subcommand("set", -4, "OK for notify-keyspace-events, which are always published. An error otherwise."),
         )),
    Spec("info", -1, _ANSWERS, _NONE, _SERVER, "1.0.0", "Figures of this replica, for people and dashboards"),
    Spec("time", 1, _ANSWERS_FAST, _NONE, _SERVER, "2.6.0", "The clock of this replica"),
    Spec("wait", 3, _WAITS, _NONE, _GENERIC, "3.0.0", "Count the other replicas that hold every answered write"),
    Spec("latency", -2, (), _NONE, _SERVER, "2.8.13", "The replies of Redis with its latency monitor off",
         subcommands=(
             Subcommand("history", 3, "An empty list. See INFO and the metrics instead."),
             Subcommand("latest", 2, "An empty list, likewise."),
             Subcommand("reset", -2, "The number of removed events: 0."),
         )),
    Spec("epaxos", -2, _ANSWERS_FAST, _NONE, _SERVER, "0.1.0",
         "STATUS, METRICS, RESETSTATS, FINISHUPGRADE, SESSION, CALL, STALE",
         subcommands=(
             Subcommand("call", -6, "Apply a command exactly once: handle, number, floor, command."),
             Subcommand("finishupgrade", 2, "Let the cluster use what is new in this release."),
             Subcommand("metrics", 2, "Counters and latencies of this replica, for Prometheus."),
             Subcommand("resetstats", 2, "Reset the counters."),
             Subcommand("session", -3, "OPEN [FIFO] returns the handle of a new session. CLOSE ends it."),
             Subcommand("stale", -3, "Read here at once. Returns the age of the state in ms, and the reply."),
             Subcommand("status", 2, "Counters and watermarks of this replica, as JSON."),
         ), touches="nothing; `CALL` what its command touches, `SESSION OPEN` its session, `SESSION CLOSE` everything"),
)
# fmt: on

TABLE: Final = {spec.name.encode(): spec for spec in _SPECS}
"""name in lower case -> command. The frequent ones come first, since the compiled parser searches in this order."""
