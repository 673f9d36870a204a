"""Scripts that need a second try, and transactions beyond one batch, as the clients of whole replicas see them."""

from itertools import count
from random import Random

import pytest
import trio

from tests.support.redis_link import SITES, linked_store

pytestmark = pytest.mark.trio

PUSH = "if ARGV[2] == 'long' then string.rep('x', 2e7) end redis.call('PUBLISH', KEYS[2], ARGV[1]) "
PUSH += "return redis.call('RPUSH', KEYS[1], ARGV[1])"
"""A long call takes more steps than a first try has."""


async def push_at_random(kv, subscriber, key, rng):
    """Pipeline commands that each push the next number, or read the length, and check each outcome."""
    await subscriber("SUBSCRIBE", key)
    numbers = count(1)
    commands, expected, told = [], [], []

    def script():
        told.append(next(numbers))
        return "EVAL", PUSH, 2, key, key, told[-1], rng.choice(("short", "short", "long"))

    for _ in range(12):
        match rng.randrange(3):
            case 0:
                commands += script(), ("LLEN", key)
                expected += [told[-1]] * 2
            case 1:
                expected.append(next(numbers))
                commands.append(("RPUSH", key, expected[-1]))
            case 2:
                commands += ("WATCH", f"{key}:flag"), ("MULTI",), ("RPUSH", key, next(numbers)), script(), ("EXEC",)
                expected += b"OK", b"OK", b"QUEUED", b"QUEUED", [told[-1] - 1, told[-1]]
    assert await kv.pipeline(*commands) == expected
    assert list(map(int, await kv("LRANGE", key, 0, -1))) == list(range(1, next(numbers)))
    await kv("PUBLISH", key, 0)
    assert [int((await subscriber.reply())[-1]) for _ in range(len(told) + 1)] == [*told, 0]


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_a_postponed_script_keeps_its_place_its_watch_and_its_single_effect(autojump_clock, protocol):
    async with linked_store(protocol) as (_, link), trio.open_nursery() as nursery:
        for seed, site in enumerate((*SITES, "CA")):
            nursery.start_soon(push_at_random, await link(site), await link("IR"), f"list:{seed}", Random(seed))


@pytest.mark.parametrize("kind", [(), ("FIFO",)])
async def test_a_postponed_reading_script_keeps_its_place_among_the_calls_of_a_session(autojump_clock, kind):
    count_keys = "EVAL_RO", "string.rep('x', 2e7) return redis.call('DBSIZE')", 0
    async with linked_store() as (_, link):
        kv = await link("CA")
        call = "EPAXOS", "CALL", await kv("EPAXOS", "SESSION", "OPEN", *kind)
        reading = (*call, 2, 0, *count_keys) if kind else count_keys
        commands = (
            (*call, 1, 0, "INCR", "a"),
            reading,
            (*call, 3 if kind else 2, 0, "INCR", "b"),
            ("EVAL", "return 7", 0),
        )
        assert await kv.pipeline(*commands) == [1, 1, 1, 7]
        assert await (await link("IR"))("MGET", "a", "b") == [b"1", b"1"]


async def test_a_transaction_may_have_eight_batches(autojump_clock):
    async with linked_store() as (_, link), trio.open_nursery() as nursery:
        kv = await link("CA")
        other = await link("CA")
        writes = [("SET", f"part:{at}", bytes(830_000)) for at in range(11)]
        nursery.start_soon(other.pipeline, *[("INCR", "n")] * 100)
        assert await kv.transaction(*writes[:10], ("PUBLISH", "news", "done")) == [*[b"OK"] * 10, 0]
        assert await (await link("IR"))("STRLEN", "part:9") == 830_000
        assert str(await kv.transaction(*writes)).startswith("EXECABORT")
        assert "too_large" in str(await kv("MSET", "a", bytes(600_000), "b", bytes(600_000)))
