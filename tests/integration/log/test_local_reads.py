"""Local reads as programs and operators use them, on whole replicas in virtual time."""

import errno
import json
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.cli import status as status_command
from epaxos.node.membership.change import ChangeRequest
from epaxos.node.membership.lease_change import LeaseChange
from epaxos.node.observe.health import Health
from epaxos.node.ports import admin
from epaxos.node.security.users import needs_admin
from epaxos.runtime import device_clock
from epaxos.runtime.clock import now_us
from tests.conftest import MakeConfig
from tests.support.cluster import ROUND_US, Cluster, linked, running, until
from tests.support.members import put

pytestmark = pytest.mark.trio


def leases(cluster: Cluster, at: str = "CA") -> Any:
    return cluster.replicas[at].status()["local_reads"]


def holders(cluster: Cluster) -> dict[str, str]:
    return {row["prefix"]: " ".join(row["holders"]) for row in leases(cluster)["prefixes"]}


async def is_local(cluster: Cluster, at: str) -> bool:
    began_us = now_us()
    await cluster.replicas[at].read(b"?", reads=[b"k"])
    return now_us() == began_us


async def send(cluster: Cluster, *words: str) -> Any:
    """Carry out a change through the admin command, and return its last state."""
    head = [b"EPAXOS", b"CHANGE", b"%d" % now_us()]
    assert needs_admin([*head, b"START", b"60", *map(str.encode, words)])
    reply = admin.answer(cluster.replicas["CA"], [*head, b"START", b"60", *map(str.encode, words)], {}, None)
    while reply.startswith(b"$") and (job := json.loads(reply.split(b"\r\n")[1]))["state"] in ("waiting", "proposed"):
        await trio.sleep(0.1)
        reply = admin.answer(cluster.replicas["CA"], head, {}, None)
    return job["text"] if reply.startswith(b"$") and job["error"] else reply.decode()


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_only_the_named_holders_read_locally(
    autojump_clock: MockClock, make_config: MakeConfig, protocol: str
) -> None:
    async with running(replace(make_config(3), protocol=protocol)) as cluster:
        await cluster.replicas["CA"].local_reads("k", at="IR", dry_run=True)
        assert leases(cluster) is None
        await cluster.replicas["CA"].local_reads("k", at="IR")
        await trio.sleep(1)
        assert [await is_local(cluster, name) for name in ("CA", "VA", "IR")] == [False, False, True]
        assert "epaxos_local_reads_total 1" in cluster.replicas["IR"].prometheus()
        entered = cluster.events("IR", "epoch_entered")[-1]["text"]
        assert entered.endswith("; local reads of 'k' at IR, with leases of 1000 ms")
        await cluster.replicas["VA"].local_reads([])
        assert not await is_local(cluster, "IR")


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_voters_whose_lane_is_not_their_member_id_read_locally(
    autojump_clock: MockClock, make_config: MakeConfig, protocol: str
) -> None:
    async with running(replace(make_config(4), protocol=protocol)) as cluster:
        await cluster.replicas["IR"].local_reads("k")
        await cluster.replicas["IR"].remove_members("CA")
        await trio.sleep(3)
        assert [await is_local(cluster, name) for name in cluster.config.names[1:]] == [True] * 3


async def test_a_program_declares_its_prefixes_at_every_start(autojump_clock: MockClock, idle: Cluster) -> None:
    async with trio.open_nursery() as nursery:
        for name in ("CA", "VA", "IR"):
            await idle.start(name)
            nursery.start_soon(idle.replicas[name].local_reads, "")
            await trio.sleep(0 if name == "VA" else 8)
    assert (idle.replicas["CA"].status()["epoch"], holders(idle)) == (1, {"": "CA VA IR"})
    await idle.stop()
    await idle.start("VA")
    await idle.replicas["VA"].local_reads([b""])  # no quorum is needed
    with pytest.raises(epaxos.Rejected, match="no quorum"):
        await idle.replicas["VA"].local_reads("other")


@pytest.mark.parametrize(
    ("prefixes", "options", "error", "cause"),
    [
        ("k", {"at": "JP"}, epaxos.ConfigError, "'JP' is no voter"),
        ("k", {"lease_ms": 100}, epaxos.Rejected, r"round trip takes up to 40 ms: choose 16\d ms or more"),
        ("k", {"lease_ms": 0}, epaxos.ConfigError, "50 to 60000 ms"),
        ("k", {"lease_ms": "1000"}, epaxos.ConfigError, "a whole number"),
        ([f"{number}:" for number in range(1000)], {}, epaxos.ConfigError, "1 to 64 prefixes, not 1000"),
        ("k" * 257, {}, epaxos.ConfigError, "at most 256 bytes"),
        (None, {}, TypeError, "str or bytes"),
        ({"k": "IR"}, {}, TypeError, "`at` names the leaseholders"),
    ],
    ids=["holder", "short", "zero", "text", "many", "long", "none", "mapping"],
)
async def test_bad_input_is_refused_with_its_cause(
    autojump_clock: MockClock, cluster: Cluster, prefixes: Any, options: Any, error: type[Exception], cause: str
) -> None:
    with pytest.raises(error, match=cause):
        await cluster.replicas["CA"].local_reads(prefixes, **options)
    assert cluster.replicas["CA"].status()["epoch"] == 0


async def test_a_lease_follows_the_longest_round_trip_of_any_voter(autojump_clock: MockClock, cluster: Cluster) -> None:
    cluster.network.wire("VA", "IR").delay_us = cluster.network.wire("IR", "VA").delay_us = 200_000
    await trio.sleep(10)
    await cluster.replicas["CA"].local_reads("k")
    assert 1_750 <= leases(cluster)["lease_ms"] <= 1_850


async def test_one_late_pong_does_not_lengthen_the_lease(autojump_clock: MockClock, cluster: Cluster) -> None:
    await trio.sleep(1)
    cluster.network.wire("CA", "IR").delay_us = 600_000
    await until(lambda: cluster.replicas["CA"].status()["peers"]["IR"]["rtt_us"] > 600_000)
    await cluster.replicas["CA"].local_reads("k")
    assert leases(cluster)["lease_ms"] == 1_000


async def test_the_change_passes_the_preflight_check(autojump_clock: MockClock, cluster: Cluster) -> None:
    for name in ("VA", "IR"):
        cluster.disks[name].free_bytes = 1_000_000
    await until(lambda: cluster.events("VA", "disk_full") and cluster.events("IR", "disk_full"))
    with pytest.raises(epaxos.Rejected, match="would lose the quorum, because the disk of VA is full"):
        await cluster.replicas["CA"].local_reads("k", timeout_s=6)


async def test_the_admin_command_changes_single_prefixes(autojump_clock: MockClock, cluster: Cluster) -> None:
    await send(cluster, *ChangeRequest(leases=LeaseChange(add=(b"k", b"\xff %41"))).args())
    await send(cluster, "LEASE", "k:eu", "HOLDER", "IR", "LEASE-MS", "500")
    await send(cluster, "UNLEASE", "k")
    assert (holders(cluster), leases(cluster)["lease_ms"]) == ({"k:eu": "IR", "\\xff %41": "CA VA IR"}, 500)
    assert "did you mean 'k:eu'" in await send(cluster, "UNLEASE", "k:e")
    assert "go with a prefix" in await send(cluster, "HOLDER", "IR")
    assert "apart from the members" in await send(cluster, "LEASE", "k", "REMOVE", "IR")


@pytest.mark.parametrize(("cancel", "cause"), [(False, "shutdown"), (True, "silent")])
async def test_only_a_clean_shutdown_spares_the_writes_a_pause(
    autojump_clock: MockClock, cluster: Cluster, cancel: bool, cause: str
) -> None:
    await cluster.replicas["CA"].local_reads("k")
    await cluster.stop("IR", cancel=cancel)
    began_us = now_us()
    await put(cluster, "CA")
    assert (now_us() - began_us > 4 * ROUND_US) == cancel
    await trio.sleep(3)
    found = [*(each.status() for each in cluster.replicas.values()), {"name": "IR", "error": "no answer"}]
    assert "IR: its read lease is revoked, because" in status_command.table(found, cluster.config.names)
    assert f'epaxos_lease_revoked{{cause="{cause}",holder="IR"}} 1' in cluster.replicas["VA"].prometheus()


def health(cluster: Cluster) -> Health:
    return Health.of([each.status() for each in cluster.replicas.values()])


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
@pytest.mark.usefixtures("unsaved_stops")  # the later checkpoint is the write that deposes a leader on that disk
async def test_a_holder_returns_despite_a_hung_disk_and_is_unhealthy_until_then(
    autojump_clock: MockClock, make_config: MakeConfig, protocol: str
) -> None:
    async with running(replace(make_config(3), protocol=protocol)) as cluster:
        await cluster.replicas["CA"].local_reads("k", at="IR")
        await trio.sleep(2)
        assert health(cluster).health == "healthy"
        cluster.disks["VA"].stick()
        await trio.sleep(5)
        await put(cluster, "CA")
        await cluster.stop("IR")
        await cluster.start("IR")
        await trio.sleep(10)
        assert "its read lease is revoked, because it has shut down" in health(cluster).faults["IR"]
        await trio.sleep(60)
        assert await is_local(cluster, "IR") and "lease" not in health(cluster).faults.get("IR", "")
        cluster.disks["VA"].release()


async def test_a_leader_with_a_small_commit_quorum_revokes_dead_holders(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(make_config(5)) as cluster:
        await trio.sleep(2)
        await cluster.replicas["CA"].switch_protocol("paxos", 2)  # the proposer leads
        await cluster.replicas["CA"].local_reads("k", at="IR")
        await trio.sleep(3)
        await cluster.stop(*cluster.config.names[2:], cancel=True)
        for _ in range(4):
            await put(cluster, "CA")
        assert leases(cluster)["revoked"] == {"IR": "silent"}


async def test_a_program_is_warned_of_a_lease_that_outlasts_its_commands(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    for lease_ms in (3_000, 10_000):
        await cluster.replicas["CA"].local_reads("k", lease_ms=lease_ms, dry_run=True)
    assert ["a lease of 10000 ms" in each["text"] for each in cluster.events("CA", "lease_too_long")] == [True]


@pytest.mark.parametrize("name", [device_clock.KVM, "hyperv"])
async def test_the_clock_of_a_device_ends_a_lease(
    autojump_clock: MockClock, idle: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    paused_us: int | None = 0
    readings: list[int] = []
    monkeypatch.setattr(device_clock, "clock_name", lambda descriptor: name)

    def host_ns(clock: int) -> int:
        readings.append(now_us())
        if paused_us is None:
            raise OSError(errno.EIO, "Input/output error")
        return 1_000 * (now_us() + paused_us)

    monkeypatch.setattr(time, "clock_gettime_ns", host_ns)
    (device := tmp_path / "ptp").touch()
    await idle.start("CA", "VA")
    idle.launch("IR", clock_device=device)
    await until(lambda: "IR" in idle.replicas)
    await linked(idle)
    await idle.replicas["CA"].local_reads("k")
    await trio.sleep(1)
    for paused_us in (5_000_000, None, 5_000_000, 10_000_000):  # `host_ns` reads it
        assert not await is_local(idle, "IR")
        await trio.sleep(1)
        assert await is_local(idle, "IR") == (paused_us is not None)
        if paused_us is None:
            await trio.sleep(2)
            assert "it has no read lease, because no renewal has succeeded" in health(idle).faults["IR"]
    assert len(idle.events("IR", "clock_device_failed")) == 1
    assert len(idle.events("IR", "clock_device_unproven")) == (name != device_clock.KVM)
    readings.clear()
    for _ in range(200):
        assert await is_local(idle, "IR")
        await trio.sleep(0.005)
    if name == device_clock.KVM:  # however busy the holder was, the first read after a pause is not local
        assert all([await is_local(idle, "IR") for _ in range(5)])
        paused_us = 15_000_000
        assert not await is_local(idle, "IR")
    else:
        assert len(readings) <= 51


@pytest.mark.parametrize(("name", "cause"), [("missing", "cannot open the clock device"), ("file", "is no clock")])
async def test_a_replica_does_not_start_without_its_clock(
    autojump_clock: MockClock, idle: Cluster, tmp_path: Path, name: str, cause: str
) -> None:
    (tmp_path / "file").touch()
    idle.launch("IR", clock_device=tmp_path / name)
    await until(lambda: idle.failures)
    assert cause in str(idle.failures["IR"])
