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
GARBAGE = "local text = 'x' while true do text = text .. text end return redis.call('GET', KEYS[1])"
COLLECTIONS = {
    "zset": (250, lambda numbers: [("ZADD", "model", *(each for each in numbers for _ in range(2)))]),
    "hash": (190, lambda numbers: [("HSET", "model", *(each for each in numbers for _ in range(2)))]),
    "set": (140, lambda numbers: [("SADD", "model", *numbers)]),
    "list": (70, lambda numbers: [("RPUSH", "model", *numbers)]),
    "stream": (130, lambda numbers: [("XADD", "model", "*", "n", each) for each in numbers]),
}
"""type -> the memory of an element, and the commands that add these elements to the key `model`."""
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

    # -- the events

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
    *("transactions", "scripts_copy_collections", "script_uses_every_kind_of_memory"),
)


def _is_error(reply):
    return isinstance(reply, hiredis.ReplyError)
