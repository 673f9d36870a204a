"""`project`, and `save_state` of an object."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from itertools import pairwise

import pytest
import trio

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.engine.apply.log_position import Position
from epaxos.objects import changes
from epaxos.objects.service import projection
from epaxos.objects.service.projection import CALLS_MAX
from epaxos.testing import cluster
from epaxos.testing.fixtures import serve_object as serve_object
from tests.support.cluster import until
from tests.support.deploys import Shop, Workers, open_shop

READ_REPLICA = '[[replica]]\nname = "RR"\npeer = "127.0.0.1:7409"\nclient = "127.0.0.1:6409"\nread_replica = true\n'


class Meter(epaxos.Replicated):
    def __init__(self) -> None:
        self.counts = {"from the constructor": 1}
        self.total = 0

    @epaxos.writes("name")
    def count(self, name: str) -> None:
        self.counts[name] = self.counts.get(name, 0) + 1

    @epaxos.reads
    def names(self) -> list[str]:
        return list(self.counts)


class Table:
    """Counts the orders of `Shop.buy`, and remembers each transaction."""

    def __init__(self, orders=(), position=""):
        self.orders, self.position, self.states, self.history = Counter(orders), position, 0, []

    async def keep(self, shop):
        async for state, calls, position in epaxos.project(shop, after=self.position):
            self.position = position
            if state is not None:
                assert not calls
                self.orders = Counter(state.prices.keys())
                self.states += 1
            self.orders.update(call.arguments["order"] for call in calls if call.method == "buy")
            self.history.append((self.orders.copy(), self.position))

    async def check(self, shop):
        """No call may be under way."""
        await epaxos.caught_up(shop, lambda: self.position)
        assert self.orders == Counter(order for method, order in await shop.all() if method == "buy")


@asynccontextmanager
async def with_a_worker(monkeypatch):
    monkeypatch.setattr(Workers, "_work", lambda *_: trio.Event().wait())
    async with (
        open_shop(has_workers=True) as sites,
        epaxos.connect(Shop, sites.cluster.config, "CA", timeout_s=5) as shop,
        trio.open_nursery() as nursery,
    ):
        yield sites, shop, nursery
        nursery.cancel_scope.cancel()


async def buy_at_once(sites, *names):
    """Each site runs its own call first."""
    async with trio.open_nursery() as nursery:
        for name in names * 3:
            nursery.start_soon(sites.at[name].buy, next(sites.orders))


async def rest(sites):
    sites.is_open = sites.visits = False
    await trio.sleep(2.5)


@pytest.mark.trio
async def test_project_has_each_call_once_after_a_failover_and_from_each_position(autojump_clock, monkeypatch):
    monkeypatch.setattr(projection, "CALLS_MAX", 1)  # so that an update could end among the repeats
    async with with_a_worker(monkeypatch) as (sites, shop, nursery):
        nursery.start_soon((table := Table()).keep, shop)
        await until(lambda: table.states)
        await buy_at_once(sites, "CA", "VA", "IR")
        await rest(sites)
        sites.cluster.network.delay("CA", "VA", us=400_000)
        sites.cluster.network.delay("CA", "IR", us=400_000)
        await buy_at_once(sites, "CA")
        async with trio.open_nursery() as writers:
            writers.start_soon(buy_at_once, sites, "CA")
            await trio.sleep(0.6)
            writers.start_soon(buy_at_once, sites, "VA", "IR")
            await trio.sleep(0.3)
            writers.cancel_scope.cancel()
        await sites.stop("CA", kill=True)
        await buy_at_once(sites, "VA", "IR")
        await table.check(shop)
        assert table.states == 1
        moves = [at for at, (one, other) in enumerate(pairwise(table.history)) if one[1][:28] != other[1][:28]]
        for orders, position in table.history[moves[-1] : moves[-1] + 4]:
            async with trio.open_nursery() as restarted:
                restarted.start_soon((again := Table(orders, position)).keep, shop)
                await again.check(shop)
                restarted.cancel_scope.cancel()


@pytest.mark.trio
async def test_project_gives_a_position_after_a_quiet_failover_and_outlasts_an_outage(autojump_clock, monkeypatch):
    async with with_a_worker(monkeypatch) as (sites, shop, nursery):
        await rest(sites)
        nursery.start_soon((table := Table()).keep, shop)
        await until(lambda: table.states)
        await buy_at_once(sites, "VA")
        await table.check(shop)
        await sites.stop("CA", kill=True)
        await table.check(shop)
        assert table.states == 1
        await sites.stop(kill=True)
        await trio.sleep(10)
        await sites.start(Shop)
        await shop.buy(-1)
        await table.check(shop)


@pytest.mark.trio
async def test_project_repeats_no_call_after_a_position_that_names_an_earlier_checkpoint(autojump_clock, monkeypatch):
    """A replica gives such a position if the record with the checkpoint is damaged."""
    async with with_a_worker(monkeypatch) as (sites, shop, nursery):
        await rest(sites)
        first = Table()
        async with trio.open_nursery() as earlier:
            earlier.start_soon(first.keep, shop)
            await until(lambda: first.states)
            await buy_at_once(sites, "CA")
            await first.check(shop)
            earlier.cancel_scope.cancel()
        saved = Position.parse(first.position)
        table = Table(first.orders, saved._replace(checkpoint=saved.checkpoint - 1).text)
        nursery.start_soon(table.keep, shop)
        await buy_at_once(sites, "CA")
        await table.check(shop)
        await sites.stop("CA", kill=True)
        await buy_at_once(sites, "VA")
        await table.check(shop)


@pytest.mark.trio
async def test_project_does_not_go_back_to_a_state_before_a_call_that_it_cannot_know(autojump_clock, monkeypatch):
    async def take_a_snapshot_later():
        await trio.sleep(5)
        await sites.replica("CA").snapshot(fresh=True)

    async with open_shop(more=READ_REPLICA) as sites, trio.open_nursery() as nursery:
        await rest(sites)
        await sites.start(Shop, "RR")
        await until(lambda: "RR" in sites.at)
        updates = epaxos.project(sites.at["RR"], after="")
        await anext(updates)
        await sites.replica("CA").snapshot(fresh=True)
        await sites.at["CA"].buy(-1)
        while not (await anext(updates))[1]:
            pass
        monkeypatch.setattr(changes, "_outcomes", lambda entry, count: [epaxos.Unknown("it is lost")] * count)
        await sites.at["CA"].buy(-2)
        nursery.start_soon(take_a_snapshot_later)
        assert {-1, -2} <= (await anext(updates))[0].prices.keys()


@pytest.mark.trio
async def test_a_read_replica_pins_no_snapshot_after_its_fetch(autojump_clock):
    """It fetches from one voter, and then pulls from another. The first could give `project` no fresh snapshot."""

    def pinned():
        engines = {name: sites.replica(name).dispatcher.driver.engine for name in ("CA", "VA", "IR")}
        return [name for name, engine in engines.items() if engine.checkpoints.retention.snapshot_pins.numbers()]

    async def write():
        while True:
            await sites.at["CA"].buy(next(sites.orders))

    async with open_shop(more=READ_REPLICA) as sites, trio.open_nursery() as nursery:
        await sites.replica("CA").snapshot(fresh=True)
        nursery.start_soon(write)
        for name, delay_us in ("CA", 1_000_000), ("VA", 60_000), ("IR", 60_000):
            sites.cluster.network.delay(name, "RR", us=delay_us)
        await sites.start(Shop, "RR")
        await until(pinned)
        sites.cluster.network.delay("CA", "RR", us=100)
        await until(lambda: sites.count("state_fetched"))
        await trio.sleep(5)
        assert not pinned()
        nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_project_gives_the_state_for_a_call_that_it_cannot_know(autojump_clock, monkeypatch, caplog):
    async with cluster(Meter, sites=["CA"]) as sites:
        meter = sites.replicas["CA"]
        updates = epaxos.project(meter, after="")
        assert (await anext(updates))[0].counts == {"from the constructor": 1}
        monkeypatch.setattr(changes, "_outcomes", lambda entry, count: [epaxos.Unknown("it is lost")] * count)
        await meter.count("a")
        state, calls, _ = await anext(updates)
        assert (state.counts["a"], calls) == (1, []) and "it is lost" in caplog.text


@pytest.mark.trio
async def test_project_bounds_an_update_and_loses_nothing_when_cancelled(autojump_clock):
    async with cluster(Meter, sites=["CA"]) as sites:
        meter = sites.replicas["CA"]
        updates = epaxos.project(meter, after="")
        await anext(updates)
        async with trio.open_nursery() as nursery:
            for number in range(2 * CALLS_MAX):
                nursery.start_soon(meter.count, str(number))
        with trio.CancelScope() as scope:
            scope.cancel()
            await anext(updates)
        sizes = []
        while sum(sizes) < 2 * CALLS_MAX:
            sizes.append(len((await anext(updates))[1]))
        assert sum(sizes) == 2 * CALLS_MAX and max(sizes) < CALLS_MAX + 256


def test_project_blocks_or_is_awaited_as_its_handle_and_ends_with_the_block(serve_object):
    async def awaited():
        async with epaxos.connect(Meter, address) as meter:
            updates = epaxos.project(meter, after=position)
            with pytest.raises(TypeError, match="`async for`"):
                next(updates)
            await meter.count("b")
            _, (call,), _ = await anext(updates)
        return [call.arguments, *[each async for each in updates]]

    with epaxos.connect(Meter, address := serve_object(Meter)) as meter:
        updates = epaxos.project(meter, after="")
        next(updates)
        meter.count("a")
        _, (call,), position = next(updates)
        with pytest.raises(ValueError, match="not a position"):
            epaxos.project(meter, after="p1")
    assert [call.arguments, *updates] == [{"name": "a"}]
    assert asyncio.run(awaited()) == [{"name": "b"}]


def test_save_state_begins_a_cluster_with_the_data_of_an_object(tmp_path, cluster_text):
    class Lacking(epaxos.Replicated):
        machine_name = "Meter"
        count = Meter.count

    meter = Meter()
    counts = meter.counts = {"z": 1, "a": 2}
    meter.total = 0.5
    epaxos.save_state(meter, tmp_path / "backup")
    assert meter.counts is counts
    with pytest.raises(epaxos.MachineError, match="has no attribute 'counts'"):
        epaxos.load_state(tmp_path / "backup", Lacking())
    config = epaxos.Config.parse(cluster_text(1, ports=free_ports(2)))
    epaxos.restore(tmp_path / "backup", config, "CA", data=tmp_path / "CA")
    with epaxos.replicate(Meter, config, "CA", data=tmp_path / "CA", admin=False) as handle:
        handle.count("b")
        assert handle.names() == ["z", "a", "b"]
    meter.total = print
    with pytest.raises(TypeError, match=r"Meter\.total"):
        epaxos.save_state(meter, tmp_path / "other")
