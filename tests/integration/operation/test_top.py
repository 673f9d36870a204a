"""What `epaxos top` and `epaxos health` make of replicas, in virtual time."""

import io
from dataclasses import replace

import pytest
import trio
from rich.console import Console
from trio.testing import MockClock

from epaxos.cli.top import View, optimum_us
from epaxos.node.config import LeaderConfig
from epaxos.node.observe.health import Health, Status
from epaxos.node.observe.recent import RECENT_S
from epaxos.protocols.registry import PROTOCOLS
from epaxos.testing.virtual.cluster import open_cluster
from tests.conftest import MakeConfig
from tests.support.cluster import History, running, set_world


def shown(found: list[Status], width: int) -> str:
    view, out = View("test"), io.StringIO()
    view.update(found)
    Console(file=out, width=width, force_terminal=False).print(view)
    return out.getvalue()


@pytest.mark.trio
async def test_only_the_last_seconds_count(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    async with running(make_config(3)) as cluster:
        replica = cluster.replicas["CA"]
        for rtt_us in (100_000, 200_000):
            cluster.network.delay(us=rtt_us // 2)
            with trio.move_on_after(RECENT_S + 2):
                while True:
                    await replica.propose(b"a", writes=[b"k"])
            expected = {"per_s": 1e6 / rtt_us, "p50_us": rtt_us, "p99_us": rtt_us, "fast_share": 1}
            assert replica.status()["recent"] == pytest.approx(expected, rel=0.1)
            assert optimum_us(replica.status()) == pytest.approx(rtt_us, rel=0.1)
        await trio.sleep(1)
        replica.reset_stats()
        await trio.sleep(2)
        assert replica.status()["recent"] == {"per_s": 0, "p50_us": None, "p99_us": None, "fast_share": None}


@pytest.mark.trio
@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_verdicts_and_widths(autojump_clock: MockClock, make_config: MakeConfig, protocol: str) -> None:
    config = replace(make_config(3), protocol=protocol, leader=LeaderConfig(preferred="CA"))
    async with open_cluster(config, History) as cluster:
        set_world(cluster)
        await cluster.start()
        await trio.sleep(5)
        ca, va, ir = (cluster.replicas[name].status() for name in ("CA", "VA", "IR"))
    dead = {"name": "IR", "error": "no\nanswer [/] \x1b[2J"}
    full = {**ir, "memory": {**ir["memory"], "shortage": 2}}
    assert Health.of([ca, va, ir]).summary == "healthy: 3 of 3 ready, 1 voter may fail"
    assert Health.of([ca, va, dead]).summary == "degraded: 2 of 3 ready, no voter may fail"
    assert Health.of([ca, va, full]).faults == {"IR": "it takes no writes: its memory is full"}
    assert "down: 0 of 1 ready" in shown([dead], 80)
    for lane in (0, 1, None):  # the protocol of a package says no more than this
        least = {**ca, "detail": {"known": 0, "executed": 0, "leader": lane}}
        assert ("leader" in shown([least], 120)) == (lane == 0)
    for width in (30, 50, 120):
        text = shown([dead, ca, va], width)
        assert "p50" in text and "…" not in text and "\x1b" not in text
        assert ("memory" in text) == (width == 120)


def test_the_optimum_is_the_round_trip_to_the_nearest_majority() -> None:
    peers = {rtt_us: {"up": True, "rtt_us": rtt_us} for rtt_us in (72, 151, 59, 113)}
    for expected, lost in ((72, 59), (113, 113), (151, 72), (None, 151)):
        assert optimum_us({"peers": peers}) == expected
        peers[lost]["up"] = False
