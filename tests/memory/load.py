"""The store's load near the memory limit. It knows only the clients' side, so it runs on virtual and real replicas."""

import random
from collections import Counter
from typing import NamedTuple

import hiredis
import trio

from tests.support.fake_replica import request

MIB = 1 << 20
SET_BIT = "return redis.call('SETBIT', KEYS[1], ARGV[1], 1)"
TAKE_ALL = "local all = redis.call('LRANGE', KEYS[1], 0, -1) redis.call('DEL', KEYS[1]) return all"
TAKE_ONE = "return redis.call('LPOP', KEYS[1])"
APPEND_ALL = "for i = 1, #KEYS do redis.call('APPEND', KEYS[i], 'x') end"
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

    async def _fill(self, make=lambda key: ("SETBIT", key, 8 * PAGE_BYTES, 1)):
        while await self._sites.share_in_use() < self._case.share:
            keys = [f"page:{len(self._pages) + at}" for at in range(self._unit_bytes // 16 // PAGE_BYTES)]
            self._pages += keys
            if any(map(_is_error, await self._ask(self._richest, map(make, keys)))):
                break

    async def _fill_with_strings(self):
        """These strings are in the same condition as after a SET or a restart."""
        await self._ask(self._richest, [("SET", "model", bytes(PAGE_BYTES))])
        await self._fill(lambda key: ("COPY", "model", key))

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

    async def missing_keys(self):
        await self._fill()
        verb = self._rng.choice(("MGET", "MGET", "DEL"))
        for first in range(0, self._unit_bytes // 100 if self._case.protocol == "epaxos" else 1, 20_000):
            names = [b"m%d" % at for at in range(first, first + 20_000)]
            await self._ask(self._richest, [(verb, *names[at : at + 1_000]) for at in range(0, len(names), 1_000)])


EVENTS = (
    *("imports", "copies", "bitmaps_in_a_snapshot", "strings_in_a_snapshot", "script_takes_a_list"),
    *("script_changes_all_strings", "pipeline_of_scripts", "known_script_turns_large", "missing_keys"),
)


def _is_error(reply):
    return isinstance(reply, hiredis.ReplyError)
