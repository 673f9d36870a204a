"""A voter returns far behind, and the load of the others fits the leader's narrow links. In virtual time."""

from __future__ import annotations

import itertools
from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.bursts import MBIT, regions, succeeds, write
from tests.support.narrow import detail, miss, narrow

pytestmark = [pytest.mark.trio, pytest.mark.slow]


@asynccontextmanager
async def writing(cluster, name):
    """Let a site write a few bytes twice a second. Yield the seconds that each write has taken."""
    waits_s = []

    async def keep_writing():
        while True:
            waits_s.append(await write(cluster.replicas[name], name.encode()))
            await trio.sleep(0.5)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_writing)
        yield waits_s
        nursery.cancel_scope.cancel()


def around(site, names):
    return [pair for pair in itertools.permutations(names, 2) if site in pair]


@pytest.mark.parametrize(("protocol", "sites"), [("raft", 3), ("paxos", 3), ("vr", 3), ("zab", 3), ("raft", 5)])
async def test_returning_voter_gets_a_narrow_preferred_leader_replaced_for_good(autojump_clock, protocol, sites):
    async with regions(protocol, sites, preferred="A") as (cluster, names):
        leader, healthy, *_, returning = names
        await miss(cluster, returning, leader)
        narrow(cluster, around(leader, names))
        async with writing(cluster, healthy) as waits_s:
            await cluster.start(returning)
            await cluster.replicas[leader].propose(b"gap", writes=[b"gap"])
            assert await write(cluster.replicas[returning], b"own") < 40
            term = detail(cluster, healthy)["term"]
            await trio.sleep(20)
        assert max(waits_s) < 5 and detail(cluster, healthy)["term"] == term


GUARDS = {
    "all links": (3, lambda names: itertools.permutations(names, 2)),
    "its downlink": (5, lambda names: [(name, names[-1]) for name in names[:-1]]),
    "one link of three": (3, lambda names: [(names[0], names[-1])]),
    "one link of five": (5, lambda names: [(names[0], names[-1])]),
    "two links of five": (5, lambda names: [(names[0], name) for name in names[-2:]]),
}


@pytest.mark.parametrize("links", GUARDS)
async def test_returning_voter_disturbs_no_leader_whose_majority_would_gain_nothing(autojump_clock, links):
    sites, pairs = GUARDS[links]
    async with regions("raft", sites) as (cluster, names):
        leader, healthy, *_, returning = names
        await miss(cluster, returning, leader)
        narrow(cluster, [(leader, healthy)], 8 * MBIT)  # even over a wide link, padding takes some time
        narrow(cluster, pairs(names))
        term = detail(cluster, leader)["term"]
        await cluster.start(returning)
        async with writing(cluster, healthy) as waits_s:
            await trio.sleep(35)
        assert max(waits_s) < 1 and detail(cluster, leader)["term"] == term


async def test_narrow_leader_stays_if_the_returning_voter_has_a_narrow_downlink_too(autojump_clock):
    async with regions("raft", 5) as (cluster, names):
        leader, *others, returning = names
        await miss(cluster, returning, leader)
        narrow(cluster, [*around(leader, names), *((name, returning) for name in others)])
        term = detail(cluster, leader)["term"]
        await cluster.start(returning)
        await trio.sleep(35)
        assert detail(cluster, leader)["term"] == term


@pytest.mark.parametrize("protocol", ["raft", "vr", "zab"])  # votes after a gap make Paxos see slow commits at both
async def test_two_returning_voters_do_not_join_one_that_lost_the_leader(autojump_clock, protocol):
    async with regions(protocol, 5) as (cluster, (leader, _, cut_off, *returning)):
        await cluster.stop(returning[0])
        await miss(cluster, returning[1], leader)
        narrow(cluster, [(leader, name) for name in returning])
        for name in returning:
            await cluster.start(name)
        await trio.sleep(3)
        term = detail(cluster, leader)["term"]
        cluster.network.cut(leader, cut_off)
        await trio.sleep(30)
        assert detail(cluster, leader)["term"] == term


async def test_burst_beside_a_returning_voter_with_a_narrow_link_costs_no_election(autojump_clock):
    async with regions("raft") as (cluster, (leader, healthy, returning)):
        await miss(cluster, returning, leader)
        narrow(cluster, [(leader, returning)])
        narrow(cluster, [(leader, healthy)], 8 * MBIT)
        term = detail(cluster, leader)["term"]
        await cluster.start(returning)
        await trio.sleep(20)
        async with trio.open_nursery() as nursery:
            for at in range(80):
                key = b"%d" % at
                nursery.start_soon(succeeds, cluster.replicas[leader].propose(key.ljust(100_000), writes=[key]))
        await trio.sleep(10)
        assert detail(cluster, leader)["term"] == term


async def test_stop_of_the_leader_frees_a_voter_that_alone_has_a_narrow_link_to_it(autojump_clock):
    async with regions("raft") as (cluster, (leader, _, returning)):
        await miss(cluster, returning, leader)
        narrow(cluster, [(leader, returning)])
        await cluster.start(returning)
        assert not await succeeds(cluster.replicas[returning].propose(b"own", writes=[b"own"]))
        await cluster.stop(leader)
        assert await write(cluster.replicas[returning], b"own") < 10


async def test_two_voters_that_return_2_s_apart_do_not_make_wide_links_look_narrow(autojump_clock):
    async with regions("raft", 5) as (cluster, (leader, *healthy, first, second)):
        await cluster.stop(first)
        await miss(cluster, second, leader)
        narrow(cluster, [(leader, name) for name in healthy], 2 * MBIT)
        narrow(cluster, [(leader, first), (leader, second)])
        term = detail(cluster, leader)["term"]
        await cluster.start(first)
        await trio.sleep(2)
        await cluster.start(second)
        await trio.sleep(31)
        assert detail(cluster, leader)["term"] == term
