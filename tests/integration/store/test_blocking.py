"""Consumers that wait for elements at several sites, under whole replicas in virtual time."""

from collections import Counter
from collections.abc import AsyncIterator

import pytest
import trio
from trio.testing import MockClock

from epaxos.kv import replies
from epaxos.node.config import Config
from tests.conftest import ClusterText
from tests.support.fake_replica import request
from tests.support.gateway import Sites, ask, open_sites

pytestmark = pytest.mark.trio


@pytest.fixture
async def sites(autojump_clock: MockClock, cluster_text: ClusterText, chance: int) -> AsyncIterator[Sites]:
    config = Config.parse(cluster_text(3))
    async with open_sites(config, seed=chance) as sites:
        yield sites


async def test_an_element_wakes_clients_at_all_sites_and_goes_to_one(autojump_clock: MockClock, sites: Sites) -> None:
    got: list[bytes] = []

    async def consume(name: str) -> None:
        got.append(await ask(sites.call(name), "blpop l 10"))

    async with trio.open_nursery() as nursery:
        for name in sites.gateways:
            nursery.start_soon(consume, name)
        await trio.sleep(5)
        assert await ask(sites.call("CA"), "rpush l a") == b":1\r\n"
    assert sorted(got) == [b"*-1\r\n"] * 2 + [b"*2\r\n$1\r\nl\r\n$1\r\na\r\n"]


async def test_nothing_happens_while_clients_wait(autojump_clock: MockClock, sites: Sites) -> None:
    for _ in range(200):
        await sites.call("CA").send_all(request(b"BLPOP", b"l", b"0"))
    await trio.sleep(5)
    before = sites.cluster.replicas["CA"].status()["executed"]
    await trio.sleep(60)
    assert sites.cluster.replicas["CA"].status()["executed"] == before
    assert len(sites.gateways["CA"].blocked_clients) == 200


class Market:
    """Producers and consumers, and what they know."""

    def __init__(self, sites: Sites) -> None:
        self.sites = sites
        self.pushed: list[bytes] = []
        """The elements whose push was answered."""
        self.tried: list[bytes] = []
        self.taken: Counter[bytes] = Counter()
        self.unknown = 0
        """The attempts whose client does not know what came of them."""

    async def produce(self, name: str, count: int) -> None:
        """Push elements to two lists until the connection breaks."""
        stream = self.sites.call(name)
        for number in range(count):
            element = b"%b-%d" % (name.encode(), number)
            self.tried.append(element)
            try:
                reply = await ask(stream, f"rpush q{number % 2} {element.decode()}")
            except trio.BrokenResourceError:
                return
            if reply.startswith(b":"):
                self.pushed.append(element)
            await trio.sleep(0.03)

    async def consume(self, name: str, words: str) -> None:
        """Take elements until there are none for some time, or the connection breaks."""
        stream = self.sites.call(name)
        reply = b""
        while reply != b"*-1\r\n":
            try:
                reply = await ask(stream, words)
            except trio.BrokenResourceError:
                self.unknown += 1
                return
            if reply.startswith(b"-"):
                self.unknown += reply.startswith(b"-UNKNOWN")
            else:
                self.taken.update(replies.strings(reply)[1:])


async def test_every_element_is_delivered_once_or_its_client_does_not_know(
    autojump_clock: MockClock, sites: Sites
) -> None:
    market = Market(sites)
    async with trio.open_nursery() as nursery:
        for name in sites.gateways:
            nursery.start_soon(market.produce, name, 100)
            for words in ("blpop q0 q1 20", "blpop q1 q0 20", "brpop q1 20", "blmpop 20 2 q0 q1 left count 3"):
                nursery.start_soon(market.consume, name, words)
        await trio.sleep(1.5)
        await sites.kill("IR")
    assert set(market.taken.values()) == {1}
    assert set(market.taken) <= set(market.tried)
    lost = set(market.pushed) - set(market.taken)
    assert len(lost) <= 3 * market.unknown
    assert 200 <= len(market.pushed) < 300 and len(market.taken) > 200
    assert await ask(sites.call("CA"), "exists q0 q1") == b":0\r\n"
