"""A machine that gives other results than it has acknowledged, or than its peers give."""

import itertools
import json
import pickle
import re
from dataclasses import replace

import pytest
import trio

import epaxos
from epaxos.engine.epochs.configuration import Configuration
from epaxos.machines.opaque import checksum_of
from epaxos.node.backup.file import open_backup
from epaxos.node.backup.recover import Recovery
from epaxos.node.backup.survivors import Survivor
from tests.support.backups import back_up_stale, configure as configure, opened, without_threads
from tests.support.cluster import running, small, until
from tests.support.members import reset, wipe
from tests.support.tills import Till

pytestmark = pytest.mark.trio


class Unsaved(epaxos.StateMachine):
    """A command is an account, which gets `amount`."""

    def __init__(self):
        self.balances = {}

    def amount(self):
        return 10

    def apply(self, command):
        self.balances[command.decode()] = balance = self.balances.get(command.decode(), 0) + self.amount()
        return b"%d" % balance


class Ledger(Unsaved):
    def save(self):
        return [json.dumps(self.balances, sort_keys=True).encode()]

    def load(self, chunks):
        self.balances = json.loads(b"".join(chunks))


def booking(base, amounts):
    """Return a class whose machines take their amounts from one iterator."""
    return type("Edited", (base,), {"amount": lambda self: next(amounts)})


async def pay(cluster, name="CA", account=b"ann"):
    return await cluster.replicas[name].propose(account, writes=[account])


async def refusal(cluster, machine, *names):
    """Restart replicas, and return the error with which the first one refuses, or an empty text."""
    await cluster.stop(*names)
    cluster._make = machine
    for name in names:
        cluster.launch(name)
    await until(lambda: all(name in cluster.replicas or name in cluster.failures for name in names))
    return str(cluster.failures.pop(names[0], ""))


def accept(monkeypatch, refused):
    monkeypatch.setenv(*re.search("`(EPAXOS_RERUN)=(.+)`", refused).groups())


def in_doubt(cluster):
    reasons = {name: each.status()["not_ready_reason"] for name, each in cluster.replicas.items()}
    return sorted(name for name, why in reasons.items() if "no majority agrees" in why)


async def test_start_refuses_other_results_until_that_change_is_intended(autojump_clock, cluster_text, monkeypatch):
    async with running(small(cluster_text(1)), Unsaved) as cluster:
        await pay(cluster)
        entry = await anext(cluster.replicas["CA"].log())
        refused = await refusal(cluster, nine := booking(Unsaved, itertools.repeat(9)), "CA")
        assert entry.id in refused and "start the previous code" in refused
        assert not await refusal(cluster, Unsaved, "CA") and await pay(cluster) == b"20"
        accept(monkeypatch, refused)
        accept(monkeypatch, await refusal(cluster, nine, "CA"))  # the first token was for a shorter log
        assert not await refusal(cluster, nine, "CA") and cluster.machines["CA"].balances == {"ann": 18}
        assert [each.result async for each in cluster.replicas["CA"].log(follow=False)] == [b"9", b"18"]
        assert await refusal(cluster, booking(Unsaved, itertools.repeat(8)), "CA"), "the token admits no later edit"
        monkeypatch.delenv("EPAXOS_RERUN")
        assert not await refusal(cluster, nine, "CA") and len(cluster.events("CA", "code_differs")) == 1


@pytest.mark.usefixtures("unsaved_stops")
async def test_token_works_for_results_that_differ_at_each_start(autojump_clock, cluster_text, monkeypatch):
    async with running(small(cluster_text(1)), machine := booking(Ledger, itertools.count())) as cluster:
        await pay(cluster)
        accept(monkeypatch, await refusal(cluster, machine, "CA"))
        assert not await refusal(cluster, machine, "CA")


@pytest.mark.usefixtures("unsaved_stops")
async def test_start_accepts_a_result_in_another_order(autojump_clock, cluster_text):
    class Chatty(Ledger):
        def apply(self, command):
            super().apply(command)
            return json.dumps(self.balances).encode()

    async with running(small(cluster_text(1)), Chatty) as cluster:
        for account in b"zoe", b"ann":
            await pay(cluster, account=account)
        await cluster.replicas["CA"].snapshot(fresh=True)
        assert await pay(cluster) == b'{"zoe": 10, "ann": 20}'
        assert not await refusal(cluster, Chatty, "CA") and list(cluster.machines["CA"].balances) == ["ann", "zoe"]


@pytest.mark.usefixtures("unsaved_stops")
async def test_start_accepts_a_pickle_of_a_loaded_state(autojump_clock, cluster_text):
    class Pickles(Ledger):
        def apply(self, command):
            return pickle.dumps({"status": "ok", "order": self.balances.setdefault("ann", {"status": 1})})

    async with running(small(cluster_text(1)), Pickles) as cluster:
        await pay(cluster)
        await cluster.replicas["CA"].snapshot(fresh=True)
        await pay(cluster)
        assert not await refusal(cluster, Pickles, "CA")


async def test_first_replay_gives_an_older_record_its_checksums(autojump_clock, cluster_text, monkeypatch):
    async with running(small(cluster_text(1)), Unsaved) as cluster:
        with monkeypatch.context() as older:
            older.setattr("epaxos.engine.apply.results.Results.take", lambda self: [])
            await pay(cluster)
            await cluster.stop()
        assert not await refusal(cluster, Unsaved, "CA")
        assert await refusal(cluster, booking(Unsaved, itertools.repeat(9)), "CA")


async def test_new_database_is_not_filled_with_other_results(autojump_clock, cluster_text, tmp_path):
    class Doubling(Till):
        def apply(self, command):
            return super().apply(b"%d" % (2 * int(command)))

    async with running(small(cluster_text(1)), lambda: Till(tmp_path / "old")) as cluster:
        await pay(cluster, account=b"5")
        await cluster.machines["CA"].settled()
        assert not await refusal(cluster, lambda: Doubling(tmp_path / "old"), "CA"), "it runs no old command"
        assert "gives other results" in await refusal(cluster, lambda: Doubling(tmp_path / "new"), "CA")


async def test_doubt_outlasts_a_restart_and_ends_when_an_operator_decides(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), booking(Ledger, itertools.count(1))) as cluster:
        acknowledged = int(await pay(cluster))
        await cluster.replicas["CA"].snapshot(fresh=True)
        await until(lambda: len(in_doubt(cluster)) == 3)
        await cluster.stop()
        assert not await refusal(cluster, Ledger, "CA", "VA", "IR")
        for is_stale in True, False:
            with pytest.raises(epaxos.Rejected, match="reset-state --force"):
                await cluster.replicas["VA"].read(lambda machine: machine.balances, stale=is_stale)
        await cluster.stop("VA", "IR")
        for name in "VA", "IR":
            reset(cluster, name)
            cluster.launch(name)
        await until(lambda: len(cluster.failures) == 2)  # each has fetched a state, and needs a new machine
        await cluster.start("VA", "IR")
        await until(lambda: cluster.replicas["VA"].status()["ready"] and not in_doubt(cluster))
        assert int(await pay(cluster, "VA")) == acknowledged + 10


async def test_voter_that_returns_ends_the_doubt(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), Ledger) as cluster:
        await cluster.stop("IR")
        cluster.machines["VA"].balances["ann"] = 1
        await pay(cluster)
        await cluster.replicas["CA"].snapshot(fresh=True)
        await until(lambda: in_doubt(cluster) == ["CA", "VA"])
        await cluster.start("IR")
        await until(lambda: "VA" in cluster.failures and not in_doubt(cluster))
        assert "is not that of" in str(cluster.failures.pop("VA")) and await pay(cluster) == b"20"


@pytest.mark.usefixtures("unsaved_stops")
async def test_reset_voids_the_results_of_the_discarded_state(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), ten := booking(Ledger, itertools.repeat(10))) as cluster:
        await cluster.replicas["CA"].snapshot(fresh=True)
        await trio.sleep(1)
        cluster.machines["VA"].balances["ann"] = 1
        assert await pay(cluster, "VA") == b"11"
        await cluster.stop("VA")
        reset(cluster, "VA")
        await cluster.start("VA")
        await cluster.ended("VA")  # with a fetched snapshot, from before that command
        assert isinstance(cluster.failures.pop("VA"), epaxos.StateFetched) and not await refusal(cluster, ten, "VA")
        assert await pay(cluster, "VA") == b"20" and cluster.events("VA", "code_differs")
        assert await refusal(cluster, booking(Ledger, itertools.repeat(9)), "VA"), "only one replay goes unchecked"


class Pickling(Ledger):
    def save(self):
        return [pickle.dumps((self.balances, id(self)))]


class Naming(Ledger):
    def apply(self, command):
        return super().apply(command) + b"x" * next(self.lengths)

    lengths = itertools.count()


@pytest.mark.parametrize("machine", [Pickling, Naming])
async def test_replicas_serve_if_only_their_snapshots_or_only_their_results_differ(
    autojump_clock, cluster_text, machine
):
    async with running(small(cluster_text(3)), machine) as cluster:
        for _ in range(3):
            await pay(cluster)
            await cluster.replicas["CA"].snapshot(fresh=True)
            await trio.sleep(1)
        assert bool(cluster.events("CA", "states_differ")) == (machine is Pickling) and not in_doubt(cluster)


async def test_machine_without_save_compares_its_results(autojump_clock, cluster_text, monkeypatch):
    async with running(small(cluster_text(3)), Unsaved) as cluster:
        cluster.machines["VA"].balances["ann"] = 1
        await pay(cluster)
        await until(lambda: in_doubt(cluster) == ["VA"])
        assert await pay(cluster) == b"20" and not cluster.replicas["CA"].status()["checkpoints"]["snapshot_failure"]
        await cluster.stop("IR")
        await cluster.replicas["CA"].dispatcher.checkpoint(awaits_snapshot=False)
        await trio.sleep(1)
        assert in_doubt(cluster) == ["VA"], "a voter that was outvoted raises no doubt"
        await cluster.start("IR")
        accept(monkeypatch, await refusal(cluster, Unsaved, "VA"))
        assert not await refusal(cluster, Unsaved, "VA")
        await trio.sleep(2)
        assert await pay(cluster, "VA") == b"30" and not cluster.events("CA", "snapshot_failed")


async def test_new_member_ends_the_doubt_of_a_machine_without_save(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), Unsaved) as cluster:
        for amount, name in enumerate(("VA", "IR"), 1):
            cluster.machines[name].balances["ann"] = amount
        await pay(cluster)
        await until(lambda: len(in_doubt(cluster)) == 3)
        await wipe(cluster, "IR")
        await cluster.replicas["CA"].replace_member("IR")
        await until(lambda: "IR" in cluster.replicas and in_doubt(cluster) == ["VA"])
        assert await pay(cluster) == b"20"


async def restored(config, machine, source="backup", *, skips=False):
    """Pay ann twice, and restore a backup of that into `new`. Return the configuration and the id of the first."""
    async with opened(config, "CA", "old", machine) as replica:
        if machine is Ledger:
            await replica.propose(b"bob")
            await replica.snapshot(fresh=True)
        await replica.propose(b"ann", retry_s=60)
        await replica.propose(b"ann")
        first, _ = [each.id async for each in replica.log(follow=False) if each.payload == b"ann"]
        await (back_up_stale(replica, "backup") if machine is Ledger else replica.backup("backup"))
    if source == "recover":
        epaxos.recover(["old/CA"], "backup", force=True)
    report = epaxos.restore("backup", config, "CA", data="new/CA", skip=[first] * skips, force=True)
    return replace(config, cluster_id=report["cluster_id"]), first


async def balance(config, machine):
    async with opened(config, "CA", "new", machine) as replica:
        return await replica.read(lambda ledger: ledger.balances["ann"])


@pytest.mark.parametrize(("machine", "source"), [(Unsaved, "backup"), (Ledger, "backup"), (Ledger, "recover")])
@pytest.mark.usefixtures("unsaved_stops")
async def test_restore_refuses_other_results_and_previous_code_starts(configure, monkeypatch, machine, source):
    """The edit is outside of the release, as that of a library is."""
    config, first = await restored(configure(1), machine, source)
    with monkeypatch.context() as edited, pytest.raises(epaxos.MachineError, match=f"other results .*{first}"):
        edited.setattr(machine, "amount", lambda self: 9)
        await balance(config, machine)
    assert await balance(config, machine) == 20


async def test_restore_runs_changed_code_once_that_is_intended(configure, monkeypatch):
    config, _ = await restored(configure(1), Ledger)
    monkeypatch.setattr(Ledger, "amount", lambda self: 9)
    with pytest.raises(epaxos.MachineError) as refused:
        await balance(config, Ledger)
    accept(monkeypatch, str(refused.value))
    assert await balance(config, Ledger) == 18


async def test_restore_lets_a_skip_change_later_results(configure):
    config, _ = await restored(configure(1), Ledger, skips=True)
    assert await balance(config, Ledger) == 10


def demanded(backup):
    """Return the balances that a restore of this backup would insist on."""
    checked = [each for _, each in backup.logged() if each.checksum is not None]
    return [next(n for n in range(100) if checksum_of(each.batch, [b"%d" % n]) == each.checksum) for each in checked]


def recovered(cluster, *names):
    founding, disks = Configuration.founding("epaxos", cluster.config.names), cluster.disks
    images = {name: disks[name].image() for name in names}
    survivors = [Survivor(name, disk.id, disk.incarnation, founding, disk._disk) for name, disk in images.items()]
    return Recovery(survivors).backup(cluster="", machine="", secret="", created_us=0, cluster_version=12)


async def test_recovery_checks_results_that_only_one_survivor_has(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), Unsaved) as cluster:
        await pay(cluster)
        await cluster.stop("IR")
        await pay(cluster)
        await cluster.stop("CA", "VA")
        assert demanded(recovered(cluster, "IR", "CA")) == demanded(recovered(cluster, "CA", "IR")) == [10, 20]


async def test_recovery_demands_no_result_on_which_survivors_differ(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), Unsaved) as cluster:
        await pay(cluster, account=b"bob")
        cluster.machines["VA"].balances["ann"] = 1
        await pay(cluster)
        await until(lambda: in_doubt(cluster) == ["VA"])
        await cluster.stop("CA", "VA", "IR")
        assert demanded(recovered(cluster, "VA", "CA", "IR")) == [10]


async def test_recovery_demands_no_result_of_a_discarded_state(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), Ledger) as cluster:
        await cluster.replicas["CA"].snapshot(fresh=True)
        await trio.sleep(1)
        cluster.machines["VA"].balances["ann"] = 1
        await pay(cluster, "VA")
        await cluster.stop("VA")
        reset(cluster, "VA")
        await cluster.start("VA")
        await cluster.ended("VA")  # with a fetched snapshot, before the replay that would correct the result
        del cluster.failures["VA"]
        assert demanded(recovered(cluster, "VA")) == []


async def test_backup_demands_no_result_of_a_replica_in_doubt(autojump_clock, cluster_text, tmp_path):
    async with running(small(cluster_text(3)), Unsaved) as cluster:
        cluster.machines["VA"].balances["ann"] = 1
        await pay(cluster)
        await until(lambda: in_doubt(cluster) == ["VA"])
        with without_threads():
            await cluster.replicas["VA"].backup(tmp_path / "backup")
        with open_backup(tmp_path / "backup") as backup:
            assert demanded(backup) == []
