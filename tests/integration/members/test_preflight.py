"""The preflight check on whole replicas, in virtual time: reports reach it, and its answers reach the operator."""

import json
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, Final

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.engine.batching.memory.pressure import Pressure
from epaxos.engine.preflight import WAIT_S
from epaxos.node.config.limits import LimitsConfig
from epaxos.node.health.memory_limit import MemoryLimit
from epaxos.node.ports import admin
from epaxos.runtime.clock import WALL, now_us
from epaxos.testing.virtual.cluster import BEGAN_US
from tests.conftest import ClusterText, MakeConfig
from tests.support.cluster import SETTLE_S, Cluster, refuse_calls, running, small, until, write
from tests.support.members import join, named, put

pytestmark = pytest.mark.trio

AHEAD_US: Final = ContextVar("ahead", default=0)
"""The error of the wall clock, for the replicas that a task starts."""


@pytest.mark.usefixtures("unsaved_stops")
async def test_a_voter_that_fetches_is_not_part_of_the_next_quorum(
    autojump_clock: MockClock, cluster_text: ClusterText
) -> None:
    async with running(small(cluster_text(3))) as cluster:
        await cluster.stop("IR")
        await write(cluster, "CA", 0, 100)
        await cluster.stop("CA")
        cluster.network.wire("VA", "IR").bytes_per_s = 15_000
        await cluster.start("IR")
        await until(lambda: cluster.events("IR", "fetching"))
        with pytest.raises(
            epaxos.Rejected, match=r"would lose the quorum, because IR (fetches|waits for|is catching up)"
        ):
            await cluster.replicas["VA"].remove_members("CA")
        assert cluster.replicas["VA"].members()["epoch"] == 0


async def test_a_wrong_clock_gets_no_say_and_its_voter_can_be_replaced(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    WALL.set(lambda: BEGAN_US + now_us() + AHEAD_US.get())
    AHEAD_US.set(3_600_000_000)
    await cluster.stop("IR")
    await cluster.start("IR")
    join(cluster, "OR")
    AHEAD_US.set(0)
    join(cluster, "JP")
    with pytest.raises(epaxos.Rejected, match=r"lose the quorum, because the clock of IR is 3[56]\d\d\.\d s off"):
        await cluster.replicas["VA"].remove_members("CA")
    with pytest.raises(epaxos.Rejected, match=r"the clock of OR is 3[56]\d\d\.\d s off"):
        await cluster.replicas["VA"].add_members("OR")
    await cluster.replicas["VA"].replace_member("IR", "JP")
    assert named(cluster, "VA") == "CA VA JP"


async def test_a_voter_with_a_full_disk_is_not_part_of_the_next_quorum(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    cluster.disks["VA"].free_bytes = 1_000_000
    await until(lambda: cluster.events("VA", "disk_full"))
    with pytest.raises(epaxos.Rejected, match="would lose the quorum, because the disk of VA is full"):
        await cluster.replicas["CA"].remove_members("IR")
    await cluster.replicas["CA"].remove_members("VA")


async def test_a_voter_with_a_hung_disk_proposes_nothing(autojump_clock: MockClock, cluster: Cluster) -> None:
    cluster.disks["CA"].stick()
    await put(cluster, "VA")
    await until(lambda: cluster.replicas["CA"].members()["obstacle"])
    with pytest.raises(epaxos.Rejected, match=r"the disk of CA completes no write.*Another voter"):
        await cluster.replicas["CA"].switch_protocol("raft")
    cluster.disks["CA"].release()
    await cluster.replicas["CA"].switch_protocol("raft")


@pytest.mark.parametrize(
    "refused",
    [[("IR", "VA"), ("OR", "IR"), ("VA", "OR")], [("IR", "VA"), ("OR", "IR"), ("OR", "VA")]],
    ids=["a ring", "a chain"],
)
async def test_links_in_one_direction_make_no_next_quorum(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch, refused: list[tuple[str, str]]
) -> None:
    """Only CA has links in both directions, so only the reports of the others show that it is needed."""
    async with running(make_config(4)) as cluster:
        with monkeypatch.context() as firewall:
            refuse_calls(cluster, firewall, *refused)
            await trio.sleep(SETTLE_S)
            with pytest.raises(epaxos.Rejected, match=r"would lose the quorum, because \w+ cannot reach"):
                await cluster.replicas["CA"].remove_members("CA")
        refuse_calls(cluster, monkeypatch, *refused[1:])
        await trio.sleep(SETTLE_S)
        await cluster.replicas["CA"].remove_members("CA", dry_run=True)


async def test_a_learner_without_space_for_the_snapshot_is_refused(
    autojump_clock: MockClock, cluster_text: ClusterText
) -> None:
    async with running(small(cluster_text(3))) as cluster:
        await write(cluster, "CA", 0, 50)
        cluster.add("OR")
        cluster.disks["OR"].free_bytes = 100_000
        cluster.launch("OR", join=True)
        await until(lambda: cluster.events("OR", "fetch_failed"))
        with pytest.raises(epaxos.Rejected, match="no_room: OR has no space for the snapshot of 1 MB"):
            await cluster.replicas["CA"].add_members("OR")


async def test_a_learner_at_its_memory_limit_only_replaces_a_lost_voter_of_a_full_cluster(
    autojump_clock: MockClock, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def look(self: MemoryLimit, engine: object = None) -> bool:
        before, self.pressure = self.pressure, Pressure.FULL if self._setting_bytes else Pressure.NONE
        return before is not self.pressure

    monkeypatch.setattr(MemoryLimit, "look", look)
    cluster.add("OR")
    cluster.files["OR"] = replace(cluster.files["OR"], limits=LimitsConfig(memory_bytes=1 << 25))
    cluster.launch("OR", join=True)
    with pytest.raises(epaxos.Rejected, match="no_memory: OR is at its memory limit"):
        await cluster.replicas["CA"].add_members("OR")
    assert await put(cluster, "CA") == 1
    cluster.replicas["CA"]._driver.memory.set_limit(1 << 25)  # now writes are refused with or without OR
    await trio.sleep(2)
    with pytest.raises(epaxos.Rejected, match="no_memory: OR is at its memory limit"):
        await cluster.replicas["CA"].add_members("OR")
    with pytest.raises(epaxos.Rejected, match="no_memory: OR is at its memory limit"):
        await cluster.replicas["CA"].replace_member("VA", "OR")
    await cluster.stop("VA")
    await cluster.replicas["CA"].replace_member("VA", "OR")


@pytest.mark.parametrize("odd", ["OR", "VA"])
async def test_a_difference_in_settings_blocks_only_promotions(
    autojump_clock: MockClock, make_config: MakeConfig, odd: str
) -> None:
    async with running(replace(make_config(2), password=b"right")) as cluster:
        await cluster.stop("VA")
        cluster.add("OR")
        cluster.files[odd] = replace(cluster.files.get(odd, cluster.config), password=None)
        await cluster.start("VA")
        cluster.launch("OR", join=True)
        with pytest.raises(epaxos.Rejected, match=f"the settings of {odd} and CA differ in password"):
            await cluster.replicas["CA"].add_members("OR")
        await cluster.replicas["CA"].switch_protocol("raft")
        if odd == "VA":
            await cluster.replicas["CA"].replace_member("VA", "OR")


async def test_a_voter_that_dies_during_a_change_of_settings_is_replaced(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    await cluster.stop("VA")
    cluster.files["VA"] = replace(cluster.config, password=b"the next one")
    await cluster.start("VA")
    await cluster.stop("IR")
    join(cluster, "OR")
    await cluster.replicas["CA"].replace_member("IR", "OR")
    assert [name for name, _ in cluster.replicas["CA"].status()["voters"]] == ["CA", "VA", "OR"]


async def test_a_change_outlasts_a_learner_that_is_away_after_each_drain(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    """The voter that leaves takes clients again during the first wait."""

    async def restart_learner() -> None:
        while True:
            await leaving.wait(takes_clients=False)
            await cluster.stop("OR", cancel=True)
            await trio.sleep(1.5 * WAIT_S)
            took_clients.append(leaving.takes_clients)
            cluster.launch("OR", join=True)
            await leaving.wait(takes_clients=True)

    leaving = cluster.replicas["IR"]._driver.membership
    took_clients: list[bool] = []
    join(cluster, "OR")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(restart_learner)
        await cluster.replicas["CA"].replace_member("IR", "OR")
        nursery.cancel_scope.cancel()
    assert took_clients == [True, False]


async def test_a_dry_run_gives_the_answer_and_changes_nothing(autojump_clock: MockClock, cluster: Cluster) -> None:
    ca = cluster.replicas["CA"]
    with pytest.raises(epaxos.Rejected, match=r"no learner OR is connected.*The change would wait"):
        await ca.add_members("OR", dry_run=True)
    join(cluster, "OR")
    await ca.add_members("OR", dry_run=True)
    await ca.replace_member("VA", "OR", dry_run=True)
    await ca.switch_protocol("raft", dry_run=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: ca.remove_members("VA", dry_run=True))
        while nursery.child_tasks:
            assert not ca._driver.membership.report().draining
            await trio.sleep(0.02)
    await cluster.stop("IR")
    with pytest.raises(epaxos.Rejected, match="would lose the quorum, because IR does not answer"):
        await ca.remove_members("VA", dry_run=True)
    assert ca.members()["epoch"] == 0


async def test_a_dry_run_over_the_admin_port(autojump_clock: MockClock, cluster: Cluster) -> None:
    def ask(*words: bytes) -> Any:
        return json.loads(
            admin.answer(cluster.replicas["CA"], [b"EPAXOS", b"CHANGE", b"t", *words], {}, None).split(b"\r\n")[1]
        )

    ask(b"CHECK", b"60", b"remove", b"VA")
    await until(lambda: ask()["state"] == "done")
    assert named(cluster, "CA") == "CA VA IR"


async def miss_a_change(cluster: Cluster) -> None:
    """Cut IR off, and switch the others to Raft."""
    for name in ("CA", "VA"):
        cluster.network.cut("IR", name)
    await cluster.replicas["CA"].switch_protocol("raft")


async def test_settle_at_a_voter_that_lags_ends_with_its_own_stop(autojump_clock: MockClock, cluster: Cluster) -> None:
    ir = cluster.replicas["IR"]
    await miss_a_change(cluster)
    ir._driver.engine.preflight.check = lambda following, asked_us: None  # as if the check came before the change
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ir.settle)
        await trio.sleep(1)
        cluster.network.heal()
    assert ir.members()["epoch"] == 2


async def test_a_voter_that_lags_does_not_vouch_for_the_protocol(autojump_clock: MockClock, cluster: Cluster) -> None:
    await miss_a_change(cluster)
    with pytest.raises(epaxos.Rejected, match="no_quorum"):
        await cluster.replicas["IR"].switch_protocol("epaxos")
