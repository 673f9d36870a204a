"""Changes of the members and the protocol through `Replica`, in virtual time."""

import itertools
import re
from dataclasses import replace
from functools import partial

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.engine.submission import NO_CLIENT, Change
from epaxos.node.membership import steps
from epaxos.node.membership.change import ChangeRequest
from epaxos.node.peers import rollback_check, roster
from epaxos.protocols.registry import PROTOCOLS
from epaxos.runtime.clock import now_us
from tests.conftest import ClusterText, MakeConfig
from tests.support.cluster import Cluster, Outcomes, running, small, until, write
from tests.support.members import join, named, put, wipe

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_every_kind_of_change_under_load(
    autojump_clock: MockClock, cluster_text: ClusterText, protocol: str
) -> None:
    outcomes, at, longest_s = Outcomes(), "CA", 0.0

    async def load() -> None:
        nonlocal longest_s
        for number in itertools.takewhile(lambda _: at, itertools.count()):
            began_s = trio.current_time()
            await outcomes.propose(cluster.replicas[at], b"load %d" % number + bytes(1000))
            longest_s = max(longest_s, trio.current_time() - began_s)

    async with running(small(cluster_text(3), protocol)) as cluster:
        await write(cluster, "CA", 0, 60)
        await wipe(cluster, "IR")
        await cluster.replicas["CA"].barrier()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(load)
            await cluster.replicas["VA"].replace_member("IR")
            assert cluster.events("IR", "state_fetched")
            join(cluster, "VA2", "VA")
            await cluster.replicas["VA"].replace_member("VA")
            await cluster.stop("VA")
            at = "IR"
            join(cluster, "SG")
            await cluster.replicas["IR"].replace_member("CA", "SG")
            await cluster.stop("CA")
            join(cluster, "OR")
            join(cluster, "JP")
            await cluster.replicas["SG"].add_members("OR", "JP")
            for name in (*PROTOCOLS, protocol):
                await cluster.replicas["OR"].switch_protocol(name)
                assert {each.status()["protocol"] for each in cluster.replicas.values()} == {name}
            await cluster.replicas["JP"].remove_members("SG", "VA")
            at = ""
        assert not (outcomes.rejected or outcomes.unknown or cluster.failures)
        assert longest_s < 1 + 3 * 0.04, "in virtual time"
        await cluster.stop()
        cluster.machines.clear()
        await cluster.start("IR", "OR", "JP")  # no file lists two of them
        for name, replica in cluster.replicas.items():
            await replica.barrier()
            assert named(cluster, name) == "IR OR JP"
            assert "with the voters IR OR JP" in cluster.events(name, "file_overridden")[-1]["text"]
        outcomes.check(cluster)


async def test_a_single_replica_moves_and_grows(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    async with running(make_config(1)) as cluster:
        await put(cluster, "CA")
        with pytest.raises(epaxos.Rejected, match="replace CA --with NAME"):
            await cluster.replicas["CA"].replace_member("CA")
        join(cluster, "VA")
        await cluster.replicas["CA"].replace_member("CA", "VA")
        with pytest.raises(epaxos.Rejected, match="closed"):
            await put(cluster, "CA")
        await cluster.replicas["VA"].add_members("CA")
        await cluster.stop()
        await cluster.start("CA", "VA")
        assert await put(cluster, "CA") == 2


async def test_a_fetch_shows_progress_and_an_estimate(autojump_clock: MockClock, cluster_text: ClusterText) -> None:
    async with running(small(cluster_text(3))) as cluster:
        await write(cluster, "CA", 0, 150)
        join(cluster, "OR", source="IR")
        cluster.network.wire("IR", "OR").bytes_per_s = 100_000
        lines: list[str] = []
        await cluster.replicas["CA"].add_members("OR", progress=lines.append)
        assert re.search(r"OR fetches the snapshot: \d of 1 MB, about \d s left", "\n".join(lines))


async def test_wrong_requests_change_nothing(autojump_clock: MockClock, cluster: Cluster) -> None:
    ca = cluster.replicas["CA"]
    for method, names, why in (
        (ca.add_members, ["VA"], "VA is a voter already"),
        (ca.add_members, ["OR", "OR"], "name each replica once"),
        (ca.add_members, "abcdefghijk", "would leave 14"),
        (ca.remove_members, ["IRR"], "IRR is no voter; did you mean IR"),
        (ca.remove_members, ["CA", "VA", "IR"], "would leave 0"),
        (ca.switch_protocol, ["rafd"], "did you mean raft"),
    ):
        with pytest.raises(epaxos.ConfigError, match=why):
            await method(*names)
    with pytest.raises(epaxos.Rejected, match=r"no learner OR is connected.*, with `join=True`.*Nothing was changed"):
        await ca.add_members("OR")
    join(cluster, "one", "OR")
    join(cluster, "two", "OR")
    with pytest.raises(epaxos.Rejected, match="several learners are called OR"):
        await ca.add_members("OR")
    assert ca.members()["epoch"] == 0


async def test_a_learner_that_calls_at_the_last_moment_has_time_to_be_called_back(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    async def join_late() -> None:
        await trio.sleep(steps.START_S - 2)
        join(cluster, "OR")
        address = cluster.network.addresses.popitem()  # so it can call, but not be called
        await trio.sleep(4)
        cluster.network.addresses.update([address])

    lines: list[str] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(join_late)
        await cluster.replicas["CA"].add_members("OR", progress=lines.append)
    assert "OR cannot be reached" in "\n".join(lines)
    assert named(cluster, "CA") == "CA VA IR OR"


async def test_replace_names_the_running_voter_whose_host_name_the_learner_took(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    ca, addresses = cluster.replicas["CA"], cluster.network.addresses
    join(cluster, "OR")
    await ca.add_members("OR")
    cluster.add("OR2", "OR")
    cluster.files["OR2"] = file = cluster.files["OR"]
    _, addresses[file.replica("OR").peer] = addresses.popitem()  # the host name moves to the new machine
    cluster.launch("OR2", join=True)
    with pytest.raises(epaxos.Rejected, match="the running voter OR has that address too"):
        await ca.replace_member("OR")
    await cluster.stop("OR")
    await ca.replace_member("OR")


async def test_a_change_that_would_lose_the_quorum_is_refused(autojump_clock: MockClock, cluster: Cluster) -> None:
    for name in ("CA", "VA"):
        for wire in cluster.network.wires(name, "IR"):
            wire.stall()  # its links still count as up
    with pytest.raises(epaxos.Rejected, match="would lose the quorum, because IR does not answer"):
        await cluster.replicas["CA"].remove_members("VA")
    assert await put(cluster, "VA") == 1
    await cluster.stop("VA")
    with pytest.raises(epaxos.Rejected, match=r"has no quorum: start VA IR.*serving without CA.*epaxos recover"):
        await cluster.replicas["CA"].remove_members("VA", "IR")


async def test_a_majority_that_cannot_elect_says_so(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    async with running(make_config(5)) as cluster:
        await cluster.replicas["CA"].switch_protocol("paxos", 2)
        await cluster.stop()
        await cluster.start("CA", "VA", "IR")
        with pytest.raises(epaxos.Rejected, match=r"has no quorum: start OR JP.*epaxos recover"):
            await cluster.replicas["CA"].remove_members("OR", "JP")
        assert "an election needs 4 voters" in str(cluster.replicas["CA"].status())
        await cluster.start("OR")
        await put(cluster, "CA")
        leader = cluster.replicas["CA"].status()["detail"]["leader"]
        await cluster.stop(other := "IR" if leader == 3 else "OR")
        await cluster.replicas["CA"].remove_members(other, "JP")  # a leader needs no election


@pytest.mark.parametrize("second", ["CA", "VA"])
async def test_of_two_changes_at_once_one_is_made(autojump_clock: MockClock, cluster: Cluster, second: str) -> None:
    made, errors = [], []

    async def add(at: str, name: str) -> None:
        join(cluster, name)
        try:
            await cluster.replicas[at].add_members(name)
            made.append(name)
        except epaxos.Rejected as error:
            errors.append(str(error))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(add, "CA", "OR")
        nursery.start_soon(add, second, "JP")
    assert len(errors) == 1 and errors[0].startswith("busy: another change")
    assert named(cluster, "IR") == f"CA VA IR {made[0]}"


async def test_a_change_that_loses_to_new_options_is_proposed_again(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    ca, lines = cluster.replicas["CA"], []

    def compete(line: str) -> None:
        lines.append(line)
        if line == "committing epoch 2":
            automatic = ca._driver.engine.configuration.successor(options=b"new")
            ca._driver._inbox.put(Change(NO_CLIENT, automatic, now_us() + 10**7))

    await ca.switch_protocol("raft")
    join(cluster, "OR")
    await ca.add_members("OR", progress=compete)
    assert "committing epoch 3" in lines
    assert named(cluster, "OR") == "CA VA IR OR"


@pytest.mark.parametrize("cancel", [False, True])
async def test_a_change_ends_with_the_command_that_asked_for_it(
    autojump_clock: MockClock, cluster: Cluster, cancel: bool
) -> None:
    jobs = cluster.replicas["CA"].changes
    jobs.start("token", ChangeRequest(add=("OR",)), 600)
    assert jobs.poll("token", cancel=cancel)["state"] == "waiting"
    await trio.sleep(0 if cancel else steps.LEASE_S)
    join(cluster, "OR")
    await trio.sleep(5)
    assert "has ended. Nothing was changed" in jobs.poll("token")["text"]
    await cluster.replicas["CA"].add_members("OR")


async def test_a_removed_replica_that_returns_is_told_so(autojump_clock: MockClock, cluster: Cluster) -> None:
    await cluster.stop("IR")
    join(cluster, "IR2", "IR")
    await cluster.replicas["CA"].replace_member("IR")
    await cluster.start("IR")
    with pytest.raises(epaxos.Rejected):
        await put(cluster, "IR")
    assert "delete its directory: another disk votes as IR" in cluster.events("IR", "removed")[0]["text"]
    assert not cluster.replicas["IR"].status()["ready"]
    with pytest.raises(epaxos.Rejected, match="no learner IR"):
        await cluster.replicas["CA"].replace_member("IR")
    assert named(cluster, "CA", "removed") == "IR"
    assert await put(cluster, "IR2") == 1


async def test_a_voter_whose_peers_are_all_gone_learns_from_callers(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    await cluster.stop("IR")
    for old, new in (("CA", "OR"), ("VA", "JP")):
        join(cluster, new)
        await cluster.replicas[old].replace_member(old, new)
        await cluster.stop(old)
    await put(cluster, "JP")
    await cluster.stop("JP")
    await cluster.start("IR")
    assert await put(cluster, "IR") == 2


async def test_a_majority_moves_without_a_quorum(autojump_clock: MockClock, cluster: Cluster) -> None:
    await cluster.stop()
    for name in ("VA", "IR"):
        cluster.add(f"{name}2", name)
        cluster.disks[f"{name}2"] = cluster.disks[name]
    await cluster.start("CA", "VA2", "IR2")
    await trio.sleep(2)
    await cluster.replicas["CA"].settle()
    await cluster.stop()
    await cluster.start("VA2", "IR2")  # only the Stop has told them where the other is
    assert await put(cluster, "VA2") == 1


async def test_a_read_replica_follows_and_never_votes(autojump_clock: MockClock, cluster: Cluster) -> None:
    join(cluster, "OR", read_replica=True)
    await until(lambda: "OR" in cluster.replicas)
    await cluster.replicas["CA"].switch_protocol("raft")
    await put(cluster, "CA", b"news")
    assert (await anext(cluster.replicas["OR"].log())).payload == b"news"
    assert cluster.replicas["OR"].status()["ready"]
    with pytest.raises(epaxos.Rejected, match="closed"):
        await put(cluster, "OR")
    with pytest.raises(epaxos.ConfigError, match=r"restart it without --read-replica.*`read_replica=True`"):
        await cluster.replicas["CA"].add_members("OR")


async def test_an_old_copy_of_a_joined_disk_is_refused(autojump_clock: MockClock, cluster: Cluster) -> None:
    join(cluster, "OR")
    await trio.sleep(2)
    image = cluster.disks["OR"].image()
    await cluster.replicas["CA"].add_members("OR")
    await put(cluster, "OR")
    await trio.sleep(1)
    await cluster.stop("OR")
    cluster.disks["OR"] = image
    cluster.launch("OR")
    await until(lambda: cluster.failures)
    assert re.search("older copy.*epaxos members replace", str(cluster.failures["OR"]))


async def test_learners_of_another_cluster_or_machine_are_refused(autojump_clock: MockClock, cluster: Cluster) -> None:
    cluster.add("OR")
    cluster.files["OR"] = replace(cluster.files["OR"], cluster_id="restored")
    cluster.launch("OR")
    await trio.sleep(1)
    cluster._make = type("Store", (cluster._make,), {"machine_name": "key-value"})
    join(cluster, "JP")
    await trio.sleep(1)
    cluster_id = cluster.replicas["CA"].status()["cluster_id"]
    assert f"cluster_id: {cluster_id} here, restored there" in str(cluster.events("OR", "peer_refused"))
    assert "state machine: opaque here, key-value there" in str(cluster.events("JP", "peer_refused"))
    assert not named(cluster, "CA", "learner")


async def test_learners_are_bounded(
    autojump_clock: MockClock, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(roster, "LEARNERS_MAX", 1)
    monkeypatch.setattr(rollback_check, "KNOWN_MAX", 3)
    for name in ("OR", "JP"):
        join(cluster, name)
        await trio.sleep(2)
    assert named(cluster, "CA", "learner") == "OR"
    await cluster.stop("OR")
    await cluster.replicas["CA"].add_members("JP")
    assert sorted(key[:2] for key in cluster.disks["CA"].met) == ["IR", "JP", "VA"]


async def test_replicas_stay_ready_while_the_protocol_changes(autojump_clock: MockClock, cluster: Cluster) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.replicas["CA"].switch_protocol, "raft")
        while nursery.child_tasks:
            assert [each.status()["not_ready_reason"] for each in cluster.replicas.values()] == [""] * 3
            await trio.sleep(0.02)


async def test_m24_a_used_machine_gets_no_snapshot(autojump_clock: MockClock, cluster_text: ClusterText) -> None:
    async with running(small(cluster_text(1))) as cluster:
        await put(cluster, "CA")
        join(cluster, "OR")
        await trio.sleep(3)
        await cluster.stop("OR")
        await trio.sleep(3)
        await write(cluster, "CA", 0, 200)
        cluster.launch("OR")
        await trio.sleep(15)
        assert cluster.machines["OR"].commands == [b"x"]
        assert isinstance(cluster.failures["OR"], epaxos.StateFetched)


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
@pytest.mark.parametrize("fault", ["disks hang", "proposer is mute", "outlasts the timeout"])
async def test_replace_member_awaits_a_slow_commit_until_its_timeout(
    autojump_clock: MockClock, cluster_text: ClusterText, protocol: str, fault: str
) -> None:
    async def inject_for_a_while() -> None:
        if fault == "proposer is mute":
            for peer in "VA", "IR", "OR":
                cluster.network.wire("CA", peer).stall()
        else:
            for name in "VA", "IR":
                cluster.disks[name].stick()
        await trio.sleep(4)
        cluster.network.heal()
        for disk in cluster.disks.values():
            disk.release()

    def progress(line: str) -> None:
        if line.startswith("committing") and not any(each.startswith("committing") for each in lines):
            nursery.start_soon(inject_for_a_while)
        lines.append(line)

    lines: list[str] = []
    # The peers take a snapshot when they enter the epoch without CA. They keep the log for it, as they do by default.
    async with running(small(cluster_text(3), protocol, request_timeout_ms=1_000, away_bytes=1 << 20)) as cluster:
        join(cluster, "OR")
        await until(lambda: named(cluster, "CA", "learner") == "OR")
        replace_ir = partial(cluster.replicas["CA"].replace_member, "IR", "OR", progress=progress)
        async with trio.open_nursery() as nursery:
            if fault == "outlasts the timeout":
                with pytest.raises(epaxos.Unknown, match="Keep all replicas running"):
                    await replace_ir(timeout_s=3)
            else:
                await replace_ir(timeout_s=60)
                assert named(cluster, "CA") == "CA VA OR"
        assert any("is not committed yet" in line for line in lines)
        assert await put(cluster, "VA") == 1


async def test_a_removed_voter_may_go_when_the_change_returns(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(make_config(1)) as cluster:
        join(cluster, "VA")
        cluster.network.delay("CA", "VA", us=20_000)
        await cluster.replicas["CA"].replace_member("CA", "VA")
        assert cluster.events("VA", "epoch_entered")[-1]["role"] == "voter", "only CA has the Stop"
        await cluster.stop("CA")
        assert await put(cluster, "VA") == 1


async def test_a_change_that_begins_while_its_learner_loads_waits_for_it(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    ca, lines = cluster.replicas["CA"], []
    join(cluster, "OR")
    await until(lambda: named(cluster, "CA", "learner") == "OR")
    await trio.sleep(1)
    await cluster.stop("OR")
    await until(lambda: ca.members()["absent_learners"] == ["OR"])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: ca.add_members("OR", progress=lines.append))
        await trio.sleep(3 * steps.START_S)
        cluster.launch("OR", join=True)
    assert any("it loads its snapshot" in line for line in lines)
    assert named(cluster, "CA") == "CA VA IR OR" and ca.members()["absent_learners"] == []
