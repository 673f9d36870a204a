"""The store's load near the memory limit. It knows only the clients' side, so it runs on virtual and real replicas."""

import random
from collections import Counter
from itertools import batched
from typing import NamedTuple

import hiredis
import trio

from tests.support.fake_replica import request

MIB = 1 << 20
SET_BIT = "return redis.call('SETBIT', KEYS[1], ARGV[1], 1)"
TAKE_ALL = "local all = redis.call('LRANGE', KEYS[1], 0, -1) redis.call('DEL', KEYS[1]) return all"
TAKE_ONE = "return redis.call('LPOP', KEYS[1])"
APPEND_ALL = "for i = 1, #KEYS do redis.call('APPEND', KEYS[i], 'x') end"
COPY = "return redis.call('COPY', KEYS[1], KEYS[2])"
ARCHIVE = "for _, order in ipairs(redis.call('LRANGE', KEYS[1], 0, -1)) do redis.call('RPUSH', KEYS[2], order) end"
REPORT = """local rows = {}
for n = 1, tonumber(ARGV[1]) do rows[n] = {} end
redis.call('SMOVE', KEYS[1], KEYS[2], '1')
return redis.call('ZUNIONSTORE', KEYS[3], 1, KEYS[1])"""
RENAME = "return redis.call('RENAME', KEYS[1], KEYS[2])"
CALL = "return redis.call(unpack(ARGV))"
GARBAGE = "local text = 'x' while true do text = text .. text end return redis.call('GET', KEYS[1])"
COLLECTIONS = {
    "zset": (250, lambda numbers: [("ZADD", "model", *(each for each in numbers for _ in range(2)))]),
    "hash": (190, lambda numbers: [("HSET", "model", *(each for each in numbers for _ in range(2)))]),
    "set": (140, lambda numbers: [("SADD", "model", *numbers)]),
    "list": (70, lambda numbers: [("RPUSH", "model", *numbers)]),
    "stream": (130, lambda numbers: [("XADD", "model", "*", "n", each) for each in numbers]),
}
"""type -> the memory of an element, and the commands that add these elements to the key `model`."""
ADDING = {"zset": "ZADD", "hash": "HSET", "set": "SADD", "list": "RPUSH", "stream": "XADD"}
READS = {
    "string": ("GET", "raced"),
    "zset": ("ZRANGE", "raced", 0, -1, "WITHSCORES"),
    "hash": ("HGETALL", "raced"),
    "set": ("SMEMBERS", "raced"),
    "list": ("LRANGE", "raced", 0, -1),
    "stream": ("XRANGE", "raced", "-", "+"),
}
"""type -> the command that reads the whole key `raced`."""
PAGE_BYTES = 500_000


class Broken(Exception):
    """A promise is broken."""


class Case(NamedTuple):
    """What a seed draws."""

    protocol: str
    sizes: tuple[int, ...]
    """The memory of each voter, as a multiple of that of the smallest."""
    share: float
    """How much of the smallest limit is in use before the event."""
    event: str

    @classmethod
    def of(cls, seed):
        rng = random.Random(seed)
        sizes = [1, *(rng.choice((1, 1, 4)) for _ in range(rng.choice((0, 2, 2, 2, 4))))]
        rng.shuffle(sizes)
        event = EVENTS[seed % len(EVENTS)]
        return cls(rng.choice(("epaxos", "epaxos", "epaxos", "raft")), tuple(sizes), rng.uniform(0.75, 0.95), event)


class Load:
    """One event of a `Case`. Sizes follow from `unit_bytes`, the memory of the smallest voter.

    `sites` has `names`, and the async functions `connect(name)`, `checkpoint()` and `share_in_use()`.
    """

    def __init__(self, sites, case, seed, unit_bytes):
        self._sites = sites
        self._case = case
        self._rng = random.Random(seed)
        self._unit_bytes = unit_bytes
        self._richest = sites.names[case.sizes.index(max(case.sizes))]
        self._pages = []
        self.outcomes = Counter()

    async def run(self):
        """Raises Broken."""
        await getattr(self, self._case.event)()
        await self._until_taken(self._richest, "FLUSHALL")
        for name in self._sites.names:
            await self._until_taken(name, "SET", "probe", 1)
            await self._until_taken(name, "EVAL", TAKE_ONE, 1, "jobs")

    async def _ask(self, name, commands, delay_s=0.0):
        """Send a pipeline on a new connection, and return its replies."""
        await trio.sleep(delay_s)
        data = [request(*(each if type(each) is bytes else str(each).encode() for each in one)) for one in commands]
        reader = hiredis.Reader()
        replies = []
        async with await self._sites.connect(name) as stream, trio.open_nursery() as nursery:
            nursery.start_soon(stream.send_all, b"".join(data))
            while len(replies) < len(data):
                if (reply := reader.gets()) is not False:
                    replies.append(reply)
                elif received := await stream.receive_some():
                    reader.feed(received)
                else:
                    raise Broken(f"{name} has closed a connection")
        self.outcomes.update(str(each).split()[0] if _is_error(each) else "done" for each in replies)
        return replies

    async def _until_taken(self, name, *command):
        for _ in range(60):
            (reply,) = await self._ask(name, [command])
            if not _is_error(reply):
                return
            await trio.sleep(1)
        raise Broken(f"for a minute, {name} answers {command[0]} with {reply}")

    async def _together(self, commands, apart_s=0.0):
        """Send each command on a connection of its own, at all sites in turn."""
        names = self._sites.names
        async with trio.open_nursery() as nursery:
            for at, command in enumerate(commands):
                nursery.start_soon(self._ask, names[at % len(names)], [command], at * apart_s)

    async def _fill(self, make=lambda key: ("SETBIT", key, 8 * PAGE_BYTES, 1), spare=0.0):
        while await self._sites.share_in_use() < self._case.share - spare:
            keys = [f"page:{len(self._pages) + at}" for at in range(self._unit_bytes // 16 // PAGE_BYTES)]
            self._pages += keys
            if any(map(_is_error, await self._ask(self._richest, map(make, keys)))):
                break

    async def _fill_with_strings(self):
        """These strings are in the same condition as after a SET or a restart."""
        await self._ask(self._richest, [("SET", "model", bytes(PAGE_BYTES))])
        await self._fill(lambda key: ("COPY", "model", key))

    async def _make_model(self, kind, size_bytes):
        element_bytes, adding = COLLECTIONS[kind]
        numbers = range(size_bytes // element_bytes)
        for part in batched(numbers, 5_000, strict=False):
            await self._ask(self._richest, adding(part))

    async def _at_all_sites(self, pipeline):
        """Send `pipeline(name)` to each site at once."""
        async with trio.open_nursery() as nursery:
            for name in self._sites.names:
                nursery.start_soon(self._ask, name, pipeline(name))

    async def _archive(self, name, at, middle):
        """Run a transaction that archives a list and deletes it, and check that it has all of its effects or none."""
        begun, orders, archive, ended = (f"{kind}:{at}" for kind in ("begun", "orders", "archive", "ended"))
        queued = [("SET", begun, 1), ("EVAL", ARCHIVE, 2, orders, archive), ("DEL", orders), ("SET", ended, 1)]
        queued.insert(self._rng.randrange(len(queued) + 1), middle)
        *_, reply = await self._ask(name, [("MULTI",), *queued, ("EXEC",)])
        found = await self._ask(name, [("EXISTS", key) for key in (begun, orders, archive, ended)])
        none, all_ = [0, 1, 0, 0], [1, 0, 1, 1]
        if str(reply).startswith("UNKNOWN") or any(map(_is_error, found)):
            return
        if found != (none if _is_error(reply) else all_) or (isinstance(reply, list) and any(map(_is_error, reply))):
            raise Broken(f"a transaction is cut: begun, orders, archive and ended are {found} after {str(reply)[:200]}")

    async def _make_long_model(self, kind, size_bytes):
        """As `_make_model`, with long elements, so that a reply is about as large as the value."""
        if kind == "string":
            await self._ask(self._richest, [("SETBIT", "model", 8 * size_bytes, 1)])
            return
        for at in range(size_bytes // 50_000):
            word = b"%50000d" % at
            words = {"zset": (at, word), "hash": (at, word), "stream": ("*", "n", word)}.get(kind, (word,))
            await self._ask(self._richest, [(ADDING[kind], "model", *words)])

    async def _race(self, make_commands):
        """One site makes the key `raced` large, and another sends `make_commands(kind)` before it has seen that."""
        rng = self._rng
        kind = rng.choice(list(READS))
        size_bytes = self._unit_bytes // rng.choice((10, 16, 32))
        await self._make_long_model(kind, size_bytes)
        await self._fill(spare=0.1)
        moves = [("RENAME", "model", "raced"), ("EVAL", RENAME, 2, "model", "raced"), ("COPY", "model", "raced")]
        moves += [("SETBIT", "raced", 8 * size_bytes, 1)] * (kind == "string")
        for number, way in enumerate(rng.sample(("pipeline", "transaction", "script", "session"), 3)):
            mover, taker = rng.sample(self._sites.names * (1 + (len(self._sites.names) == 1)), 2)
            move = rng.choice(moves)
            commands = make_commands(kind)
            pipeline = await self._wrap(way, taker, [move, *commands] if mover == taker else commands, f"mark:{number}")
            async with trio.open_nursery() as nursery:
                if mover != taker:
                    nursery.start_soon(self._ask, mover, [move])
                replies = await self._ask(taker, pipeline, rng.uniform(0.021, 0.039))
            if way == "transaction":
                await self._check_whole(mover, f"mark:{number}", replies[-1])
            await self._until_taken(mover, "DEL", *(f"copy:{at}" for at in range(len(commands))))
            await self._ask(mover, [("RENAMENX", "raced", "model"), ("DEL", "raced")])
            await trio.sleep(0.1)

    async def _wrap(self, way, name, commands, mark):
        """Return the pipeline that sends commands to a site in this way. A transaction also sets the key `mark`."""
        if way == "transaction":
            return [("MULTI",), ("SET", mark, 1), *commands, ("EXEC",)]
        if way == "script":
            return [each if each[0] == "EVAL" else ("EVAL", CALL, 1, "raced", *each) for each in commands]
        if way == "session":
            (handle,) = await self._ask(name, [("EPAXOS", "SESSION", "OPEN")])
            return [("EPAXOS", "CALL", handle, number, 0, *each) for number, each in enumerate(commands, 1)]
        return commands

    async def _check_whole(self, name, mark, reply):
        """Check that a transaction which sets `mark` has all of its effects or none."""
        (found,) = await self._ask(name, [("EXISTS", mark)])
        if str(reply)[:7] == "UNKNOWN" or _is_error(found):
            return
        if found == _is_error(reply) or (isinstance(reply, list) and "memory" in str([*filter(_is_error, reply)])):
            raise Broken(f"a transaction is cut: its first key exists {found} times after {str(reply)[:200]}")

    # -- the events

    async def reads_race(self):
        await self._race(lambda kind: [READS[kind]] * self._rng.choice((4, 12, 24)))

    async def copies_race(self):
        def copies(kind):
            verb = {"set": "SUNIONSTORE", "zset": "ZRANGESTORE"}.get(kind) if self._rng.random() < 0.5 else None
            targets = [f"copy:{at}" for at in range(self._rng.choice((4, 24)))]
            rest = (0, -1) if kind == "zset" else ()
            return [(verb, each, "raced", *rest) if verb else ("COPY", "raced", each) for each in targets]

        await self._race(copies)

    async def imports(self):
        await self._fill()
        verb, words = self._rng.choice((("SADD", 1), ("HSET", 2), ("HSET", 2), ("ZADD", 2)))
        members = [b"%d" % at for at in range(self._unit_bytes // 8_000) for _ in range(words)]
        await self._together((verb, f"import:{at}", *members) for at in range(24))

    async def copies(self):
        await self._ask(self._richest, [("SETBIT", "large", self._unit_bytes // self._rng.choice((1, 2)), 1)])
        await self._fill()
        await self._together((("COPY", "large", f"copy:{at}") for at in range(10)), self._rng.choice((0, 0.02)))

    async def bitmaps_in_a_snapshot(self):
        await self._fill()
        await self._sites.checkpoint()
        await self._ask(self._richest, [("SETBIT", key, 7, 1) for key in self._pages])

    async def strings_in_a_snapshot(self):
        await self._fill_with_strings()
        await self._sites.checkpoint()
        await self._ask(self._richest, [("APPEND", key, "x") for key in self._pages])

    async def script_takes_a_list(self):
        for _ in range(self._unit_bytes // 4 // 800_000):
            await self._ask(self._richest, [("RPUSH", "jobs", *[bytes(4_000)] * 200)])
        await self._fill()
        await self._ask(self._richest, [("EVAL", TAKE_ALL, 1, "jobs")])

    async def script_changes_all_strings(self):
        await self._fill_with_strings()
        await self._ask(self._richest, [("EVAL", APPEND_ALL, len(self._pages), *self._pages)])

    async def pipeline_of_scripts(self):
        await self._fill()
        await self._ask(self._richest, self._large_calls(50))

    async def known_script_turns_large(self):
        await self._fill()
        await self._together(("EVAL", SET_BIT, 1, f"small:{at}", 1) for at in range(5))
        await self._together(self._large_calls(90), self._rng.choice((0.0005, 0.002)))

    def _large_calls(self, count):
        bits = 8 * self._unit_bytes // self._rng.choice((16, 32, 128))
        return [("EVAL", SET_BIT, 1, f"seen:{at}", bits) for at in range(count)]

    async def transactions(self):
        await self._make_model(self._rng.choice(list(COLLECTIONS)), self._unit_bytes // 128)
        for at in range(6):
            order_bytes = min(self._unit_bytes // self._rng.choice((16, 64, 1024)) // 100, PAGE_BYTES)
            await self._ask(self._richest, [("RPUSH", f"orders:{at}", bytes(order_bytes))] * 100)
        await self._ask(self._richest, [("SETBIT", "large", 8 * PAGE_BYTES, 1)])
        await self._fill(spare=0.3)
        names = self._sites.names
        async with trio.open_nursery() as nursery:
            for at in range(6):
                copy = f"copy:{at}"
                middles = ("EVAL", COPY, 2, "model", copy), ("COPY", "model", copy), ("EVAL", GARBAGE, 1, copy)
                middle = self._rng.choice((*middles, ("MGET", *["large"] * 300), ("PING",)))
                nursery.start_soon(self._archive, names[at % len(names)], at, middle)

    async def scripts_copy_collections(self):
        await self._make_model(self._rng.choice(list(COLLECTIONS)), self._unit_bytes // self._rng.choice((20, 40, 80)))
        await self._fill(spare=0.3)
        await self._at_all_sites(lambda name: [("EVAL", COPY, 2, "model", f"{name}:{at}") for at in range(8)])

    async def script_uses_every_kind_of_memory(self):
        await self._make_model("set", self._unit_bytes // self._rng.choice((8, 16)))
        await self._fill()
        rows = self._unit_bytes // self._rng.choice((4_000, 8_000))
        await self._at_all_sites(lambda name: [("EVAL", REPORT, 3, "model", "banned", f"ranking:{name}", rows)])

    async def missing_keys(self):
        await self._fill()
        verb = self._rng.choice(("MGET", "MGET", "DEL"))
        for first in range(0, self._unit_bytes // 100 if self._case.protocol == "epaxos" else 1, 20_000):
            names = [b"m%d" % at for at in range(first, first + 20_000)]
            await self._ask(self._richest, [(verb, *names[at : at + 1_000]) for at in range(0, len(names), 1_000)])


EVENTS = (
    *("imports", "copies", "bitmaps_in_a_snapshot", "strings_in_a_snapshot", "script_takes_a_list"),
    *("script_changes_all_strings", "pipeline_of_scripts", "known_script_turns_large", "missing_keys"),
    *("transactions", "scripts_copy_collections", "script_uses_every_kind_of_memory", "reads_race", "copies_race"),
)


def _is_error(reply):
    return isinstance(reply, hiredis.ReplyError)
