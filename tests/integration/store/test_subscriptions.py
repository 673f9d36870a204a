"""Publish and subscribe under whole replicas in virtual time."""

from collections.abc import AsyncIterator

import hiredis
import pytest
import trio
from trio.testing import MockClock

from epaxos.kv.machine import Kv
from epaxos.kv.server.gateway import Gateway
from epaxos.node.config import Config
from epaxos.runtime.clock import now_us
from epaxos.testing.virtual.cluster import VirtualCluster
from epaxos.testing.virtual.network import VirtualStream, Wire, stream_pair
from epaxos.topology import load
from epaxos.topology.bounds import epaxos_fast_us
from tests.conftest import ClusterText
from tests.support.cluster import quiet, running
from tests.support.fake_replica import request

pytestmark = pytest.mark.trio

RETRY_US = 1_000
"""How long a replica may keep a decision for the next message to a peer (`limits.patience_us`)."""


class Talker:
    """A client beside its replica."""

    def __init__(self, stream: VirtualStream) -> None:
        self.stream = stream
        self._reader = hiredis.Reader()

    async def send(self, *texts: str) -> None:
        """Send these commands together."""
        await self.stream.send_all(b"".join(request(*text.encode().split(b" ")) for text in texts))

    async def hear(self) -> object:
        """Return the next reply or message."""
        while (found := self._reader.gets()) is False:
            data = await self.stream.receive_some()
            assert data, "the connection has ended"
            self._reader.feed(data)
        return found

    async def ask(self, text: str) -> object:
        """Send one command and return its reply."""
        await self.send(text)
        return await self.hear()


class Place:
    """A cluster with a gateway at each replica."""

    def __init__(self, cluster: VirtualCluster[Kv], nursery: trio.Nursery) -> None:
        self.cluster = cluster
        self.nursery = nursery

    def client(self, name: str) -> Talker:
        """Connect to a replica."""
        mine, theirs = stream_pair(Wire(), Wire())
        gateway = Gateway(self.cluster.replicas[name], self.cluster.config.limits)
        self.nursery.start_soon(gateway.serve, theirs)
        return Talker(mine)

    async def subscriber(self, name: str, *channels: str) -> Talker:
        """Connect to a replica and subscribe."""
        found = self.client(name)
        for count, channel in enumerate(channels, 1):
            assert await found.ask(f"subscribe {channel}") == [b"subscribe", channel.encode(), count]
        return found


@pytest.fixture
async def place(
    autojump_clock: MockClock, cluster_text: ClusterText, request: pytest.FixtureRequest, chance: int
) -> AsyncIterator[Place]:
    """Three replicas 20 ms apart, or as many as a test says, with what it says in their file."""
    n, extra, *protocol = getattr(request, "param", (3, ""))
    config = Config.parse("".join(f'protocol = "{each}"\n' for each in protocol) + cluster_text(n, extra=extra))
    async with trio.open_nursery() as nursery, running(config, Kv, seed=chance) as cluster:
        await quiet(cluster)
        yield Place(cluster, nursery)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("place", [(5, "")], indirect=True)
async def test_a_message_takes_one_commit_and_one_way_to_every_site(autojump_clock: MockClock, place: Place) -> None:
    matrix = load("gryff5")
    for site in matrix.sites:
        place.cluster.disks[site].sync_us = 0
        for other in matrix.sites:
            if other != site:
                place.cluster.network.wire(site, other).delay_us = matrix.one_way_us(site, other)
    await trio.sleep(10)
    listeners = {site: await place.subscriber(site, "news") for site in matrix.sites}
    for publisher in matrix.sites:
        await trio.sleep(5)
        began_us = now_us()
        arrived_us: dict[str, int] = {}

        async def listen(site: str, began_us: int = began_us, arrived_us: dict[str, int] = arrived_us) -> None:
            assert await listeners[site].hear() == [b"message", b"news", b"hello"]
            arrived_us[site] = now_us() - began_us

        async with trio.open_nursery() as nursery:
            for site in matrix.sites:
                nursery.start_soon(listen, site)
            assert await place.client(publisher).ask("publish news hello") == 1
        for site in matrix.sites:
            way_us = 0 if site == publisher else matrix.one_way_us(publisher, site)
            assert arrived_us[site] <= epaxos_fast_us(matrix, publisher) + way_us + RETRY_US, (publisher, site)


TOLD = pytest.mark.parametrize(
    "told",
    [
        ("publish news look",),
        ("multi", "set other 1", "publish news look", "exec"),
        ("eval return(redis.call('publish','news','look')) 0",),
    ],
    ids=["alone", "in-multi", "in-a-script"],
)


@TOLD
@pytest.mark.parametrize("place", [(3, "[limits]\nentangled_window = 1\n")], indirect=True)
async def test_what_waits_for_its_turn_is_told_of_when_it_had_it(
    autojump_clock: MockClock, place: Place, told: tuple[str, ...]
) -> None:
    """IR has begun to write the key and cannot be heard. CA has completed one write, and the next waits for room."""
    subscriber, reader = await place.subscriber("VA", "news"), place.client("VA")
    await place.client("IR").send("set k lost")
    await trio.sleep(0.025)
    for name in ("CA", "VA"):
        place.cluster.network.wire("IR", name).stall()
    await place.client("CA").send("set k old")
    await trio.sleep(0.005)
    await place.client("CA").send("set k new", *told)
    assert await subscriber.hear() == [b"message", b"news", b"look"]
    assert await reader.ask("get k") == b"new"


@TOLD
async def test_what_is_decided_is_told_of_when_it_has_executed(
    autojump_clock: MockClock, place: Place, told: tuple[str, ...]
) -> None:
    """IR begins to write the key: CA hears of it at once, VA long after it has heard of what CA wrote. So the write of
    CA depends on that of IR, which depends on whatever VA did meanwhile."""
    subscriber, reader = await place.subscriber("VA", "news"), place.client("VA")
    publisher = place.client("CA")
    for number in range(50):  # commands that depend on each other run in the order of their numbers
        assert await publisher.ask(f"set other {number}") == b"OK"
    network = place.cluster.network
    network.wire("IR", "VA").stall()
    network.wire("CA", "IR").stall()
    await place.client("IR").send("set k lost")
    await trio.sleep(0.025)
    await publisher.send("set k new")
    await trio.sleep(0.002)
    await publisher.send(*told)

    async def heal() -> None:
        await trio.sleep(0.15)
        network.wire("IR", "VA").flow()
        await trio.sleep(0.05)
        network.wire("CA", "IR").flow()

    place.nursery.start_soon(heal)
    assert await subscriber.hear() == [b"message", b"news", b"look"]
    assert await reader.ask("get k") == b"new"


@pytest.mark.parametrize("place", [(3, "", "epaxos"), (3, "", "raft")], indirect=True, ids=["epaxos", "raft"])
async def test_all_subscribers_get_the_messages_of_a_channel_in_one_order(
    autojump_clock: MockClock, place: Place
) -> None:
    names = place.cluster.config.names
    subscribers = [await place.subscriber(name, "news") for name in names]
    publishers = [place.client(name) for name in names]
    for number in range(20):
        for name, publisher in zip(names, publishers, strict=True):
            await publisher.send(f"publish news {name}{number}")
        await trio.sleep(0.003)
    heard = [[await subscriber.hear() for _ in range(20 * len(names))] for subscriber in subscribers]
    assert heard[0] == heard[1] == heard[2]


@pytest.mark.parametrize("place", [(3, "", "epaxos"), (3, "", "raft")], indirect=True, ids=["epaxos", "raft"])
async def test_a_subscriber_gets_nothing_that_was_published_before(autojump_clock: MockClock, place: Place) -> None:
    publisher = place.client("CA")
    place.cluster.network.wire("CA", "IR").stall()
    assert await publisher.ask("publish news before") == 0
    subscriber = place.client("IR")
    await subscriber.send("subscribe news")
    await trio.sleep(0.05)
    place.cluster.network.wire("CA", "IR").flow()
    assert await subscriber.hear() == [b"subscribe", b"news", 1]
    assert await publisher.ask("publish news after") == 0
    assert await subscriber.hear() == [b"message", b"news", b"after"]


async def test_nothing_is_delivered_again_after_a_restart(autojump_clock: MockClock, place: Place) -> None:
    subscriber = await place.subscriber("VA", "news")
    publisher = place.client("CA")
    await publisher.ask("publish news before")
    assert await subscriber.hear() == [b"message", b"news", b"before"]
    await place.cluster.stop("VA")
    await publisher.ask("publish news meanwhile")
    await place.cluster.start("VA")
    subscriber = await place.subscriber("VA", "news")
    await publisher.ask("publish news after")
    assert await subscriber.hear() == [b"message", b"news", b"after"]


async def test_without_a_quorum_a_subscriber_is_told_and_sent_away(autojump_clock: MockClock, place: Place) -> None:
    subscriber = place.client("CA")
    place.cluster.network.cut()
    await subscriber.send("subscribe news")
    assert isinstance(await subscriber.hear(), hiredis.ReplyError)
    assert await subscriber.stream.receive_some() == b""
