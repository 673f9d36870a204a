"""What replicas say of themselves, compared with one another in virtual time."""

from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.cli.status import table
from epaxos.protocols.registry import PROTOCOLS
from epaxos.testing.virtual.cluster import open_cluster
from tests.conftest import MakeConfig
from tests.support.cases import slow_except
from tests.support.cluster import History, caught_up, linked, running, until
from tests.support.members import put

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("protocol", slow_except(PROTOCOLS, "epaxos", "raft"))
async def test_reads_leave_the_replicas_with_equal_counts(
    autojump_clock: MockClock, make_config: MakeConfig, protocol: str
) -> None:
    async with running(replace(make_config(3), protocol=protocol)) as cluster:
        await cluster.replicas["CA"].propose(b"a", writes=[b"k"])
        await cluster.replicas["IR"].read(b"question", reads=[b"k"])
        await caught_up(cluster)
        await trio.sleep(2)
        counts = {name: replica.status()["executed"] for name, replica in cluster.replicas.items()}
    assert len(set(counts.values())) == 1, counts


@pytest.mark.parametrize("protocol", slow_except(PROTOCOLS, "epaxos", "raft"))
async def test_a_replica_knows_whether_it_has_a_quorum(
    autojump_clock: MockClock, make_config: MakeConfig, protocol: str
) -> None:
    async with running(replace(make_config(3), protocol=protocol)) as cluster:
        left = cluster.replicas["CA"]
        assert left.status()["quorum"] is True
        await cluster.stop("IR")
        await trio.sleep(20)
        assert left.status()["quorum"] is True
        await cluster.stop("VA")
        await trio.sleep(20)
        assert left.status()["quorum"] is False
        assert "\nepaxos_quorum 0\n" in left.prometheus()
        with pytest.raises((epaxos.Rejected, epaxos.Unknown)):
            await left.propose(b"b", writes=[b"k"])


async def test_a_hot_key_brings_a_core_that_the_table_shows(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    took_s: dict[str, float] = {}

    async def write(name: str) -> None:
        until_s = trio.current_time() + 3
        while (begun_s := trio.current_time()) < until_s:
            await cluster.replicas[name].propose(b"a", writes=[b"k"])
            took_s[name] = trio.current_time() - begun_s

    async with open_cluster(make_config(3), History) as cluster:
        cluster.network.delay(us=90_000)
        cluster.network.delay("VA", "IR", us=40_000)
        await cluster.start()
        await linked(cluster)
        await trio.sleep(2)
        async with trio.open_nursery() as nursery:
            for name in cluster.config.names:
                nursery.start_soon(write, name)
        shown = table([replica.status() for replica in cluster.replicas.values()], cluster.config.names)
    assert " fixed quorum " in shown and shown.count(" VA,IR ") == 3
    assert took_s == pytest.approx({"CA": 0.18, "VA": 0.08, "IR": 0.08}, abs=0.01), "one virtual round trip to the core"
    assert (
        cluster.events("CA", "epoch_entered")[-1]["text"]
        == "epaxos with the voters CA VA IR and the fixed quorum VA IR"
    )


@pytest.mark.parametrize("protocol", [name for name, spec in PROTOCOLS.items() if spec.has_leader])
async def test_table_and_event_log_after_a_switch_to_a_leader(
    autojump_clock: MockClock, make_config: MakeConfig, protocol: str
) -> None:
    async with running(make_config(3)) as cluster:
        ca, names = cluster.replicas["CA"], cluster.config.names
        await put(cluster, "CA")
        assert "%" in table([ca.status()], names)
        await ca.switch_protocol(protocol)
        await put(cluster, "CA")
        assert "%" not in table([ca.status()], names), "a leader has no fast path"
        leader = names[ca.status()["detail"]["leader"]]
        assert [name for name in names if cluster.events(name, "leader")] == [leader]
        await cluster.stop(*(name for name in names if name != leader))
        await until(lambda: cluster.events(leader, "deposed"))
