"""A replica returns over long links of limited bandwidth while clients write, in virtual time."""

from collections.abc import Iterable
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.node.config import Config
from epaxos.testing.virtual.cluster import VirtualCluster, open_cluster
from tests.conftest import ClusterText
from tests.support.cluster import linked
from tests.support.filler import filler

pytestmark = [pytest.mark.trio, pytest.mark.slow]
each_protocol = pytest.mark.parametrize("protocol", ["epaxos", "raft"])

MB = 1_000_000


class Padded(epaxos.StateMachine):
    """Counts the bytes of its commands, and saves that number with 100 MB of padding."""

    def __init__(self) -> None:
        self.size_bytes = 0

    def apply(self, command: bytes) -> bytes:
        self.size_bytes += len(command)
        return b""

    def save(self) -> Iterable[bytes]:
        return [b"%d" % self.size_bytes, *[filler(MB)] * 100]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.size_bytes = int(next(iter(chunks)))


def configured(text: str, protocol: str, **limits: int) -> Config:
    config = Config.parse(text)
    return replace(config, protocol=protocol, limits=replace(config.limits, **limits))


async def miss(cluster: VirtualCluster[Padded], sizes: list[int], bytes_per_s: int) -> None:
    """Let IR miss commands of these sizes. Then limit the links to it."""
    cluster.network.delay(us=50_000)
    for source in cluster.config.names:
        for target in set(cluster.config.names) - {source}:
            cluster.network.wire(source, target).window_bytes = 4 * MB
    await cluster.start()
    await linked(cluster)
    await trio.sleep(3)
    await cluster.stop("IR")
    for size in sizes:
        await cluster.replicas["CA"].propose(filler(size), writes=[b"k"])
    await trio.sleep(5)
    for source in "CA", "VA":
        cluster.network.wire(source, "IR").bytes_per_s = bytes_per_s


async def come_back(cluster: VirtualCluster[Padded], writes_per_s: int) -> tuple[float, int]:
    """Return the virtual seconds until IR is up to date, and the bytes that it was sent. Each write has 20 kB."""

    def sent_bytes() -> int:
        return sum(cluster.replicas[name].status()["peers"]["IR"]["sent_bytes"] for name in ("CA", "VA"))

    began_s, before_bytes = trio.current_time(), sent_bytes()
    with trio.fail_after(100):
        async with trio.open_nursery() as nursery:
            while cluster.machines["IR"].size_bytes < cluster.machines["CA"].size_bytes - 20_000 * writes_per_s:
                if "IR" not in cluster.replicas:
                    await cluster.start("IR")
                nursery.start_soon(lambda: cluster.replicas["CA"].propose(filler(20_000), writes=[b"k"]))
                await trio.sleep(1 / writes_per_s)
    return trio.current_time() - began_s, sent_bytes() - before_bytes


@each_protocol
async def test_a_snapshot_fetch_uses_the_bandwidth_of_the_link(
    cluster_text: ClusterText, protocol: str, autojump_clock: MockClock
) -> None:
    config = configured(cluster_text(3), protocol, checkpoint_bytes=MB, log_bytes=0, away_bytes=0)
    async with open_cluster(config, Padded) as cluster:
        await miss(cluster, [500_000] * 6, 25 * MB)
        took_s, sent_bytes = await come_back(cluster, 25)
        assert isinstance(cluster.failures.pop("IR"), epaxos.StateFetched)
        assert took_s < 2 * 100 / 25 and sent_bytes < 110 * MB
        assert any("of 100.0 MB from " in each["text"] for each in cluster.events("IR", "fetching"))


@each_protocol
@pytest.mark.parametrize("sizes", [[500_000] * 16, [*[100] * 20, *[100_000] * 20] * 4], ids=["large", "mixed"])
async def test_catch_up_sends_the_log_over_a_slow_link_only_once(
    cluster_text: ClusterText, protocol: str, sizes: list[int], autojump_clock: MockClock
) -> None:
    async with open_cluster(configured(cluster_text(3), protocol), Padded) as cluster:
        await miss(cluster, sizes, MB // 2)
        took_s, sent_bytes = await come_back(cluster, 5)
        assert took_s < 2 * sum(sizes) / (MB // 2) and sent_bytes < 1.25 * cluster.machines["CA"].size_bytes


@pytest.mark.parametrize(("bytes_per_s", "size_bytes"), [(MB // 8, 50_000), (MB // 20, 25_000)])
async def test_catch_up_leaves_a_coordinator_with_a_narrow_link(
    cluster_text: ClusterText, bytes_per_s: int, size_bytes: int, autojump_clock: MockClock
) -> None:
    async with open_cluster(configured(cluster_text(3), "epaxos"), Padded) as cluster:
        await miss(cluster, [size_bytes] * 200, bytes_per_s)
        cluster.network.wire("VA", "IR").bytes_per_s = None
        await cluster.start("IR")
        await trio.sleep(30)
        assert cluster.machines["IR"].size_bytes == 200 * size_bytes


async def test_catch_up_that_changes_its_peer_fills_its_own_narrow_links_with_no_copies(
    cluster_text: ClusterText, autojump_clock: MockClock
) -> None:
    async with open_cluster(configured(cluster_text(3), "epaxos"), Padded) as cluster:
        await miss(cluster, [50_000] * 120, MB // 8)
        took_s, sent_bytes = await come_back(cluster, 1)
        assert took_s < 70 and sent_bytes < 1.25 * cluster.machines["CA"].size_bytes
