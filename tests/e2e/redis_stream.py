"""Random commands, mostly meaningful, some wrong in every way there is."""

from collections.abc import Callable
from random import Random
from typing import Final

from tests.e2e.redis_entries import Entries

Words = tuple[bytes, ...]

KEYS: Final = (
    *(b"s%d" % i for i in range(5)),
    *(b"n%d" % i for i in range(3)),
    *(b"h%d" % i for i in range(4)),
    *(b"m%d" % i for i in range(4)),
    *(b"l%d" % i for i in range(4)),
    *(b"x%d" % i for i in range(4)),
    *(b"z%d" % i for i in range(4)),
    *(b"", b"\x00\r\n\xff", b"k" * 300, b"{tag}x"),
)
WORDS: Final = (
    *(b"a", b"b", b"c", b"field", b"x y", b"", b"\r\n", b"\x00\x01", bytes(range(256)), b"0", b"1", b"-1", b"007"),
    *(b"42", b"3.14", b"-0", b"1e3", b"9223372036854775807", b"-9223372036854775808", b"hello", b"w" * 70, b"*", b"$5"),
)
NUMBERS: Final = (
    *(b"0", b"1", b"-1", b"2", b"-2", b"3", b"5", b"-5", b"10", b"-100", b"100", b"9223372036854775807"),
    *(b"-9223372036854775808", b"9223372036854775808", b"x", b"", b"1.5", b" 1", b"+1", b"01", b"-0"),
)
FLOATS: Final = (
    *(
        b"1.5",
        b"-1.5",
        b"0.1",
        b"3",
        b"1e3",
        b"-2.5e-3",
        b".5",
        b"5.",
        b"1e",
        b"inf",
        b"-inf",
        b"nan",
        b"x",
        b"",
        b" 1",
    ),
    *(b"1e4000", b"1e4932", b"1e5000", b"1e-5000", b"+7", b"0.30000000000000004", b"123456789.123456789123", b"1e18"),
    *(b"-0", b"-0.0", b"1_000", b"0x", b"99999999999999999999", b"1.0000000000000000001", b"infinity", b"1e-18"),
    *(b"0x1p-3", b"-0xA.8"),
)
PATTERNS: Final = (
    *(
        b"*",
        b"s*",
        b"?1",
        b"[hm]*",
        b"[^s]?",
        b"[a-m]*",
        b"\\s1",
        b"*1",
        b"h[0-2",
        b"",
        b"**",
        b"*k*k*",
        b"[z-a]?",
        b"[]a]",
    ),
    *(b"s[\\0-9]", b"[^]", b"\\", b"a*b*c*", b"[\xff-k]*"),
)

_TEXTS: Final = (b"t0", b"t1")
"""Sorted sets whose scores are all equal. No other command than `_text` changes them."""
_TEXT_BOUNDS: Final = (
    b"-",
    b"+",
    b"[",
    b"(",
    b"[a",
    b"(a",
    b"[b",
    b"(c",
    b"[x y",
    b"(zz",
    b"a",
    b"",
    b"++",
    b"[1",
    b"(42",
)
_RANGE_OPTIONS: Final = (
    *((b"rev",), (b"REV",), (b"byscore",), (b"bylex",), (b"withscores",), (b"WithScores",), (b"limit", b"0", b"2")),
    *((b"limit", b"1", b"-1"), (b"limit", b"-1", b"5"), (b"limit", b"0"), (b"limit", b"x", b"1"), (b"foo",)),
)

_PAST: Final = (
    *(b"0", b"-1", b"-100", b"9223372036854775807", b"-9223372036854775808", b"x", b"", b"1.5"),
    *(b"-9223372036854775", b"9223372036854775808", b"+1"),
)
"""Numbers that are wrong, or that no clock is behind."""
_FAR_S: Final = 4_000_000_000
"""A time that is far away, in seconds since 1970."""
CHANNELS: Final = (b"heard", b"\x00\r\n\xff")
_SCRIPTS: Final = (
    b"return redis.call(unpack(ARGV))",
    b"return redis.pcall(unpack(ARGV))",
    b"local found = redis.pcall(unpack(ARGV)) return {type(found), found, redis.call('exists', KEYS[1])}",
    b"redis.call('incr', KEYS[6]) return redis.call(unpack(ARGV))",
)
_UNORDERED: Final = frozenset(
    (
        *(b"hgetall", b"hkeys", b"hvals", b"hscan", b"smembers", b"spop", b"sscan", b"srandmember"),
        *(b"zrandmember", b"zscan"),
    )
)
"""Commands whose replies Redis gives in an order of its own, so that nothing can be said about them in a script."""
_INFIX: Final = (b"nx", b"xx", b"GET", b"XX", b"foo", b"nx")


class Stream:
    """Commands from a seed."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self._entries = Entries(seed, self.rng, lambda: self.key(b"x"), self.word)
        self._makers: list[Callable[[], Words]] = [
            maker for maker, share in self._shares().items() for _ in range(share)
        ]

    def next(self) -> Words:
        """One more command."""
        words = self.rng.choice(self._makers)()
        fate = self.rng.random()
        if fate < 0.01:
            words = words[:-1] if len(words) > 1 else words
        elif fate < 0.02 and not words[0].startswith(b"b"):  # the last word of those says how long they wait
            words = (*words, self.word())
        elif fate < 0.025:
            words = (b"NOSUCH" + words[0], *words[1:])
        name = words[0]
        return (name.upper() if self.rng.random() < 0.5 else name, *words[1:])

    # -- words

    def key(self, kind: bytes = b"") -> bytes:
        """A key, most often one of its kind."""
        return self.rng.choice([key for key in KEYS if key.startswith(kind)] if self.rng.random() < 0.93 else KEYS)

    def word(self) -> bytes:
        """Any word."""
        return self.rng.choice(WORDS) if self.rng.random() < 0.7 else b"%d" % self.rng.randrange(-50, 200)

    def number(self) -> bytes:
        """A small integer, or now and then something else."""
        return b"%d" % self.rng.randrange(-6, 12) if self.rng.random() < 0.8 else self.rng.choice(NUMBERS)

    def _some(self, make: Callable[[], bytes], most: int = 4) -> Words:
        return tuple(make() for _ in range(self.rng.randint(1, most)))

    def _pairs(self, make: Callable[[], bytes]) -> Words:
        pairs = tuple(word for _ in range(self.rng.randint(1, 3)) for word in (make(), self.word()))
        return pairs if self.rng.random() < 0.95 else pairs[:-1]

    # -- commands

    def _shares(self) -> dict[Callable[[], Words], int]:
        return {
            self._string: 14,
            self._counter: 7,
            self._several: 6,
            self._range: 4,
            self._generic: 8,
            self._end: 8,
            self._hash: 14,
            self._set: 10,
            self._list: 14,
            self._moved: 8,
            self._waiting: 3,
            self._entries.next: 18,
            self._sorted: 14,
            self._sorted_range: 10,
            self._text: 4,
            self._combination: 8,
            self._script: 8,
            self._publish: 2,
            self._whole: 1,
            self._local: 3,
        }

    def _string(self) -> Words:
        key, name = self.key(b"s"), self.rng.choice((b"set", b"set", b"get", b"setopt", b"getset", b"getdel", b"setnx"))
        if name == b"setopt":
            return (b"set", key, self.word(), *self._some(lambda: self.rng.choice(_INFIX), 3))
        return (name, key, self.word()) if name in (b"set", b"getset", b"setnx") else (name, key)

    def _counter(self) -> Words:
        key = self.key(b"n")
        name = self.rng.choice((b"incr", b"decr", b"incrby", b"decrby", b"incrbyfloat", b"get", b"set"))
        if name in (b"incr", b"decr", b"get"):
            return (name, key)
        amount = self.rng.choice(FLOATS) if name == b"incrbyfloat" else self.number()
        return (name, key, amount)

    def _several(self) -> Words:
        name = self.rng.choice((b"mget", b"mset", b"msetnx"))
        return (name, *(self._some(self.key) if name == b"mget" else self._pairs(lambda: self.key(b"s"))))

    def _range(self) -> Words:
        key = self.key(b"s")
        name = self.rng.choice((b"append", b"strlen", b"setrange", b"getrange", b"substr"))
        if name == b"append":
            return (name, key, self.word())
        if name == b"strlen":
            return (name, key)
        if name == b"setrange":
            # Between 32 and 512 MiB, our bound undoes a script or a transaction. Beyond, the error is that of Redis.
            offset = self.number() if self.rng.random() < 0.9 else self.rng.choice((b"536870912", b"536870911"))
            return (name, key, offset, self.word() + b"zz" if offset.startswith(b"536") else self.word())
        return (name, key, self.number(), self.number())

    def _generic(self) -> Words:
        name = self.rng.choice((b"del", b"del", b"unlink", b"exists", b"touch", b"type", b"rename", b"renamenx"))
        if name == b"type":
            return (name, self.key())
        return (name, self.key(), self.key()) if name.startswith(b"rename") else (name, *self._some(self.key))

    def _end(self) -> Words:
        """A command on the end of a key."""
        key, unit = self.key(), self.rng.choice((b"ex", b"px", b"exat", b"pxat"))
        number, how = self._when(unit), self.rng.random()
        if how < 0.2:
            return (self.rng.choice((b"expiretime", b"pexpiretime", b"persist")), key)
        if how < 0.4:
            options = self._some(lambda: self.rng.choice((b"nx", b"XX", b"get", b"keepttl")), 2)
            return (b"set", self.key(b"s"), self.word(), *(options if how < 0.3 else (unit, number)))
        if how < 0.5:
            return (b"getex", self.key(b"s"), unit, number) if how < 0.47 else (b"getex", key, b"persist")
        if how < 0.55:
            name, unit = self.rng.choice(((b"setex", b"ex"), (b"psetex", b"px")))
            return (name, key, self._when(unit), self.word())
        name = {b"ex": b"expire", b"px": b"pexpire", b"exat": b"expireat", b"pxat": b"pexpireat"}[unit]
        if self.rng.random() < 0.6:
            return (name, key, number)
        return (name, key, number, *self._some(lambda: self.rng.choice((b"nx", b"xx", b"GT", b"lt")), 2))

    def _when(self, unit: bytes) -> bytes:
        """An end that is far away or has passed: the two servers have clocks of their own."""
        if unit.endswith(b"at") and self.rng.random() < 0.8:
            return b"%d" % ((_FAR_S + self.rng.randrange(4)) * (1000 if unit == b"pxat" else 1))
        return self.rng.choice(_PAST)

    def _hash(self) -> Words:
        key, field = self.key(b"h"), self.word()
        name = self.rng.choice(
            (
                *(b"hset", b"hset", b"hmset", b"hget", b"hmget", b"hgetall", b"hdel", b"hlen", b"hexists", b"hincrby"),
                *(b"hkeys", b"hvals", b"hsetnx", b"hstrlen", b"hscan", b"hincrbyfloat"),
            )
        )
        if name in (b"hset", b"hmset"):
            return (name, key, *self._pairs(self.word))
        if name in (b"hgetall", b"hlen", b"hkeys", b"hvals"):
            return (name, key)
        if name in (b"hmget", b"hdel"):
            return (name, key, *self._some(self.word))
        if name == b"hincrby":
            return (name, key, field, self.number())
        if name == b"hincrbyfloat":
            return (name, key, field, self.rng.choice(FLOATS))
        if name == b"hsetnx":
            return (name, key, field, self.word())
        return (name, key, *self._scan()) if name == b"hscan" else (name, key, field)

    def _scan(self) -> Words:
        options: Words = ()
        if self.rng.random() < 0.5:
            options += (b"match", self.rng.choice(PATTERNS))
        if self.rng.random() < 0.3:
            options += (b"COUNT", self.rng.choice((b"1000", b"9999", b"0", b"-1", b"x")))
        if self.rng.random() < 0.05:
            options += (self.word(),)
        return (self.rng.choice((b"0", b"0", b"0", b"0", b"x", b"-0", b"")), *options)

    def _set(self) -> Words:
        key = self.key(b"m")
        name = self.rng.choice(
            (b"sadd", b"sadd", b"srem", b"sismember", b"smismember", b"smembers", b"scard", b"spop", b"sscan")
        )
        if name in (b"smembers", b"scard"):
            return (name, key)
        if name == b"spop":
            return (name, key) if self.rng.random() < 0.6 else (name, key, self.number())
        if name == b"sscan":
            return (name, key, *self._scan())
        return (name, key, self.word()) if name == b"sismember" else (name, key, *self._some(self.word))

    def _score(self) -> bytes:
        return b"%d" % self.rng.randrange(-3, 6) if self.rng.random() < 0.8 else self.rng.choice(FLOATS)

    def _sorted(self) -> Words:
        """A command on members of a sorted set."""
        key = self.key(b"z")
        name = self.rng.choice(
            (
                *(
                    b"zadd",
                    b"zadd",
                    b"zadd",
                    b"zincrby",
                    b"zrem",
                    b"zscore",
                    b"zmscore",
                    b"zcard",
                    b"zrank",
                    b"zrevrank",
                ),
                *(b"zscan", b"zpopmin", b"zpopmax", b"zrandmember"),
            )
        )
        if name == b"zadd":
            options = self.rng.choices(
                (b"nx", b"XX", b"gt", b"lt", b"CH", b"incr"), k=self.rng.choice((0, 0, 0, 1, 1, 2, 3))
            )
            pairs = self._some(lambda: self._score(), 1 if b"incr" in options and self.rng.random() < 0.9 else 4)
            return (name, key, *options, *(word for score in pairs for word in (score, self.word())))
        if name == b"zincrby":
            return (name, key, self._score(), self.word())
        if name == b"zcard":
            return (name, key)
        if name == b"zscan":
            return (name, key, *self._scan())
        if name in (b"zpopmin", b"zpopmax"):
            return (name, key) if self.rng.random() < 0.6 else (name, key, self.number())
        if name == b"zrandmember":
            return (name, key, *(self.number(), b"withscores")[: self.rng.randrange(3)])
        return (name, key, *self._some(self.word)) if name in (b"zrem", b"zmscore") else (name, key, self.word())

    def _score_bound(self) -> bytes:
        bound = self.rng.choice((b"-inf", b"+inf", self._score(), self._score()))
        return b"(" + bound if self.rng.random() < 0.3 else bound

    def _sorted_range(self) -> Words:
        """A command on a range of ranks or scores."""
        key, form = self.key(b"z"), self.rng.choice((b"rank", b"rank", b"score"))
        bounds = [self.number() if form == b"rank" else self._score_bound() for _ in range(2)]
        options = tuple(word for _ in range(self.rng.choice((0, 0, 1, 2))) for word in self.rng.choice(_RANGE_OPTIONS))
        if self.rng.random() < 0.4:
            by = () if form == b"rank" else (b"byscore",)
            command = (b"zrange", key) if self.rng.random() < 0.7 else (b"zrangestore", self.key(b"z"), key)
            return (*command, *bounds, *by, *options)
        if form == b"rank":
            name = self.rng.choice((b"zrevrange", b"zrevrange", b"zremrangebyrank"))
        else:
            name = self.rng.choice((b"zcount", b"zrangebyscore", b"zrevrangebyscore", b"zremrangebyscore"))
        return (name, key, *bounds, *(options if name in (b"zrevrange", b"zrangebyscore", b"zrevrangebyscore") else ()))

    def _text(self) -> Words:
        """A command on a range of texts."""
        key, bounds = self.rng.choice(_TEXTS), [self.rng.choice(_TEXT_BOUNDS) for _ in range(2)]
        limit = (b"limit", self.number(), self.number()) if self.rng.random() < 0.3 else ()
        how = self.rng.random()
        if how < 0.4:
            return (b"zadd", key, *(word for member in self._some(self.word) for word in (b"0", member)))
        if how < 0.6:
            return (b"zrange", key, *bounds, *self.rng.choice(((b"bylex",), (b"bylex", b"rev"))), *limit)
        if how < 0.8:
            return (self.rng.choice((b"zrangebylex", b"zrevrangebylex")), key, *bounds, *limit)
        return (self.rng.choice((b"zlexcount", b"zremrangebylex")), key, *bounds)

    def _combination(self) -> Words:
        """A command on several sets or sorted sets."""
        if self.rng.random() < 0.4:
            sets = self._some(lambda: self.key(b"m"), 3)
            name = self.rng.choice((b"sinter", b"sunion", b"sdiff", b"sintercard", b"smove", b"srandmember"))
            if name == b"smove":
                return (name, self.key(b"m"), self.key(b"m"), self.word())
            if name == b"srandmember":
                return (name, sets[0]) if self.rng.random() < 0.5 else (name, sets[0], self.number())
            if name == b"sintercard":
                return (
                    name,
                    self._numkeys(sets),
                    *sets,
                    *((b"limit", self.number()) if self.rng.random() < 0.3 else ()),
                )
            return (name, *sets) if self.rng.random() < 0.6 else (name + b"store", self.key(b"m"), *sets)
        sources = self._some(lambda: self.key(self.rng.choice((b"z", b"z", b"m"))), 3)
        name = self.rng.choice((b"zunion", b"zunion", b"zinter", b"zinter", b"zdiff", b"zintercard"))
        options: Words = ()
        if self.rng.random() < 0.4:
            options += (b"weights", *(self._score() for _ in sources))
        if self.rng.random() < 0.4:
            options += (b"Aggregate", self.rng.choice((b"sum", b"MIN", b"max", b"avg")))
        if self.rng.random() < 0.4:
            options += self.rng.choice(((b"withscores",), (b"limit", self.number())))
        if name == b"zdiff" and self.rng.random() < 0.7:
            options = options[-1:] if options[-1:] == (b"withscores",) else ()
        if name != b"zintercard" and self.rng.random() < 0.4:
            return (name + b"store", self.key(b"z"), self._numkeys(sources), *sources, *options)
        return (name, self._numkeys(sources), *sources, *options)

    def _numkeys(self, keys: Words) -> bytes:
        return b"%d" % len(keys) if self.rng.random() < 0.95 else self.number()

    def _list(self) -> Words:
        key = self.key(b"l")
        name = self.rng.choice(
            (
                *(b"lpush", b"rpush", b"rpush", b"lpushx", b"rpushx", b"lpop", b"rpop", b"llen", b"lrange", b"lindex"),
                *(b"lset", b"ltrim"),
            )
        )
        if b"push" in name:
            return (name, key, *self._some(self.word))
        if b"pop" in name:
            return (name, key) if self.rng.random() < 0.6 else (name, key, self.number())
        if name == b"llen":
            return (name, key)
        if name == b"lindex":
            return (name, key, self.number())
        return (name, key, self.number(), self.word() if name == b"lset" else self.number())

    def _moved(self) -> Words:
        """A command that moves, finds or takes out elements of lists."""
        key, side = self.key(b"l"), self._side()
        name = self.rng.choice((b"lrem", b"lpos", b"linsert", b"lmove", b"rpoplpush", b"lmpop"))
        if name == b"lrem":
            return (name, key, self.number(), self.word())
        if name == b"lpos":
            options = self._some(lambda: self.rng.choice((b"rank", b"COUNT", b"maxlen")), 2)
            return (name, key, self.word(), *(word for option in options[1:] for word in (option, self.number())))
        if name == b"linsert":
            return (name, key, self.rng.choice((b"before", b"AFTER", b"x")), self.word(), self.word())
        if name == b"lmpop":
            keys = self._some(lambda: self.key(b"l"))
            count = b"%d" % len(keys) if self.rng.random() < 0.9 else self.number()
            return (name, count, *keys, side, *((b"count", self.number()) if self.rng.random() < 0.5 else ()))
        return (name, key, self.key(b"l"), *((side, self._side()) if name == b"lmove" else ()))

    def _waiting(self) -> Words:
        """A command that waits for an element, but not for long."""
        name, *words = self._moved()
        while name not in (b"lmove", b"rpoplpush", b"lmpop", b"lrem"):
            name, *words = self._moved()
        timeout = b"0.001" if self.rng.random() < 0.95 else self.rng.choice((b"-1", b"x", b"", b"1e400"))
        if name == b"lrem":
            name = self.rng.choice((b"lpop", b"rpop"))
            words = list(self._some(lambda: self.key(b"l")))
        if name == b"lmpop":
            return (b"blmpop", timeout, *words)
        if self.rng.random() < 0.2:
            return (self.rng.choice((b"bzpopmin", b"bzpopmax")), *self._some(lambda: self.key(b"z")), timeout)
        return (b"b" + name, *words, timeout)

    def _side(self) -> bytes:
        return self.rng.choice((b"left", b"right", b"LEFT", b"Right")) if self.rng.random() < 0.95 else self.word()

    def _script(self) -> Words:
        """A script that runs another command."""
        makers = (self._string, self._counter, self._several, self._range, self._generic, self._end, self._hash)
        makers += (self._set, self._list, self._moved, self._sorted, self._sorted_range, self._text)
        words = self.rng.choice(makers)()
        while words[0] in _UNORDERED:
            words = self.rng.choice(makers)()
        keys = (*KEYS, *_TEXTS)
        return (b"eval", self.rng.choice(_SCRIPTS), b"%d" % len(keys), *keys, *words)

    def _publish(self) -> Words:
        return (b"publish", self.rng.choice((*CHANNELS, b"unheard")), self.word())

    def _whole(self) -> Words:
        name = self.rng.choice((b"dbsize", b"keys", b"keys", b"scan", b"randomkey", b"flushall", b"flushdb"))
        if name == b"keys":
            return (name, self.rng.choice(PATTERNS))
        if name == b"scan":
            return (name, b"0", b"count", b"1000", *self._scan()[1:])
        if name.startswith(b"flush") and self.rng.random() < 0.5:
            return (name, self.rng.choice((b"async", b"SYNC", b"now")))
        return (name,)

    def _local(self) -> Words:
        return self.rng.choice(
            (
                *((b"ping",), (b"ping", self.word()), (b"echo", self.word()), (b"echo", b""), (b"ping", b"")),
                *((b"wait", b"0", b"x"), (b"wait", b"0", b"0"), (b"wait", b"x", b"1"), (b"wait", b"0", b"-1")),
                *((b"client", b"getname"), (b"client", b"setname", b"a b"), (b"client", b"setname", b"me")),
                *((b"client", b"no-evict", b"on"), (b"client", b"no-evict", b"x"), (b"client", b"nosuch")),
                *((b"auth", b"x"), (b"auth", b"default", b"x"), (b"auth", b"other", b"x"), (b"unwatch",)),
                *((b"config", b"get", b"maxmemory-policy"), (b"latency", b"latest"), (b"latency", b"reset")),
                *((b"command", b"getkeys", b"mset", b"a", b"1", b"b", b"2"), (b"command", b"getkeys", b"ping")),
                *((b"command", b"getkeys", b"nosuch", b"a"), (b"command", b"getkeys", b"get")),
            )
        )
