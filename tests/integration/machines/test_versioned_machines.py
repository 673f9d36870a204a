"""The deploy of a second version of a byte machine: the switch, and what it shows."""

import io
import json
from dataclasses import dataclass, field, replace

import pytest
import trio

import epaxos
from epaxos.node.deploys.rollout import LOOK_S
from epaxos.node.membership.role import Membership
from epaxos.node.observe.health import Health
from epaxos.node.peers.report import Report
from epaxos.testing import MachineFault, check_machine, simulate
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.backups import configure as configure, opened
from tests.support.cases import slow_except
from tests.support.cluster import cut_off, linked, running, set_world, small, until
from tests.support.health import statuses
from tests.support.members import start_early, wipe


class Released(epaxos.StateMachine):
    """A command is an amount to add. `?` reads."""

    def __init__(self):
        self.balance = 0

    def fee(self):
        return 0

    def apply(self, command):
        if command != b"?":
            self.balance += int(command) - self.fee()
        return b"%d" % self.balance

    def save(self):
        return [json.dumps(vars(self)).encode()]

    def load(self, chunks):
        vars(self).update(json.loads(b"".join(chunks)))


class Second(Released, epaxos.VersionedMachine):
    machine_version = 2

    def fee(self):
        return 1 if self.version_in_force >= 2 else 0


class Careless(Second):
    def fee(self):
        return 1


class Forgetful(Careless):
    machine_version = 1


class Unlisted(dict):
    """The listeners of a virtual network in which IR refuses calls."""

    def __contains__(self, replica):
        return replica != 2 and super().__contains__(replica)


async def deploy(cluster, machine, *names):
    cluster._make = machine
    for name in names:
        await cluster.stop(name)
        await cluster.start(name)
        await linked(cluster)


async def pay(replica, amount=10):
    return int(await replica.propose(b"%d" % amount, writes=[b"k"]))


@pytest.mark.trio
@pytest.mark.parametrize("protocol", slow_except(["epaxos", "raft", "paxos", "vr", "zab"], "epaxos", "raft"))
@pytest.mark.usefixtures("either_stop")
async def test_a_rolling_restart_switches_once_all_run_the_new_code(autojump_clock, cluster_text, protocol):
    async with running(small(cluster_text(3), protocol, log_bytes=1 << 20), Released) as cluster:
        replicas = cluster.replicas
        assert await pay(replicas["CA"]) == 10
        await deploy(cluster, Second, "CA", "VA")
        await cluster.stop("IR")
        await trio.sleep(5)
        assert await pay(replicas["CA"]) == 20, "a voter that is down holds up the switch"
        shown = [replicas["VA"].status()[name] for name in ("machine_version", "own_machine_version", "switch_awaits")]
        assert shown == [1, 2, ["IR"]] and "until it runs at IR too" in Health.of(statuses(cluster)).faults["CA"]

        await deploy(cluster, Second, "IR")
        await until(lambda: all(replica.version_in_force == 2 for replica in replicas.values()))
        assert await pay(replicas["IR"]) == 29
        await deploy(cluster, Second, "CA", "VA", "IR")
        for name, replica in replicas.items():
            entries = replica.log()
            assert [(await anext(entries)).machine_version for _ in range(3)] == [1, 1, 2]
            assert await replica.read(b"?") == b"29" and not cluster.events(name, "code_differs")
        await until(lambda: Health.of(statuses(cluster)).health == "healthy")


@pytest.mark.trio
async def test_a_member_that_is_down_may_be_going_back_to_the_old_code(autojump_clock, cluster_text):
    async with running(small(cluster_text(3), log_bytes=1 << 20), Released) as cluster:
        await pay(cluster.replicas["CA"])
        await deploy(cluster, Second, "CA", "IR")
        await trio.sleep(5)
        await cluster.stop("IR")
        await deploy(cluster, Second, "VA")
        await trio.sleep(5)
        assert await pay(cluster.replicas["CA"]) == 20, "the three have never run the new code at once"
        await deploy(cluster, Released, "IR")
        assert await pay(cluster.replicas["IR"]) == 30


@pytest.mark.trio
@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_old_code_stops_at_a_later_version_and_loses_nothing(autojump_clock, cluster_text, has_snapshot):
    async with running(small(cluster_text(3)), Second) as cluster:
        assert await pay(cluster.replicas["CA"]) == 9, "a new cluster begins with the version of its code"
        await (cluster.replicas["IR"].snapshot(fresh=True) if has_snapshot else cluster.replicas["IR"].barrier())
        await cluster.stop("IR")
        cluster._make = Released
        cluster.launch("IR")
        await until(lambda: "IR" in cluster.failures)
        assert "switched to machine_version 2, and Released has 1" in str(cluster.failures["IR"])
        await deploy(cluster, Second, "IR")
        assert await pay(cluster.replicas["IR"]) == 18


@pytest.mark.trio
async def test_a_new_disk_gets_the_version_with_the_snapshot(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), Second) as cluster:
        await pay(cluster.replicas["CA"])
        await cluster.replicas["CA"].snapshot(fresh=True)
        await wipe(cluster, "IR")
        await cluster.replicas["CA"].replace_member("IR")
        await until(lambda: "IR" in cluster.replicas)
        assert await pay(cluster.replicas["IR"]) == 18


@pytest.mark.trio
@pytest.mark.parametrize("source", ["backup", "recover"])
async def test_a_backup_runs_each_command_under_its_own_version(configure, source):
    config = configure(1)
    async with opened(config, "CA", "old", Released) as replica:
        await pay(replica)
    async with opened(config, "CA", "old", Second) as replica:
        await until(lambda: replica.version_in_force == 2)
        assert await pay(replica) == 19
        await replica.backup("backup")
    if source == "recover":
        epaxos.recover(["old/CA"], "backup", force=True)
    epaxos.load_state("backup", copy := Second())
    assert copy.balance == 19
    restored = replace(config, cluster_id=epaxos.restore("backup", config, "CA", data="new/CA")["cluster_id"])
    async with opened(restored, "CA", "new", Second) as replica:
        assert await pay(replica) == 28


@pytest.mark.trio
async def test_frozen_dataclass_gets_its_version(autojump_clock, cluster_text):
    @dataclass(frozen=True)
    class Visits(epaxos.VersionedMachine):
        machine_version = 2
        versions: list[int] = field(default_factory=list)

        def apply(self, command):
            self.versions.append(self.version_in_force)
            return bytes(self.versions)

    async with running(small(cluster_text(1)), Visits) as cluster:
        assert await cluster.replicas["CA"].propose(b"visit") == bytes([2])


class Shop(epaxos.SqliteMachine, epaxos.VersionedMachine):
    def run(self, execute, command):
        execute("INSERT INTO paid VALUES (?, ?)", (command, self.version_in_force))


class SecondShop(Shop):
    machine_version = 2


@pytest.mark.trio
async def test_sqlite_repeats_a_write_from_before_the_switch_under_the_old_version(configure):
    """The start replays all into one transaction, which the last statement ends."""
    config = configure(1)
    async with opened(config, "CA", "data", Shop) as replica:
        await epaxos.sql(replica).execute("CREATE TABLE paid (id PRIMARY KEY, version)")
        await epaxos.sql(replica).run(1)
    async with opened(config, "CA", "data", SecondShop) as replica:
        await until(lambda: replica.version_in_force == 2)
        await epaxos.sql(replica).run(2)
        with pytest.raises(epaxos.Refused):
            await epaxos.sql(replica).execute("INSERT OR ROLLBACK INTO paid VALUES (2, 0)")
        await epaxos.sql(replica).run(3)
    async with opened(config, "CA", "data", SecondShop) as replica:
        assert list(await epaxos.sql(replica).query("SELECT * FROM paid")) == [(1, 1), (2, 2), (3, 2)]


def payments(rng):
    return b"%d" % rng.randrange(100), [], [b"k"]


def test_a_right_deploy_passes_its_tests():
    check_machine(Second, payments, previous=Released, count=20)
    simulate(Second, payments, previous=Released, seeds=range(2))


@pytest.mark.parametrize(
    ("machine", "previous", "advice"),
    [
        (Careless, Released, "While `version_in_force` is 1"),
        (Forgetful, Released, "from `machine_version = 2` on"),
        (Released, Second, "never goes back"),
    ],
)
def test_a_wrong_deploy_fails_its_test(machine, previous, advice):
    with pytest.raises(MachineFault, match=advice):
        check_machine(machine, payments, previous=previous, count=20)


def test_the_simulator_finds_new_code_that_ignores_the_version_in_force():
    with pytest.raises(MachineFault):
        simulate(Careless, payments, previous=Released, seeds=range(5))


@pytest.mark.trio
async def test_a_lost_voter_and_the_learner_on_its_new_disk_are_named_once(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), Released) as cluster:
        await pay(cluster.replicas["CA"])
        await deploy(cluster, Second, "CA")
        cluster._make = Released
        await wipe(cluster, "IR")
        await trio.sleep(10)
        assert cluster.replicas["CA"].status()["switch_awaits"] == ["VA", "IR"]


@pytest.mark.trio
@pytest.mark.parametrize(("seed", "deaf_s"), [(0, 0), (1, 0), (2, 9)])
async def test_switch_awaits_the_old_voters_of_a_latecomer_with_new_code(autojump_clock, cluster_text, seed, deaf_s):
    """The latecomer has run no command, so by itself it cannot tell its cluster from a new one."""
    async with open_cluster(small(cluster_text(3)), Released, seed=seed) as cluster:
        set_world(cluster)
        await start_early(cluster, "CA", "VA")
        await pay(cluster.replicas["CA"])
        await trio.sleep(5 + 0.37 * seed)
        cluster._make = Second
        if deaf_s:  # its own calls succeed, but no peer can call it and report
            cluster.network.listeners = Unlisted(cluster.network.listeners)
        await cluster.start("IR")
        await trio.sleep(deaf_s)
        cluster.network.listeners = dict(cluster.network.listeners)
        assert await pay(cluster.replicas["IR"]) == 20
        await trio.sleep(10)
        assert not cluster.failures and cluster.replicas["IR"].status()["switch_awaits"] == ["CA", "VA"]


@pytest.mark.trio
async def test_switch_of_a_new_cluster_does_not_await_a_voter_that_has_just_left(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), Second) as cluster:
        await until(lambda: not any(each.status()["switch_awaits"] for each in cluster.replicas.values()))
        await cluster.stop("IR", cancel=True)
        assert cluster.replicas["CA"].version_in_force == 1
        with trio.fail_after(LOOK_S):
            assert await pay(cluster.replicas["CA"]) == 9


@pytest.mark.trio
async def test_switch_of_a_new_cluster_does_not_await_a_voter_that_has_left_before_its_report(
    autojump_clock, cluster_text, monkeypatch
):
    report = Membership.report
    monkeypatch.setattr(Membership, "report", lambda self: Report() if self.roster.me.name == "IR" else report(self))
    async with running(small(cluster_text(3)), Second) as cluster:
        await cluster.stop("IR", cancel=True)
        with trio.fail_after(2 * LOOK_S):
            assert await pay(cluster.replicas["CA"]) == 9


@pytest.mark.trio
async def test_switch_of_an_unused_cluster_awaits_old_code_that_only_a_peer_has_heard(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), Released) as cluster:
        await deploy(cluster, Second, "CA")
        await trio.sleep(10)
        cluster.network.cut("VA", "IR")
        await cluster.stop("VA")
        await cluster.start("VA")
        await trio.sleep(15)
        assert not cluster.failures and await pay(cluster.replicas["VA"]) == 10


@pytest.mark.trio
@pytest.mark.parametrize("down_s", [2.2, 2.5, 3.4, 5, 5.2])
async def test_switch_of_an_unused_cluster_awaits_a_running_voter_whose_dial_backs_off(
    autojump_clock, cluster_text, down_s
):
    async with running(small(cluster_text(3), log_bytes=1 << 20), Released) as cluster:
        await trio.sleep(10)
        cluster._make = Second
        await cluster.stop("CA")
        await cluster.stop("VA")
        await trio.sleep(down_s)
        cluster.launch("CA")
        cluster.launch("VA")
        await trio.sleep(15)
        assert not cluster.failures and cluster.replicas["CA"].version_in_force == 1


@pytest.mark.trio
@pytest.mark.parametrize(("n", "is_cut"), [(1, False), (3, False), (3, True)])
@pytest.mark.usefixtures("unsaved_stops")
async def test_switch_awaits_a_read_replica_of_any_voter(autojump_clock, cluster_text, n, is_cut):
    """The voter that restarts last hears of the read replica a second late, or only through the other voters."""
    async with running(small(cluster_text(n)), Released) as cluster:
        await pay(cluster.replicas["CA"])
        cluster.add("SG")
        cluster.launch("SG", read_replica=True)
        await until(lambda: "SG" in cluster.replicas)
        if is_cut:
            cluster.network.cut("IR", "SG")
        cluster._make = Second
        for name in cluster.config.names:
            await cluster.stop(name)
            await trio.sleep(3)
            await cluster.start(name)
        await trio.sleep(15)
        assert not cluster.failures and cluster.replicas[name].status()["switch_awaits"] == ["SG"]
        await cluster.stop("SG")
        await until(lambda: cluster.replicas["CA"].version_in_force == 2)


@pytest.mark.trio
@pytest.mark.parametrize("phase_s", [0.1, 0.6])
async def test_switch_awaits_a_returning_read_replica_that_one_voter_has_never_met(
    autojump_clock, cluster_text, phase_s
):
    async with running(small(cluster_text(3), log_bytes=1 << 20), Released) as cluster:
        await pay(cluster.replicas["CA"])
        await cluster.stop("IR")
        cluster.add("SG")
        cluster.launch("SG", read_replica=True)
        await until(lambda: "SG" in cluster.replicas)
        cut_off(cluster, "SG")
        await cluster.stop("CA")
        await cluster.stop("VA")
        cluster._make = Second
        for name in "CA", "VA", "IR":
            cluster.launch(name)
        await trio.sleep(2.5)
        cluster.network.heal()
        cluster.network.cut("IR", "SG")
        await trio.sleep(15 + phase_s)
        await cluster.stop("SG")
        await trio.sleep(2)
        cluster._make = Released
        cluster.launch("SG", read_replica=True)
        await trio.sleep(15)
        assert not cluster.failures and cluster.replicas["IR"].status()["switch_awaits"] == ["a learner"]
        await cluster.stop("SG")
        await until(lambda: cluster.replicas["CA"].version_in_force == 2)


@pytest.mark.trio
@pytest.mark.parametrize("read_replica", [False, True])
async def test_switch_awaits_the_members_of_a_restore(configure, read_replica):
    async with opened(configure(1), "CA", "old", Released) as replica:
        await pay(replica)
        await replica.backup("backup")
    config = configure(2, "handshake_timeout_ms = 600000\n")
    config = replace(config, replicas=(config.replicas[0], replace(config.replicas[1], read_replica=read_replica)))
    config = replace(config, cluster_id=epaxos.restore("backup", config, "CA", data="new/CA")["cluster_id"])
    log, opening = io.StringIO(), trio.Event()

    async def run_newer():
        async with opened(config, "CA", "new", Second, log):
            await opening.wait()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_newer)
        await until(lambda: '"serving"' in log.getvalue())
        await trio.sleep(1.5 * LOOK_S)
        async with opened(config, "VA", "new", Released) as older:
            assert await older.read(b"?", stale=read_replica) == b"10"
            await trio.sleep(1.5 * LOOK_S)
            assert older.version_in_force == 1
        opening.set()
