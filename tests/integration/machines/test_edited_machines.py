"""A machine with `save` is edited without a version. It answers `OK`, so no result shows the edit."""

import json
import random
import re

import pytest
import trio

import epaxos
from epaxos.engine.apply.releases import RELEASES, RUNS_MAX
from epaxos.engine.snapshot.fetch import Transfer
from epaxos.engine.snapshot.merger import Merger
from epaxos.messages import FetchAny
from epaxos.node.observe.health import Health
from epaxos.runtime import sigterm
from tests.support.bank import Bank, Greedy, kill, paid, pay
from tests.support.cluster import running, small, until
from tests.support.members import join, restart

pytestmark = [pytest.mark.trio, pytest.mark.quick]


class Tidied(Bank):
    """Another release with the same behaviour."""


class Second(Bank):
    machine_version = 2

    @property
    def fee(self):
        return 9 if self.version_in_force >= 2 else 2


class Third(Bank):
    machine_version = 3


async def start(cluster, machine, *names, **options):
    """Start replicas, and return the error with which the first one refuses, or an empty text."""
    cluster._make = machine
    for name in names:
        cluster.launch(name, **options)
    await until(lambda: all(name in cluster.replicas or name in cluster.failures for name in names))
    await trio.sleep(1)
    refused = str(cluster.failures.get(names[0], ""))
    cluster.failures.clear()
    return refused


async def crash(cluster, *names):
    await trio.sleep(0.5)  # the applied records are written
    await cluster.stop(*names, cancel=True)


@pytest.mark.parametrize("voters", [1, 3])
async def test_edit_after_a_clean_stop_keeps_the_payments(autojump_clock, cluster_text, voters):
    async with running(small(cluster_text(voters)), Bank) as cluster:
        async with cluster.replicas["CA"].session() as session:
            await session.propose(b"a", writes=[b"a"], number=1)
        await cluster.stop()
        assert not await start(cluster, Greedy, *cluster.config.names)
        await pay(cluster, "b")
        assert await paid(cluster) == {"a": 98, "b": 91}
        assert not cluster.events("CA", "other_code")


async def test_stop_takes_no_snapshot_after_mere_queries_and_a_crash_then_refuses_nothing(autojump_clock, cluster_text):
    async with running(small(cluster_text(1)), Bank) as cluster:
        await pay(cluster, "a")
        for machine in Tidied, Bank:
            await cluster.stop()
            assert not await start(cluster, machine, "CA")
            assert await paid(cluster) == {"a": 98}
            assert cluster.replicas["CA"].status()["checkpoints"]["executed"] == 1
        await cluster.replicas["CA"].barrier()
        await crash(cluster)
        assert not await start(cluster, Greedy, "CA")


@pytest.mark.parametrize("voters", [1, 3])
async def test_edit_after_a_crash_of_all_is_refused_and_the_old_release_loses_nothing(
    autojump_clock, cluster_text, voters
):
    async with running(small(cluster_text(voters)), Bank) as cluster:
        names = cluster.config.names
        await pay(cluster, "a")
        await crash(cluster)
        cluster._make = Greedy
        for name in names:
            cluster.launch(name)
        await trio.sleep(60)
        refused = str(cluster.failures["CA"])
        assert "differs in the name of the class" in refused and "EPAXOS_RERUN=" in refused
        assert not cluster.replicas
        await cluster.stop()
        cluster.failures.clear()
        assert not await start(cluster, Bank, *names)
        assert await paid(cluster) == {"a": 98}


async def test_token_admits_one_edit_even_with_other_results(autojump_clock, cluster_text, monkeypatch):
    class Louder(Greedy):
        def apply(self, command):
            return super().apply(command).replace(b"OK", b"DONE")

    monkeypatch.setattr("epaxos.engine.snapshot.comparisons.SMALL_BYTES", -1)  # no snapshot in a quiet second
    async with running(small(cluster_text(1)), Bank) as cluster:
        await pay(cluster, "a")
        await crash(cluster)
        monkeypatch.setenv(*re.search("`(EPAXOS_RERUN)=(.+)`", await start(cluster, Louder, "CA")).groups())
        assert not await start(cluster, Louder, "CA")
        assert await paid(cluster) == {"a": 91}
        await crash(cluster)
        assert "another release" in await start(cluster, Tidied, "CA")
        monkeypatch.delenv("EPAXOS_RERUN")
        assert not await start(cluster, Louder, "CA")


async def test_write_that_was_acknowledged_just_before_a_crash_is_not_rewritten(autojump_clock, cluster_text):
    async with running(small(cluster_text(1)), Bank) as cluster:
        await pay(cluster, "a")
        image = cluster.disks["CA"].image()  # the applied record is still to come
        await cluster.stop(cancel=True)
        cluster.disks["CA"] = image
        for _ in range(2):
            assert "another release" in await start(cluster, Greedy, "CA")
        assert not await start(cluster, Bank, "CA")
        assert await paid(cluster) == {"a": 98}


@pytest.mark.parametrize("has_heard", [False, True])
async def test_write_that_no_voter_has_recorded_is_not_rewritten(autojump_clock, cluster_text, has_heard):
    """Without `has_heard`, IR has not even voted for it. It must not run it, and give its state to the others."""
    async with running(small(cluster_text(3)), Bank) as cluster:
        cluster._machine_for = lambda name: cluster._make
        names = cluster.config.names
        await cluster.replicas["CA"].barrier()
        if not has_heard:
            cluster.disks["IR"].stick()
        await pay(cluster, "a")
        await kill(cluster)
        for _ in range(2):
            await start(cluster, Greedy, *names)
            await until(lambda: len(cluster.failures) >= 2)
            assert all("another release" in str(each) for each in cluster.failures.values())
            await kill(cluster)
            cluster.failures.clear()
        assert not await start(cluster, Bank, *names)
        assert await paid(cluster) == {"a": 98}


async def test_instance_that_meets_its_unrecorded_write_fetches_for_its_next_start(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), Bank) as cluster:
        await pay(cluster, "a", "IR")
        await kill(cluster, "IR")
        cluster._make = Greedy
        cluster.launch("IR")
        await until(lambda: cluster.failures)
        assert isinstance(cluster.failures.pop("IR"), epaxos.StateFetched)
        assert not await start(cluster, Greedy, "IR")
        assert await paid(cluster, "IR") == {"a": 98}


async def test_crash_and_edit_cost_one_fetch_while_the_peers_write_on(autojump_clock, cluster_text):
    async with running(small(cluster_text(3), away_bytes=1 << 20), Bank) as cluster, trio.open_nursery() as nursery:
        cluster._machine_for = lambda name: cluster._make
        await kill(cluster, "IR")
        nursery.start_soon(keep_paying, cluster, "CA", set())
        await start(cluster, Tidied, "IR")
        await trio.sleep(3)
        await kill(cluster, "IR")
        assert not await start(cluster, Tidied, "IR") and await paid(cluster, "IR")
        assert len(cluster.events("IR", "other_code")) == 1
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_killed", [False, True])
async def test_edited_read_replica_starts_although_the_voters_rest(autojump_clock, cluster_text, is_killed):
    async with running(small(cluster_text(3)), Bank) as cluster:
        cluster.add("RR")
        assert not await start(cluster, Bank, "RR", read_replica=True)
        await pay(cluster, "a")
        await trio.sleep(1)
        await cluster.stop("RR", cancel=is_killed)
        assert not await start(cluster, Greedy, "RR", read_replica=True)
        assert json.loads(await cluster.replicas["RR"].read(b"?", stale=True)) == {"a": 98}
        assert bool(cluster.events("RR", "other_code")) == is_killed


@pytest.mark.parametrize("has_factory", [False, True])
async def test_edited_replica_starts_from_the_snapshot_of_a_peer(autojump_clock, cluster_text, has_factory):
    async with running(small(cluster_text(3)), Bank) as cluster:
        await pay(cluster, "a")
        await trio.sleep(1)
        cluster.disks["IR"].stick()  # its snapshot of the next checkpoint stays unfinished
        await cluster.replicas["CA"].snapshot(fresh=True)
        await cluster.stop("IR", cancel=True)
        cluster.disks["IR"].release()
        await pay(cluster, "b")
        if has_factory:
            cluster._machine_for = lambda name: Greedy
        assert not await start(cluster, Greedy, "IR")
        assert (await paid(cluster, "IR"))["a"] == 98
        assert cluster.events("IR", "other_code")


async def test_fetched_snapshot_follows_the_last_write_of_the_other_release(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), Bank) as cluster:
        cluster.machines["IR"].save = lambda: 1 / 0
        await pay(cluster, "a")
        await cluster.replicas["CA"].snapshot(fresh=True)
        await pay(cluster, "b")
        await crash(cluster, "IR")
        assert not await start(cluster, Greedy, "IR")
        assert await paid(cluster, "IR") == {"a": 98, "b": 98}


@pytest.mark.parametrize("keeps_own", [False, True])
async def test_source_repeats_no_offer_that_the_fetcher_cannot_use(
    autojump_clock, cluster_text, monkeypatch, keeps_own
):
    """IR lacks snapshot 1 too, but can use none before 2."""
    monkeypatch.setattr(Merger, "keeps_own", keeps_own)
    async with running(small(cluster_text(3)), Bank) as cluster:
        source, fetcher = (cluster.replicas[name].dispatcher.driver for name in ("CA", "IR"))
        await crash(cluster, "IR")
        fetcher.engine.checkpoints.fetch_from = 2
        sender, offered = source.engine.snapshot_transfer._sender, []
        for payment in "ab":
            await pay(cluster, payment)
            await cluster.replicas["CA"].snapshot(fresh=True)
            await trio.sleep(1)
            sender.on_room(fetcher.engine.me, fetcher.engine.checkpoints.room)
            offered.append(sender.answer(fetcher.engine.me, FetchAny(number=0, part=0), source.now_us()).number)
        assert offered == [1, 2]


async def test_other_machine_version_replays_and_hides_no_later_edit_of_the_first(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), Bank) as cluster:
        await pay(cluster, "a")
        for machine in Second, Bank, Second, Greedy:
            assert not cluster.events("IR", "other_code")
            await crash(cluster, "IR")
            assert not await start(cluster, machine, "IR")
            assert await paid(cluster, "IR") == {"a": 98}


@pytest.mark.parametrize("way", ["ignore_snapshot", "older log"])
async def test_any_release_replays_on_request_and_without_a_record(autojump_clock, cluster_text, monkeypatch, way):
    if way == "older log":
        monkeypatch.setattr("epaxos.engine.apply.releases.Releases.begin", lambda *_: {})
    async with running(small(cluster_text(1)), Bank) as cluster:
        await pay(cluster, "a")
        await crash(cluster)
        monkeypatch.undo()
        assert not await start(cluster, Tidied, "CA", ignore_snapshot=way == "ignore_snapshot")
        assert await paid(cluster) == {"a": 98}


async def test_rule_holds_after_more_deploys_than_the_record_keeps(autojump_clock, cluster_text):
    async with running(small(cluster_text(1)), Bank) as cluster:
        for number in range(RUNS_MAX + 2):
            await cluster.stop()
            assert not await start(cluster, (Tidied, Bank)[number % 2], "CA")
            await pay(cluster, str(number))
        await crash(cluster)
        assert "another release" in await start(cluster, Tidied, "CA")


async def test_higher_version_replays_the_writes_of_releases_beyond_the_record(
    autojump_clock, cluster_text, monkeypatch
):
    monkeypatch.setattr("epaxos.engine.apply.releases.RUNS_MAX", 1)
    async with running(small(cluster_text(1)), Bank) as cluster:
        await pay(cluster, "a")
        for machine in (Second, Third):
            await crash(cluster)
            assert not await start(cluster, machine, "CA")
        assert await paid(cluster) == {"a": 98}


@pytest.mark.parametrize("is_recorded", [False, True])
async def test_release_that_has_left_the_record_keeps_its_write(autojump_clock, cluster_text, monkeypatch, is_recorded):
    """Without a majority, no start runs the unrecorded write, and no stop takes a snapshot."""
    monkeypatch.setattr("epaxos.engine.apply.releases.RUNS_MAX", 2)
    async with running(small(cluster_text(3)), Bank) as cluster:
        await cluster.replicas["CA"].barrier()
        await pay(cluster, "a")
        await trio.sleep(is_recorded)
        await kill(cluster)
        for machine in (Second, Third) * 2:
            cluster._make = machine
            cluster.launch("CA")
            await trio.sleep(1)
            await kill(cluster, "CA")
        cluster._machine_for = lambda name: Greedy if name == "CA" else Bank
        await start(cluster, Bank, *cluster.config.names)
        assert await paid(cluster) == {"a": 98}


@pytest.mark.parametrize("ending", ["clean stop", "crash", "crash before the applied record"])
async def test_damaged_record_leaves_no_write_to_any_release(autojump_clock, cluster_text, monkeypatch, ending):
    async with running(small(cluster_text(1)), Bank) as cluster:
        await pay(cluster, "a")
        await {"clean stop": lambda _: cluster.stop(), "crash": crash}.get(ending, kill)(cluster)
        cluster.disks["CA"]._disk.damage(RELEASES)
        if ending != "clean stop":
            assert "no intact record" in await start(cluster, Greedy, "CA")
            monkeypatch.setenv(*re.search("`(EPAXOS_RERUN)=(.+)`", await start(cluster, Bank, "CA")).groups())
        assert not await start(cluster, Bank, "CA")
        await pay(cluster, "b")
        assert await paid(cluster) == {"a": 98, "b": 98}
        await crash(cluster)
        assert "differs in the name of the class" in await start(cluster, Greedy, "CA")


async def keep_paying(cluster, name, acknowledged):
    for number in range(10**6):
        if name in cluster.replicas:
            try:
                await pay(cluster, f"{name}{number}", name)
                acknowledged.add(f"{name}{number}")
            except epaxos.Rejected, epaxos.Unknown:
                pass
        await trio.sleep(0.05)


@pytest.mark.parametrize("seed", range(6))
async def test_clean_stops_under_load_leave_no_write_to_the_next_release(autojump_clock, cluster_text, seed):
    """Only IR has callers, and it stops last: after that, no majority could save their writes."""
    rng, acknowledged = random.Random(seed), set()
    async with running(small(cluster_text(3)), Bank) as cluster:
        for one, other in ("CA", "VA"), ("CA", "IR"), ("VA", "IR"):
            cluster.network.delay(one, other, us=rng.randrange(40_000))
            cluster.network.delay(other, one, us=rng.randrange(40_000))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_paying, cluster, "IR", acknowledged)
            for name in "CA", "VA":
                await trio.sleep(rng.uniform(0.5, 1))
                await cluster.stop(name)
            nursery.cancel_scope.cancel()
        await cluster.stop("IR")
        assert not await start(cluster, Greedy, "VA", "IR")
        found = await paid(cluster, "IR")
        assert acknowledged and {found[each] for each in acknowledged} == {98}


async def test_rolling_deploy_of_a_harmless_edit_under_load_needs_no_step(autojump_clock, cluster_text):
    acknowledged = set()
    async with running(small(cluster_text(3), away_bytes=1 << 20), Bank) as cluster:
        async with trio.open_nursery() as nursery:
            for name in cluster.config.names:
                nursery.start_soon(keep_paying, cluster, name, acknowledged)
            for name in cluster.config.names:
                await trio.sleep(1)
                await cluster.stop(name)
                assert not await start(cluster, Tidied, name)
            nursery.cancel_scope.cancel()
        for name in cluster.config.names:
            assert (await paid(cluster, name)).keys() >= acknowledged


async def test_fetch_of_a_learner_gives_way_to_the_last_snapshot_of_a_stop(autojump_clock, make_config, monkeypatch):
    monkeypatch.setattr(Transfer, "requests", lambda transfer, now_us: [])  # the fetch takes long
    async with running(make_config(1), Bank) as cluster:
        await pay(cluster, "a")
        await cluster.replicas["CA"].snapshot(fresh=True)
        join(cluster, "D")
        await until(lambda: " MB" in str(cluster.events("D", "fetching")))
        await pay(cluster, "b")
        await cluster.replicas["CA"].snapshot(fresh=True)
        await pay(cluster, "c")
        await restart(cluster, Greedy, "CA")
        assert not cluster.events("CA", "stopped_unsaved")
        assert await paid(cluster) == dict.fromkeys("abc", 98)


async def test_sole_replica_is_killed_after_a_quiet_second_and_starts_edited(autojump_clock, cluster_text):
    async with running(small(cluster_text(1)), Bank) as cluster:
        await pay(cluster, "a")
        await trio.sleep(3)
        await kill(cluster)
        assert not await start(cluster, Greedy, "CA")
        assert await paid(cluster) == {"a": 98}


async def sigterm_of(cluster, name):
    """Take the steps that the signal takes before the process dies."""
    node = cluster.replicas[name]._node
    (stop,) = (each for each in sigterm._stops if any(cell.cell_contents is node for cell in each.__closure__))
    await stop()


async def test_sigterm_is_no_crash_so_a_missed_write_costs_no_fetch(autojump_clock, cluster_text):
    async with running(small(cluster_text(3), away_bytes=1 << 20), Bank) as cluster:
        await pay(cluster, "a")
        await sigterm_of(cluster, "IR")
        await kill(cluster, "IR")
        await pay(cluster, "b")
        await cluster.stop("CA")
        assert not await start(cluster, Bank, "CA")
        assert not await start(cluster, Tidied, "IR")
        assert await paid(cluster, "IR") == {"a": 98, "b": 98}
        assert not cluster.events("IR", "other_code")


async def test_write_between_the_steps_of_sigterm_and_the_death_is_not_rewritten(autojump_clock, cluster_text):
    async with running(small(cluster_text(3)), Bank) as cluster:
        cluster._machine_for = lambda name: cluster._make
        await sigterm_of(cluster, "IR")
        await pay(cluster, "a", "IR")
        await kill(cluster, "IR")
        assert not await start(cluster, Greedy, "IR")
        assert await paid(cluster, "IR") == {"a": 98}


async def test_voter_that_returns_without_a_state_reopens_no_decided_comparison(autojump_clock, cluster_text):
    """CA is edited without a version, and is outvoted. VA then needs the snapshot of IR."""
    async with running(small(cluster_text(3)), Bank) as cluster:
        cluster._machine_for = lambda name: cluster._make
        await cluster.stop("CA")
        assert not await start(cluster, Greedy, "CA")
        await pay(cluster, "a")
        await cluster.replicas["IR"].snapshot(fresh=True)
        await until(lambda: "CA" in cluster.failures)
        cluster.failures.clear()
        await pay(cluster, "b", "VA")
        await crash(cluster, "VA")
        assert not await start(cluster, Greedy, "VA")
        assert await paid(cluster, "VA") == {"a": 98, "b": 98}


async def test_health_names_what_differs_between_the_releases_of_the_voters(autojump_clock, cluster_text):
    def health():
        return Health.of([each.status() for each in cluster.replicas.values()])

    async with running(small(cluster_text(3)), Bank) as cluster:
        for name in "CA", "VA", "IR":
            await cluster.stop(name)
            assert not await start(cluster, Tidied, name)
            assert await pay(cluster, name, name) == b"OK"
            if name != "IR":
                assert "CA runs another release, which differs in the module tests" in health().faults["IR"]
        await until(lambda: health().health == "healthy")
