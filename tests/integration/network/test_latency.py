"""Despite one fault and traffic on other keys, and some seconds after a burst, a command takes its usual round trips.

docs/reference/topology.md has those bounds. All sites are equally far apart, so no fault leaves only farther ones.
docs/explanation/hot-keys.md has the bounds for a key that all sites write while one link is cut.
"""

import itertools
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

import pytest
import trio

import epaxos
from epaxos.testing.virtual.cluster import open_cluster
from tests.conftest import NAMES
from tests.support.cluster import linked, set_world, until
from tests.support.filler import filler
from tests.support.pairs import Pairs

pytestmark = pytest.mark.trio

ROUND_TRIP_S = 0.2
LEADER = "CA"
SPARE = 0.25
"""The share of a round trip that syncs and the pace of batches may add."""
AFTER_S = 3
"""The time since a burst, or since a fault that takes the others a moment to notice."""


class Sink(epaxos.StateMachine):
    def apply(self, command):
        return b""

    def save(self):
        return []

    def load(self, chunks):
        pass


async def inject(cluster, fault, victim):
    network, disk = cluster.network, cluster.disks[victim]
    wires = [(network.wire(victim, each), network.wire(each, victim)) for each in cluster.replicas if each != victim]
    if fault in ("crash", "restart"):
        await cluster.stop(victim, cancel=True)
    if fault == "restart":
        cluster.launch(victim)
    elif fault == "hung disk":
        disk.stick()
    elif fault == "slow disk":
        disk.sync_us = 500_000
    elif fault == "half-open link":
        network.ends[LEADER, victim][1].lose()
    elif fault == "cut link":  # not one of the leader, whose other end would answer no command
        network.cut(cluster.config.names[1], victim)
    for out, into in wires:
        if fault == "silence":
            out.stall()
            into.stall()
        elif fault == "narrow links":
            out.bytes_per_s = into.bytes_per_s = 20_000


async def send(cluster, name, command, key):
    with suppress(epaxos.Rejected, epaxos.Unknown, KeyError):
        await cluster.replicas[name].propose(command, writes=[key])


async def keep_sending(cluster, nursery, traffic):
    for number in itertools.count():
        name = cluster.config.names[number % cluster.config.n]
        key = b"hot" if traffic == "a hot key" else b"other %d" % number
        nursery.start_soon(send, cluster, name, filler(20_000 if traffic == "large values" else 10), key)
        await trio.sleep(0.67 * ROUND_TRIP_S)


async def burst(cluster, kind, names):
    count, size = {"none": (0, 0), "many commands": (200, 10), "many bytes": (10, 200_000)}[kind]
    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(send, cluster, names[number % len(names)], filler(size), b"burst %d" % (number % 50))
            await trio.sleep(0.02 * (number % 10 == 0))


async def judge(cluster, name, command):
    replica, keys = cluster.replicas[name], [b"%b %d" % (name.encode(), number) for number in range(2)]
    for _ in range(3):
        began_s = trio.current_time()
        if command == "read":
            await replica.read(b"", reads=keys[:1])
        else:
            await replica.propose(b"", writes=keys[: 1 + (command == "write of two keys")])
        took = (trio.current_time() - began_s) / ROUND_TRIP_S
        allowed = 1 if cluster.config.protocol == "epaxos" or name == LEADER else 2
        assert took <= allowed + SPARE, f"a {command} at {name} took {took:.2f} round trips"
        await trio.sleep(0.6 * ROUND_TRIP_S)


@asynccontextmanager
async def far_apart(config, protocol, seed):
    """Yield a cluster that is ready, and a nursery for its load."""
    config = replace(config, protocol=protocol, leader=replace(config.leader, preferred=LEADER))
    with trio.fail_after(120):
        async with open_cluster(config, Sink, seed=seed) as cluster, trio.open_nursery() as nursery:
            set_world(cluster)
            cluster.network.delay(us=round(ROUND_TRIP_S * 1e6 / 2))
            await cluster.start()
            await linked(cluster)
            await until(lambda: all(replica.status()["ready"] for replica in cluster.replicas.values()))
            yield cluster, nursery
            nursery.cancel_scope.cancel()


async def run(config, case, seed):
    async with far_apart(config, case["protocol"], seed) as (cluster, nursery):
        nursery.start_soon(keep_sending, cluster, nursery, case["traffic"])
        await trio.sleep(1)
        *healthy, victim = config.names
        if case["fault began"] == "before the burst":
            await inject(cluster, case["fault"], victim)
        await burst(cluster, case["burst"], healthy)
        await trio.sleep(AFTER_S)
        if case["fault began"] == "just now":
            await inject(cluster, case["fault"], victim)
        async with trio.open_nursery() as judges:
            for name in healthy:
                judges.start_soon(judge, cluster, name, case["command"])


@pytest.mark.parametrize(("voters", "kinds"), [(3, 2), *(pytest.param(n, 3, marks=pytest.mark.slow) for n in (3, 5))])
async def test_a_command_takes_no_more_round_trips_than_the_manual_says(
    autojump_clock, make_config, chance, voters, kinds
):
    pairs = Pairs(
        fault=("crash", "restart", "hung disk", "slow disk", "silence", "half-open link", "cut link", "narrow links"),
        traffic=("large values", "a hot key", "small values")[:kinds],
        burst=("many commands", "many bytes", "none")[:kinds],
        command=("write", "read", "write of two keys")[:kinds],
        protocol=("epaxos", "raft"),
        **{"fault began": ("before the burst", "just now")},
    )
    for case in pairs.cases(seed=chance):
        print(case)
        await run(make_config(voters), case, chance)
        pairs.count(**case)
    pairs.check()


async def write_one_key(cluster, seconds):
    """Let all sites write one key in turn. Return the most round trips that a write took at each."""
    names = cluster.config.names
    slowest = dict.fromkeys(names, 0.0)

    async def write(name):
        began_s = trio.current_time()
        await cluster.replicas[name].propose(b"", writes=[b"hot"])
        slowest[name] = max(slowest[name], (trio.current_time() - began_s) / ROUND_TRIP_S)

    async with trio.open_nursery() as writers:
        with trio.move_on_after(seconds):
            for name in itertools.cycle(names):
                writers.start_soon(write, name)
                await trio.sleep(1.34 * ROUND_TRIP_S / len(names))
    return slowest


def cut_links():
    """Yield the cases of a cut. The first three meet each link of three voters, and each way to fail."""
    ways = ("is refused", "is silent", "is silent one way")
    quick = [*zip(itertools.combinations(NAMES[:3], 2), ways, strict=True)]
    yield from (pytest.param("epaxos", 3, *each, id=f"{'-'.join(each[0])} {each[1]}") for each in quick)
    yield "raft", 3, NAMES[1:3], ways[1]
    for voters, links in (3, itertools.permutations(NAMES[:3], 2)), (5, itertools.combinations(NAMES[:5], 2)):
        for each in itertools.product(links, ways):
            if voters > 3 or each not in quick:
                yield pytest.param("epaxos", voters, *each, marks=pytest.mark.slow)


@pytest.mark.parametrize(("protocol", "voters", "link", "way"), list(cut_links()))
async def test_a_cut_link_costs_a_key_of_all_sites_no_more_than_the_manual_says(
    autojump_clock, make_config, chance, protocol, voters, link, way
):
    async with far_apart(make_config(voters), protocol, chance) as (cluster, nursery):
        await write_one_key(cluster, AFTER_S)  # the fixed quorum is chosen
        if way == "is refused":
            nursery.start_soon(inject_later, partial(cluster.network.cut, *link))
        for ends in {"is silent": (link, link[::-1]), "is silent one way": (link,)}.get(way, ()):
            nursery.start_soon(inject_later, cluster.network.wire(*ends).stall)
        first, later = await write_one_key(cluster, AFTER_S), await write_one_key(cluster, AFTER_S)
    at_an_end = 2 if protocol == "raft" else 9 if way == "is silent one way" else 5
    assert max(first.values()) <= (2 if protocol == "raft" else 9) + SPARE, first
    assert all(took <= (at_an_end if name in link else 2) + SPARE for name, took in later.items()), later


async def inject_later(fault):
    """Inject the fault while writes are in flight."""
    await trio.sleep(2 * ROUND_TRIP_S)
    fault()
