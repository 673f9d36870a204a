"""The verdict of `epaxos health` against what a cluster really does, in virtual time."""

from contextvars import ContextVar
from dataclasses import replace
from itertools import chain, combinations, count, repeat
from unittest import mock

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.cli.health import show, show_without
from epaxos.cli.status import troubles
from epaxos.engine.reconfiguration import Reconfiguration
from epaxos.node.config import Address, Config, LeaderConfig, ReplicaConfig
from epaxos.node.health.readiness import NEW_EPOCH_S
from epaxos.node.observe.health import NO_MAJORITY, PORT_FULL, Health, Status, why_needed
from epaxos.protocols.interface import NEVER
from epaxos.protocols.registry import BASELINES, PROTOCOLS
from epaxos.runtime.clock import WALL
from epaxos.runtime.terminal.console import Console
from epaxos.testing.virtual.cluster import open_cluster
from tests.conftest import MakeConfig
from tests.support.cases import slow_except
from tests.support.cluster import SETTLE_S, History, refuse_calls, running, until
from tests.support.health import statuses, takes_writes
from tests.support.members import join, named, wipe

pytestmark = pytest.mark.trio


def of_release_0_2(status: Status) -> Status:
    """Return the status as 0.2.0 reports it: a link is up if this end has connected."""
    return {**status, "peers": {name: {"up": link["outbound"]} for name, link in status["peers"].items()}}


def led_by_ca(config: Config, protocol: str) -> Config:
    return replace(config, protocol=protocol, leader=LeaderConfig(preferred="CA"))


@pytest.mark.parametrize("protocol", slow_except(PROTOCOLS, "epaxos", "raft"))
async def test_the_margin_falls_with_each_dead_voter(
    autojump_clock: MockClock, make_config: MakeConfig, protocol: str
) -> None:
    async with running(replace(make_config(3), protocol=protocol)) as cluster:
        for stopped, summary in (
            ("CA", "healthy: 3 of 3 ready, 1 voter may fail"),
            ("VA", "degraded: 2 of 3 ready, no voter may fail"),
            ("IR", "down: 0 of 3 ready"),
        ):
            await trio.sleep(SETTLE_S)
            health = Health.of(found := statuses(cluster))
            assert (health.summary, sorted(health.writable)) == (summary, await takes_writes(cluster))
            assert bool(why_needed(found, [stopped])) == (not health.may_fail)
            await cluster.stop(stopped)


@pytest.mark.parametrize(("error_s", "faster", "slower"), [(-7_200, "VA", "CA"), (7_200, "CA", "VA")])
async def test_a_wrong_clock_is_a_fault_until_a_majority_outvotes_it(
    autojump_clock: MockClock, make_config: MakeConfig, error_s: int, faster: str, slower: str
) -> None:
    async with running(make_config(3)) as cluster:
        true_us, ahead_s = WALL.get(), ContextVar("ahead_s", default=0)
        WALL.set(lambda: true_us() + ahead_s.get() * 10**6)
        await cluster.stop("IR")
        for name in ("CA", "VA"):
            await cluster.stop(name)
            ahead_s.set(error_s if name == "CA" else 0)
            await cluster.start(name)
        await trio.sleep(SETTLE_S)
        fault = Health.of(found := statuses(cluster)).faults[faster]
        assert f"ahead of the clock of {slower}, and no majority" in fault
        assert [text for each in found for text in troubles(each, found) if "clock" in text] == [fault]
        await cluster.start("IR")
        await trio.sleep(SETTLE_S)
        assert Health.of(statuses(cluster)).health == "healthy"


async def test_a_voter_that_was_not_asked_counts_as_down(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    async with running(make_config(3)) as cluster:
        await cluster.stop("VA")
        await trio.sleep(SETTLE_S)
        ca, _, ir = statuses(cluster)
    health = Health.of([ca, ir])
    assert (health.summary, list(health.faults)) == ("degraded: 2 of 3 ready, no voter may fail", ["VA"])
    assert Health.at(ca).faults == {"CA": "it cannot connect to VA"}
    assert why_needed([ca, ir], ["VA"]) == ""
    assert "needs 2 of the 3 voters, and only CA would" in why_needed([ca, ir], ["IR"])


async def test_one_answer_does_not_prove_an_outage(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    async with running(make_config(3)) as cluster:
        ca, _, _ = statuses(cluster)
    health, doubt = Health.of([ca]), "and whether writes succeed is unknown without an answer of VA IR"
    assert (health.summary, health.unreached) == (f"degraded: 1 of 3 ready, {doubt}", ["VA", "IR"])
    assert Health.of([{**ca, "not_ready_reason": "its disk hangs"}]).summary == f"unknown: 0 of 3 ready, {doubt}"


@pytest.mark.parametrize("protocol", BASELINES)
async def test_a_link_in_one_direction_does_not_count(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch, protocol: str
) -> None:
    async with running(led_by_ca(make_config(3), protocol)) as cluster:
        refuse_calls(cluster, monkeypatch, ("VA", "IR"))
        await trio.sleep(SETTLE_S)
        found = statuses(cluster)
        assert Health.at(found[2]).faults == {"IR": "VA cannot connect to it"}
        for told in (found, [*map(of_release_0_2, found)]):
            health = Health.of(told)
            assert (health.faults, health.may_fail) == ({"VA": "it cannot connect to IR"}, 0)
            assert [name for name in cluster.config.names if why_needed(told, [name])] == ["CA"]
        await cluster.stop("CA")
        await trio.sleep(SETTLE_S)
        assert (Health.of(statuses(cluster)).health, await takes_writes(cluster)) == ("down", [])


async def test_a_replica_that_no_peer_reaches_is_not_ready(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(make_config(3)) as cluster:
        refuse_calls(cluster, monkeypatch, ("CA", "IR"), ("VA", "IR"))
        await trio.sleep(SETTLE_S)
        ir = cluster.replicas["IR"]
        assert not ir.status()["quorum"]
        assert "It reaches CA VA, but no connection comes back to 127.0.0.1:7402" in ir.status()["not_ready_reason"]
        assert {'epaxos_peer_up{peer="CA"} 0', "epaxos_quorum 0", "epaxos_ready 0"} <= {*ir.prometheus().splitlines()}
        assert Health.of(statuses(cluster)).writable == await takes_writes(cluster) == ["CA", "VA"]


@pytest.mark.parametrize("timeout_ms", [5_000, 10_000])
async def test_health_names_the_handshake_timeout_at_a_site_that_is_too_far(
    autojump_clock: MockClock, make_config: MakeConfig, timeout_ms: int
) -> None:
    config = make_config(3)
    async with running(replace(config, limits=replace(config.limits, handshake_timeout_ms=timeout_ms))) as cluster:
        for other in "CA", "VA":
            cluster.network.delay("IR", other, us=1_500_000)
            cluster.network.reset("IR", other)
        await trio.sleep(30)
        is_named = "raise limits.handshake_timeout_ms" in Health.of(statuses(cluster)).faults.get("IR", "")
        assert is_named == (timeout_ms == 5_000)
        assert ("IR" in await takes_writes(cluster)) != is_named


async def test_a_follower_that_cannot_call_its_leader_is_not_ready(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(led_by_ca(make_config(3), "raft")) as cluster:
        await trio.sleep(SETTLE_S)
        refuse_calls(cluster, monkeypatch, ("IR", "CA"))
        await trio.sleep(SETTLE_S)
        health = Health.of(statuses(cluster))
        assert (health.ready, health.writable) == (2, await takes_writes(cluster))
        assert health.faults["IR"].startswith("its link to the leader CA is down")


@pytest.mark.parametrize(("protocol", "may_fail"), [("epaxos", 2), ("raft", 1)])
async def test_an_election_needs_all_links_of_its_quorum(
    autojump_clock: MockClock, make_config: MakeConfig, protocol: str, may_fail: int
) -> None:
    async with running(led_by_ca(make_config(5), protocol)) as cluster:
        cluster.network.cut("OR", "JP")
        await trio.sleep(SETTLE_S)
        found = statuses(cluster)
    assert Health.of(found).may_fail == may_fail
    assert any(why_needed(found, pair) for pair in combinations(cluster.config.names, 2)) == (may_fail < 2)


@pytest.mark.thorough
async def test_a_flexible_quorum_spares_only_what_an_election_spares(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(led_by_ca(make_config(5), "paxos")) as cluster:
        await cluster.replicas["CA"].switch_protocol("paxos", 2)
        await trio.sleep(SETTLE_S)
        assert Health.of(statuses(cluster)).summary == "healthy: 5 of 5 ready, 1 voter may fail"
        await cluster.stop("JP")
        assert "a new leader needs 4 of the 5 voters" in why_needed(statuses(cluster), ["CA"])
        await cluster.stop("OR", "IR")
        await trio.sleep(SETTLE_S)
        health = Health.of(statuses(cluster))
        assert (health.health, health.writable) == ("degraded", await takes_writes(cluster))
        assert health.faults["VA"] == NO_MAJORITY


@pytest.mark.parametrize(
    ("fields", "fault", "needed"),
    [
        ({"checkpoints": {"differs_from": ["CA", "VA"]}}, "its state differs from that of CA VA", []),
        ({"checkpoints": {"snapshot_failure": "no space"}}, "its last snapshot failed, so its log grows: no space", []),
        ({"settings_differ": {"CA": ["password"]}}, "its settings differ from those of CA: password", []),
        ({"tls": {"has_expired": True}}, "its certificate or a CA has expired", []),
        ({"tls": {"reload_error": "no key"}}, "it cannot load its new certificates", []),
        ({"read_replica": True}, "the file declares it a read replica, but it votes", []),
        ({"cluster_id": "other"}, "its cluster id is other, and that of CA is ", ["CA", "VA"]),
        ({"disk": {"shortage": 2}}, "it takes no writes: its disk is full", ["CA", "VA"]),
        ({"memory": {"shortage": 2}}, "it takes no writes: its memory is full", ["CA", "VA"]),
        ({"not_ready_reason": "it is fetching a snapshot"}, "it is fetching a snapshot", ["CA", "VA"]),
    ],
)
async def test_a_fault_of_a_linked_voter_is_named(
    autojump_clock: MockClock, make_config: MakeConfig, fields: Status, fault: str, needed: list[str]
) -> None:
    async with running(make_config(3)) as cluster:
        ca, va, ir = statuses(cluster)
    health = Health.of(found := [ca, va, {**ir, **fields}])
    assert (health.health, list(health.faults)) == ("degraded", ["IR"]) and health.faults["IR"].startswith(fault)
    assert [name for name in cluster.config.names if why_needed(found, [name])] == needed


async def test_one_full_memory_stops_the_writes_of_a_whole_quorum(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(make_config(5)) as cluster:
        *others, last = statuses(cluster)
    found = [*others, {**last, "memory": {"shortage": 2}}]
    assert (Health.of(found).writable, why_needed(found, ["JP"])) == ([], "")
    assert Health.of(found).summary.endswith("ready, but writes may fail")
    assert why_needed(found, ["CA"]) == "the memory of JP is full, so all replicas refuse writes"


async def test_health_does_not_deny_writes_when_a_learner_answers_for_the_leader(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(led_by_ca(make_config(3), "raft")) as cluster:
        await trio.sleep(SETTLE_S)
        ca, *others = statuses(cluster)
        learner = {**ca, "role": "learner", "not_ready_reason": "it is a learner"}
        assert Health.of([learner, *others]).summary.endswith("is unknown without an answer of CA")
        await cluster.stop("CA")
        await trio.sleep(SETTLE_S)
        assert not Health.of([learner, *statuses(cluster)[1:]]).unreached


async def test_a_declared_read_replica_never_votes(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    config = make_config(3)
    reader = ReplicaConfig(name="SG", peer=Address("sg.test", 1), client=Address("sg.test", 2), read_replica=True)
    async with open_cluster(replace(config, replicas=(reader, *config.replicas)), History) as cluster:
        await cluster.start()
        await until(lambda: cluster.replicas["SG"].status()["ready"])
        assert (named(cluster, "CA"), named(cluster, "CA", "read replica")) == ("CA VA IR", "SG")
        assert not cluster.events("CA", "file_overridden")
        await until(lambda: Health.of(statuses(cluster)).summary == "healthy: 4 of 4 ready, 1 voter may fail")
        with pytest.raises(epaxos.ConfigError, match="SG is a read replica"):
            await cluster.replicas["CA"].add_members("SG")
        await cluster.stop("IR")
        assert why_needed(statuses(cluster), ["VA"]) and not why_needed(statuses(cluster), ["SG"])


async def test_a_voter_that_is_started_as_a_read_replica_says_that_it_votes(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(make_config(3)) as cluster:
        await cluster.stop("IR")
        cluster.launch("IR", read_replica=True)
        await until(lambda: cluster.events("IR", "file_overridden"))
        assert "votes until `epaxos members remove IR`" in cluster.events("IR", "file_overridden")[0]["text"]


async def test_a_learner_whose_file_names_only_itself_says_so(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(make_config(1)) as cluster:
        join(cluster, "new", "CA")
        await until(lambda: cluster.events("new", "learning"))
        assert "members replace CA --with NAME" in cluster.events("new", "learning")[0]["text"]


@pytest.mark.parametrize(("executed", "exit_code"), [((0, 5, 9), 0), ((0, 5, 5), 1)])
async def test_a_voter_that_is_behind_is_waited_for(
    autojump_clock: MockClock,
    make_config: MakeConfig,
    monkeypatch: pytest.MonkeyPatch,
    executed: tuple[int, ...],
    exit_code: int,
) -> None:
    async with running(config := make_config(3)) as cluster:
        ca, va, ir = statuses(cluster)
    ahead, behind = count(9), chain(executed, repeat(executed[-1]))

    async def survey(_: Config) -> list[Status]:
        return [{**ca, "executed": next(ahead)}, {**va, "executed": 9}, {**ir, "executed": next(behind)}]

    monkeypatch.setattr("epaxos.cli.health.survey", survey)
    assert await show_without(config, Console(True), ["VA"], within_s=0) == exit_code
    ahead, behind = count(9), chain(executed, repeat(executed[-1]))
    assert await show(config, Console(True), at=None, within_s=0) == exit_code


async def test_voters_of_the_first_release_count_alongside_a_later_release(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(make_config(3)) as cluster:
        *first, later = statuses(cluster)
    found = [*({key: each[key] for key in ("name", "peers", "quorum", "detail")} for each in first), later]
    assert Health.of(found).summary == "healthy: 3 of 3 ready, 1 voter may fail"


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
@pytest.mark.parametrize(
    "refusal",
    [{"error": "WRONGPASS", "denied": True}, {"error": PORT_FULL, "running": True}, {"error": "?", "foreign": True}],
    ids=["password", "full port", "other server"],
)
async def test_health_claims_no_outage_when_linked_voters_refuse_only_its_client(
    autojump_clock: MockClock, make_config: MakeConfig, protocol: str, refusal: Status
) -> None:
    async with running(replace(make_config(3), protocol=protocol)) as cluster:
        await trio.sleep(SETTLE_S)
        found = [{"name": "CA", **refusal}, {"name": "VA", **refusal}, statuses(cluster)[2]]
        assert await takes_writes(cluster) == ["CA", "IR", "VA"]
    health = Health.of(found)
    assert health.summary == "degraded: 1 of 3 ready, and whether writes succeed is unknown without an answer of CA VA"
    assert health.faults["CA"].startswith(f"{refusal['error']}. Its peers have links to it")
    assert ("cannot log in at VA," in why_needed(found, ["CA"])) == ("denied" in refusal)


async def test_health_is_down_when_voters_are_silent_and_only_a_read_replica_refuses_the_login() -> None:
    found = [{"name": "CA", "error": "no answer"}, {"name": "SG", "error": "?", "denied": True, "read_replica": True}]
    assert Health.of(found).health == "down"


async def test_members_shows_no_old_lag_for_a_removed_voter_that_joined_as_a_learner(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(make_config(3)) as cluster:
        join(cluster, "SG")
        await cluster.replicas["CA"].add_members("SG")
        await trio.sleep(80)
        await cluster.replicas["CA"].remove_members("SG")
        for _ in range(200):
            await trio.sleep(0.01)
            (row,) = (each for each in cluster.replicas["SG"].members()["members"] if each["name"] == "SG")
            assert (row["lag_us"] or 0) < 3_000_000
        assert row["role"] != "voter"


async def test_a_learner_that_refuses_the_login_is_not_called_silent(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(make_config(3)) as cluster:
        found = [*statuses(cluster), {"name": "SG", "error": "WRONGPASS", "denied": True}]
    assert Health.of(found).notes == {"SG": "WRONGPASS"}


async def test_the_absent_replicas_of_a_restore_are_to_be_started(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(make_config(1)) as cluster:
        (ca,) = statuses(cluster)
    found = [{**ca, "not_ready_reason": "it is restoring the cluster: waiting"}, {"name": "VA", "error": "no answer"}]
    assert Health.of(found).notes == {"VA": "it must run for the restore (no answer)"}


async def test_a_lost_disk_is_one_fault(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    async with running(make_config(3)) as cluster:
        await wipe(cluster, "VA")
        await trio.sleep(SETTLE_S)
        ca, _, ir = statuses(cluster)
    learner = {**ir, "name": "VA", "role": "learner", "not_ready_reason": "it is a learner"}
    health = Health.of([ca, learner, ir])
    assert (health.faults, health.may_fail) == ({"VA": "it is a learner"}, 0)


@pytest.mark.parametrize("is_stuck", [False, True])
async def test_a_voter_that_hears_of_a_new_epoch_from_a_peer_stays_ready_for_a_while(
    autojump_clock: MockClock, make_config: MakeConfig, is_stuck: bool
) -> None:
    async with running(make_config(3)) as cluster, trio.open_nursery() as nursery:
        cluster.network.delay("CA", "IR", us=300_000)  # VA enters the epoch before CA's decision reaches IR
        cluster.disks["IR"].sync_us = 50_000
        await trio.sleep(SETTLE_S)
        late = cluster.replicas["IR"]
        engine, epoch = late._driver.engine, late.status()["epoch"]
        nursery.start_soon(cluster.replicas["CA"].switch_protocol, "raft")
        while engine.epoch_log.current.votes:
            assert engine.epoch == epoch, "it has not retired"
            await trio.sleep(0.005)
        if is_stuck:
            with mock.patch.object(Reconfiguration, "catch_up", return_value=NEVER):
                await trio.sleep(NEW_EPOCH_S + 1)
                assert late.status()["not_ready_reason"] == "it is catching up with a new epoch"
        while not is_stuck and engine.epoch == epoch:
            assert not Health.of(statuses(cluster)).faults
            await trio.sleep(0.005)
        nursery.cancel_scope.cancel()


async def test_a_link_that_comes_up_between_two_answers_counts(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    async with running(config := make_config(3)) as cluster:
        ca, va, ir = statuses(cluster)
    early = {**va, "peers": {**va["peers"], "CA": {**va["peers"]["CA"], "inbound": False, "up": False}}}
    answers = chain([early], repeat(va))

    async def survey(_: Config) -> list[Status]:
        return [ca, next(answers), ir]

    monkeypatch.setattr("epaxos.cli.health.survey", survey)
    assert await show(config, Console(False), at=None, within_s=0) == 0
    assert capsys.readouterr().out == "healthy: 3 of 3 ready, 1 voter may fail\n"


async def test_a_voter_gets_time_to_enter_the_newest_epoch(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(config := make_config(3)) as cluster:
        ca, va, ir = ({**each, "epoch": 1} for each in statuses(cluster))
    epochs = chain([0, 0], repeat(1))

    async def survey(_: Config) -> list[Status]:
        return [ca, va, {**ir, "epoch": next(epochs)}]

    monkeypatch.setattr("epaxos.cli.health.survey", survey)
    assert await show_without(config, Console(True), ["VA"], within_s=0) == 0


@pytest.mark.parametrize("sends_calls_on", [False, True])
async def test_without_counts_a_lagging_voter_only_if_it_sends_its_calls_on(
    autojump_clock: MockClock, make_config: MakeConfig, sends_calls_on: bool
) -> None:
    async with running(make_config(3), History) as cluster:
        await cluster.replicas["VA"].propose(b"one", retry_s=30)
        await trio.sleep(SETTLE_S)
        found = [each.status() for each in cluster.replicas.values()]
        found[0] |= {"executed": 0, "sends_calls_on": sends_calls_on}
        with mock.patch("epaxos.cli.health.survey", mock.AsyncMock(return_value=found)):
            fails = await show_without(cluster.config, Console(True), ["VA"], within_s=0)
    assert bool(fails) != sends_calls_on
