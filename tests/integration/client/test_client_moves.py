"""The order and the waits of a native client, above all when it changes its replica. Times are virtual."""

import itertools
from collections import Counter

import pytest
import trio
from trio.testing import MockClock

from epaxos.client import Client
from epaxos.client.link import NOTHING, Link
from epaxos.errors import Rejected
from tests.support.cluster import come_near
from tests.support.silence import World, world

__all__ = ["world"]  # the fixture
pytestmark = pytest.mark.trio


def replica_of(kv: Client) -> str | None:
    return kv._route._link and kv._route._link.name


async def move_away(world: World, kv: Client) -> None:
    """Make the client use a far replica. It returns to CA within seconds."""
    for wire in (*world.wires["VA"], *world.wires["IR"]):
        wire.delay_us = 50_000
    await kv.set("k", "v")
    world.mute("CA")
    await kv.set("k", "v")
    world.heal("CA")
    assert replica_of(kv) != "CA"


@pytest.mark.parametrize("cause", ["return", "refusal", "crash"])
async def test_client_keeps_the_order_of_a_key_across_a_move(
    autojump_clock: MockClock, world: World, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    copies, ask, numbers = Counter[bytes](), Link.ask, itertools.count()

    async def counted(link: Link, data: bytes, **options: object) -> object:
        outcome = await ask(link, data, **options)
        copies[data.split()[-1]] += outcome is not NOTHING
        return Rejected("no_room") if b"refused" in data and link.name == first else outcome

    async def push(count: int, every_s: float = 0.02) -> None:
        for number in itertools.islice(numbers, count):
            tasks.start_soon(kv.execute, "RPUSH", "list", number)
            for _ in range(3):  # the tasks of one round of trio's scheduler have no order
                await trio.sleep(every_s / 3)

    monkeypatch.setattr(Link, "ask", counted)
    async with world.client() as kv:
        await (move_away(world, kv) if cause == "return" else kv.set("k", "v"))
        first = replica_of(kv)
        async with trio.open_nursery() as tasks:
            if cause == "refusal":
                world.wires["CA"][0].delay_us = 200_000
                tasks.start_soon(kv.get, "refused")
            elif cause == "crash":  # tasks queue up for the connection, and further tasks come while they pass
                await world.kill("CA")
                await push(100, every_s=0)
            while replica_of(kv) in (first, None):
                await push(1)
            await push(10)
        items = await kv.execute("LRANGE", "list", 0, -1)
    once = [int(each) for each in items if copies[each] == 1]
    assert len(items) == next(numbers) and len(once) > 10 and once == sorted(once)


@pytest.mark.parametrize("behind", ["nothing", "cancelled", "awaited"])
async def test_client_that_has_moved_waits_for_writes_and_for_no_blocking_command(
    autojump_clock: MockClock, world: World, behind: str
) -> None:
    async with world.client() as kv:
        await move_away(world, kv)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(kv.execute, "XREAD", "BLOCK", 8_000, "STREAMS", "s", "$")
            await trio.sleep(0.01)
            if behind == "awaited":
                tasks.start_soon(kv.set, "k", "first")
            elif behind == "cancelled":
                with trio.move_on_after(0.01):
                    await kv.set("other", "first")
            await trio.sleep(4)
            assert replica_of(kv) == "CA"
            with trio.fail_after(6 if behind == "awaited" else 1):
                await kv.set("k", "second")
        assert await kv.get("k") == b"second"


async def test_client_that_has_moved_goes_on_when_its_earlier_connection_breaks(
    autojump_clock: MockClock, world: World
) -> None:
    async with world.client() as kv:
        await move_away(world, kv)
        far, count = replica_of(kv), 0
        with trio.fail_after(10):
            async with trio.open_nursery() as tasks:
                while replica_of(kv) == far:
                    tasks.start_soon(kv.incr, "n")
                    count += 1
                    await trio.sleep(0.02)
                world.wires[far][1].reset()
        assert await kv.get("n") == b"%d" % count


async def test_client_without_a_session_takes_an_unsent_write_along_and_leaves_no_copy(
    autojump_clock: MockClock, world: World
) -> None:
    world.mute("CA")
    async with world.client(retry_ms=0) as kv:
        await kv.ping()
        world.heal("CA")
        async with trio.open_nursery() as tasks:
            tasks.start_soon(kv.execute, "BLPOP", "jobs", 4)
            await trio.sleep(0.01)
            assert await kv.incr("n") == 1
            assert replica_of(kv) == "CA"
        await trio.sleep(1)
        assert await kv.get("n") == b"1"


@pytest.mark.parametrize(
    ("retry_ms", "command", "within_s"), [(30_000, "INCRBY", 2.5), (0, "INCRBY", 10), (30_000, "EVALSHA", 10)]
)
async def test_client_leaves_a_slow_disk_unless_that_loses_an_outcome(
    autojump_clock: MockClock, world: World, retry_ms: int, command: str, within_s: float
) -> None:
    async def write(key: str) -> None:
        with trio.fail_after(within_s):
            assert await kv.execute(command, *((sha, 1, key) if command == "EVALSHA" else (key, 1))) == 1

    await come_near(world.cluster)
    async with world.client(retry_ms=retry_ms) as kv, trio.open_nursery() as tasks:
        sha = await kv.execute("SCRIPT", "LOAD", "return redis.call('incr', KEYS[1])")
        await write("first")
        world.cluster.disks["CA"].sync_us = 1_000_000
        for number in range(50):
            tasks.start_soon(write, f"k{number}")
            await trio.sleep(0.1)
            if within_s < 10 and number >= 25:
                assert replica_of(kv) != "CA"


async def test_client_of_a_distant_replica_has_its_reply_while_that_disk_hangs(
    autojump_clock: MockClock, world: World
) -> None:
    async with world.client(retry_ms=0) as kv:
        await kv.incr("n")
        world.cluster.disks["CA"].stick()
        assert [await kv.incr("n") for _ in range(5)] == [2, 3, 4, 5, 6]
        assert replica_of(kv) == "CA"
        world.cluster.disks["CA"].release()


@pytest.mark.parametrize("moves", [False, True])
async def test_client_keeps_the_order_while_writes_wait_for_their_session(
    autojump_clock: MockClock, world: World, monkeypatch: pytest.MonkeyPatch, moves: bool
) -> None:
    """Without a move, the session is not open yet."""

    async def expect(command: str, count: int) -> None:
        assert int(await kv.execute(command, "n")) == count

    monkeypatch.setattr("epaxos.client.WINDOW", 4)
    async with world.client() as kv:
        if moves:
            await move_away(world, kv)
        with trio.fail_after(60):
            async with trio.open_nursery() as tasks:
                for count, command in itertools.product(range(1, 50), ("INCR", "GET")):
                    tasks.start_soon(expect, command, count)
                    await trio.sleep(0.001)
        assert replica_of(kv) == "CA"


async def test_client_retries_writes_that_fill_the_window_of_their_session(
    autojump_clock: MockClock, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("epaxos.client.WINDOW", 4)
    async with world.client() as kv:
        await kv.set("n", 0)
        world.freeze("CA")
        with trio.fail_after(20):
            async with trio.open_nursery() as tasks:
                for command in ("INCR", "GET") * 10:
                    tasks.start_soon(kv.execute, command, "n")
        assert await kv.get("n") == b"10"


async def lose_quorum(world: World) -> None:
    world.cut_off("CA")
    world.cut_off("VA")
    await trio.sleep(5)


async def test_reads_behind_writes_without_a_session_reach_a_replica(autojump_clock: MockClock, world: World) -> None:
    async def refused(command: str) -> None:
        with pytest.raises(Rejected, match="no_quorum"):
            await kv.execute(command, "k")

    async with world.client() as kv, trio.open_nursery() as tasks:
        await kv.get("k")
        await lose_quorum(world)
        for command in "INCR", "INCR", "GET":
            tasks.start_soon(refused, command)
            await trio.sleep(0.1)
        with trio.fail_after(21):
            await kv.execute("EPAXOS", "STALE", "GET", "k")


@pytest.mark.parametrize("size", [1, 2_000])
async def test_client_that_has_moved_does_not_wait_for_a_trickle_of_refusals(
    autojump_clock: MockClock, world: World, size: int
) -> None:
    async with world.client() as kv:
        await kv.set("k", "")
        await lose_quorum(world)
        async with trio.open_nursery() as tasks:
            for _ in range(105):  # CA begins to refuse these after 10 s
                tasks.start_soon(kv.execute, "APPEND", "k", bytes(size))
                await trio.sleep(0.1)
            world.cluster.network.heal()
            world.cut_off("CA")
            with trio.fail_after(4):
                await kv.set("lock", "renewed")
        assert await kv.execute("STRLEN", "k") == 105 * size
