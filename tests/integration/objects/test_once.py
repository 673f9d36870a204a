"""`writes(once=…)` at three sites."""

from contextlib import suppress
from dataclasses import dataclass

import pytest
import trio

import epaxos
from epaxos.objects.service.once import ONCE_SINCE
from epaxos.testing import cluster
from tests.support.cluster import until

pytestmark = pytest.mark.trio


@dataclass
class Order:
    number: int
    status: str


class Shop(epaxos.Replicated):
    def __init__(self) -> None:
        self.orders: dict[str, list[Order]] = {}

    @epaxos.writes("show", once="key", keep_s=3600)
    def hold(self, show: str, key: str) -> Order:
        orders = self.orders.setdefault(show, [])
        orders.append(Order(len(orders), "held"))
        if show == "faulty":
            raise KeyError("after the change")
        return orders[-1]

    @epaxos.writes("show")
    def sell(self, show: str) -> None:
        for order in self.orders.get(show, ()):
            order.status = "sold"

    @epaxos.reads
    def count(self) -> int:
        return sum(map(len, self.orders.values()))


async def test_a_repeat_gets_the_first_outcome_at_any_site_until_keep_s_is_over(autojump_clock):
    async with cluster(Shop, round_trip_ms=60) as sites:
        ca, va = sites.replicas["CA"], sites.replicas["VA"]
        await ca.hold("jazz", "k")
        await ca.sell("jazz")
        assert await va.hold(key="k", show="jazz") == Order(0, "held")
        for shop in ca, va:
            with pytest.raises(KeyError, match="after the change"):
                await shop.hold("faulty", "f")
        await epaxos.replica_of(ca).snapshot(fresh=True)
        await sites.replace_disk("IR")
        await sites.advance(minutes=55)
        assert await sites.replicas["IR"].hold("jazz", "k") == Order(0, "held")
        await sites.advance(minutes=6)
        assert [await shop.hold("jazz", "k") for shop in (va, ca)] == [Order(1, "held")] * 2
        assert await va.count() == 3


async def test_one_request_under_three_keys_runs_once(autojump_clock):
    async def hold(shop, show):
        with suppress(epaxos.Refused):
            held.append(await shop.hold(show, "k"))

    held = []
    async with cluster(Shop, round_trip_ms=60) as sites:
        for shop in sites.replicas.values():
            await shop.sell("")  # the opening of a session would put the calls into one order
        await trio.sleep(1)
        async with trio.open_nursery() as nursery:
            for name, shop in sites.replicas.items():
                nursery.start_soon(hold, shop, name)
        assert len(held) == 1 and [await shop.count() for shop in sites.replicas.values()] == [1, 1, 1]


async def test_requests_with_other_keys_do_not_conflict(autojump_clock):
    async def hold(shop, show):
        for number in range(10):
            await shop.hold(show, f"{show} {number}")

    async with cluster(Shop, round_trip_ms=60) as sites:
        logs = [epaxos.replica_of(shop) for shop in sites.replicas.values()]
        async with trio.open_nursery() as nursery:
            for name, shop in sites.replicas.items():
                nursery.start_soon(hold, shop, name)
        orders = [[entry.id async for entry in log.log(follow=False)] for log in logs]
        assert orders[0] != orders[1] and sorted(orders[0]) == sorted(orders[1])


async def test_follow_gives_a_repeat_as_refused(autojump_clock):
    async with cluster(Shop, sites=["CA"]) as sites:
        shop = sites.replicas["CA"]
        calls = epaxos.follow(shop, after="")
        for _ in range(2):
            await shop.hold("jazz", "k")
        first, repeat = await anext(calls), await anext(calls)
        assert (first.result, first.error) == (Order(0, "held"), None)
        assert (repeat.result, type(repeat.error)) == (None, epaxos.Refused)


async def test_once_waits_for_the_end_of_the_upgrade(autojump_clock, monkeypatch):
    for module in "node.assembly", "testing.virtual.disk":
        monkeypatch.setattr(f"epaxos.{module}.SCHEMA_VERSION", ONCE_SINCE - 1)
    async with cluster(Shop, round_trip_ms=60) as sites:
        monkeypatch.undo()
        for name in "CA", "VA", "IR":
            await sites.stop(name)
            await sites.start(name)
        shop = sites.replicas["CA"]
        async with trio.open_nursery() as nursery:
            for _ in range(20):  # they share commands with the call below, and must not share its fate
                nursery.start_soon(shop.sell, "jazz")
            with pytest.raises(epaxos.Rejected, match=r"too_new.*Shop\.hold has `once`.*finish-upgrade"):
                await shop.hold("jazz", "k")
        await until(lambda: not epaxos.replica_of(shop).finish_upgrade())
        await until(lambda: epaxos.replica_of(shop).dispatcher.driver.rollback_check.version.agreed == ONCE_SINCE)
        assert [await shop.hold("jazz", "k") for _ in range(2)] == [Order(0, "held")] * 2
