"""Whole replicas switch to the protocol of a package and back, unless one of them lacks it."""

import pytest

import epaxos
from epaxos.node.membership.role import Membership
from tests.support.cluster import caught_up, running, small, until, write
from tests.support.filler import head_of
from tests.support.packages import mencius, offering

pytestmark = pytest.mark.trio


@pytest.fixture(autouse=True)
def _installed(tmp_path):
    with offering(tmp_path, mencius(), mencius="epaxos_mencius:SPEC"):
        yield


async def test_mencius_serves_without_a_replica_and_compacts_its_log(autojump_clock, cluster_text):
    async with running(small(cluster_text(3))) as cluster:
        await write(cluster, "CA", 0, 5)
        await cluster.replicas["CA"].switch_protocol("mencius")
        await cluster.stop("IR")
        await write(cluster, "VA", 5, 80)
        await cluster.start("IR")
        await until(lambda: isinstance(cluster.failures.get("IR"), epaxos.StateFetched))
        await cluster.start("IR")
        await until(lambda: cluster.replicas["IR"].status()["ready"])
        await write(cluster, "IR", 85, 5)
        await cluster.replicas["VA"].switch_protocol("epaxos")
        await write(cluster, "CA", 90, 5)
        await caught_up(cluster)
        for replica in cluster.replicas.values():
            assert [int(head_of(each)) for each in replica.machine.commands] == list(range(95))


def ir_lacks_the_package(monkeypatch):
    report = Membership.report

    def lacking(self):
        return report(self)._replace(protocols=()) if self.roster.me.name == "IR" else report(self)

    monkeypatch.setattr(Membership, "report", lacking)


async def test_no_switch_while_a_replica_lacks_the_package(autojump_clock, cluster_text, monkeypatch):
    ir_lacks_the_package(monkeypatch)
    async with running(small(cluster_text(3))) as cluster:
        with pytest.raises(epaxos.Rejected, match="IR lacks the protocol mencius: install it there"):
            await cluster.replicas["CA"].switch_protocol("mencius")
        assert cluster.replicas["CA"].members()["epoch"] == 0


async def test_a_voter_that_stopped_for_the_package_holds_up_no_other_change(autojump_clock, cluster_text, monkeypatch):
    async with running(small(cluster_text(3))) as cluster:
        await cluster.replicas["CA"].switch_protocol("mencius")
        await cluster.stop("IR")
        ir_lacks_the_package(monkeypatch)
        await cluster.start("IR")
        await until(lambda: cluster.replicas["IR"].status()["ready"])
        await cluster.stop("IR")
        await cluster.replicas["CA"].settle()
        assert cluster.replicas["CA"].members()["epoch"] == 2
