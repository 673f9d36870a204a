"""A burst on narrow links ends in a time proportional to its bytes, and flow control fails no load that fits."""

import itertools
import random
from dataclasses import replace

import pytest
import trio

from tests.mutants.flow import FLOW
from tests.mutants.leases import mutate
from tests.support.bursts import MBIT, Burst, measure, regions, succeeds, write
from tests.support.filler import filler

pytestmark = pytest.mark.trio

AXES = {"mbit": (1, 10), "burst_s": (6, 32), "kb": (2, 100, 900), "sites": (3, 5), "retry": (False, True)}


def pairs(burst):
    return set(itertools.combinations([(axis, getattr(burst, axis)) for axis in (*AXES, "narrow")], 2))


def sample(protocol):
    """Return bursts that have every pair of values of the axes. Long bursts come first, since they do more harm."""
    axes = AXES | {"narrow": ("all", "sender", "one", "peer", *["leader"] * (protocol == "raft"))}
    plain = Burst(protocol=protocol)
    grid = [replace(plain, **dict(zip(axes, values, strict=True))) for values in itertools.product(*axes.values())]
    random.Random(1).shuffle(grid)
    covers = {each: pairs(each) for each in grid if each.count < 10_000}
    chosen = [plain, replace(plain, retry=False)]
    while left := set().union(*covers.values()).difference(*map(pairs, chosen)):
        chosen.append(max(covers, key=lambda each: (len(covers[each] & left), each.burst_s)))
    others = {"rtt_ms": 300}, {"senders": 2}, {"senders": 2, "hot": True}, {"mbit": 10}, {"burst_s": 96}
    return [*chosen, *(replace(plain, **each) for each in others)]


HARDEST = [
    Burst(sites=5),
    Burst(sites=5, kb=900, retry=False),
    Burst(sites=5, senders=3, hot=True),
    Burst(burst_s=64, idle_s=8, senders=2),
    Burst(burst_s=96, barrier_s=5),
    Burst(burst_s=48, barrier_s=5, narrow="sender"),
]
SAMPLE = list(dict.fromkeys([*sample("epaxos"), *sample("raft"), *HARDEST]))


async def check(burst):
    """Send a burst, and hold it to the bounds of its kind."""
    figures = await measure(burst)
    print(f"{burst}: {figures}")
    if not burst.has_setting:
        again, sent, wait_s = 2.5, 3.5, 1.25 * burst.link_s
    elif burst.protocol == "raft":
        # A follower's batch crosses its link twice. No command is divided, and a write may wait for three of them.
        again, sent, wait_s = 2, 1.9, max(17, 3 * burst.link_s / burst.count + 1)
    elif burst.barrier_s:  # recoveries drop some batches, which are sent again
        again, sent, wait_s = 2, 2.5, 8
    else:
        again, sent, wait_s = 1.25, 1.9, 8
    assert figures.again <= again and figures.sent <= sent and figures.wait_s <= wait_s
    return figures


async def test_burst_crosses_links_once_delays_no_other_site_and_names_the_setting(autojump_clock):
    figures = await check(Burst(burst_s=48))  # a comparison becomes due meanwhile
    assert figures.sent < 1.1 and figures.wait_s < 1 and figures.warnings == 1


async def test_flight_bytes_lets_followers_write_during_a_burst_of_the_leader(autojump_clock):
    figures = await check(Burst(protocol="raft", narrow="leader", burst_s=20, has_setting=True))
    assert figures.warnings == 0


@pytest.mark.slow
@pytest.mark.parametrize("has_setting", [False, True], ids=["defaults", "setting"])
@pytest.mark.parametrize("burst", SAMPLE, ids=str)
async def test_sampled_burst_stays_within_its_bounds(autojump_clock, burst, has_setting):
    await check(replace(burst, has_setting=has_setting))


@pytest.mark.slow
async def test_burst_ends_while_another_site_keeps_conflicting_with_it(autojump_clock):
    assert (await check(Burst(barrier_s=2, narrow="sender"))).wait_s < 3


@pytest.mark.slow
async def test_burst_on_a_shared_key_ends_although_a_reconnect_has_emptied_one_link(autojump_clock):
    await check(Burst(sites=5, shared=True, idle_s=8, cut="AE", cut_s=0.5))


@pytest.mark.slow
@pytest.mark.parametrize("cut", ["AE", "ABCDE"])
async def test_burst_on_a_shared_key_ends_although_links_break_in_its_middle(autojump_clock, cut):
    await check(Burst(sites=5, shared=True, idle_s=8, cut=cut, cut_s=12))


@pytest.mark.slow
async def test_burst_on_a_shared_key_ends_although_one_link_is_much_wider(autojump_clock):
    await check(Burst(sites=5, shared=True, idle_s=8, burst_s=16, rates=(10, 1, 1, 1)))


@pytest.mark.slow
async def test_burst_on_a_shared_key_ends_although_all_links_differ(autojump_clock):
    figures = await measure(Burst(sites=5, shared=True, idle_s=8, rates=(1, 1.5, 2, 4)))
    # The second attempt begins after 16 s, and the site on the narrowest link then needs 32 s to receive it.
    assert figures.again <= 2.5 and figures.sent <= 3.5 and figures.wait_s <= 16 + 32


@pytest.mark.slow
async def test_recoveries_of_a_burst_fill_no_other_links(autojump_clock):
    assert (await check(Burst(sites=5, shared=True, idle_s=8, seed=2))).wait_s < 5


@pytest.mark.slow
async def test_burst_of_a_raft_follower_is_not_repeated_by_its_retries(autojump_clock):
    assert (await check(Burst(protocol="raft"))).sent < 1.7


@pytest.mark.slow
async def test_stream_of_twice_the_rate_of_the_links_leaves_a_bounded_backlog(autojump_clock):
    async with regions("raft") as (cluster, (leader, *_)), trio.open_nursery() as nursery:
        for wire in cluster.network.wires():
            wire.bytes_per_s, wire.window_bytes = MBIT, 1 << 18
        for key in (b"k%d" % at for at in range(150)):
            nursery.start_soon(succeeds, cluster.replicas[leader].propose(filler(100_000, key), writes=[key]))
            await trio.sleep(0.4)
        took_s = await write(cluster.replicas[leader], b"small")
    assert took_s < 35


@pytest.mark.slow
@pytest.mark.parametrize(("test", "mutant"), FLOW, ids=[mutant.name for _, mutant in FLOW])
async def test_removing_a_rule_of_flow_control_makes_a_test_fail(autojump_clock, test, mutant, monkeypatch):
    mutate(mutant, monkeypatch)
    with pytest.raises(AssertionError):
        await globals()[test](autojump_clock)


@pytest.mark.parametrize("fault", ["dead", "frozen", "disk", "narrow"])
async def test_failed_coordinator_of_a_long_batch_holds_its_key_briefly(autojump_clock, fault):
    async with regions("epaxos") as (cluster, _), trio.open_nursery() as nursery:
        for _ in range(4 if fault == "narrow" else 1):
            nursery.start_soon(succeeds, cluster.replicas["C"].propose(filler(900_000, b"k"), writes=[b"k"]))
        await trio.sleep(0 if fault == "narrow" else 0.05)
        cluster.disks["C"].sync_us = 5_000_000 * (fault == "disk")
        for other in "AB":
            if fault == "dead":
                cluster.network.cut("C", other)
            for wire in cluster.network.wires("C", other):
                wire.stalled, wire.bytes_per_s = fault == "frozen", MBIT if fault == "narrow" else None
        await trio.sleep(7.4 if fault == "narrow" else 0)  # until the first batch has arrived
        assert await write(cluster.replicas["A"], b"k") < 2
        nursery.cancel_scope.cancel()


LOADS = {
    "lone large": {"count": 1, "size_bytes": 900_000},
    "wide and far": {"count": 260, "rtt_ms": 300, "request_timeout_ms": 1_000},
    "edge of 1 Mbit/s": {"count": 115, "size_bytes": 10_000, "mbit": 1, "is_leader": True},
    "edge of 10 Mbit/s": {"count": 118, "mbit": 10, "is_leader": True},
    "edge, far": {"count": 114, "mbit": 10, "rtt_ms": 300, "is_leader": True},
    "edge, large": {"count": 12, "size_bytes": 900_000, "mbit": 10},
    "all disks slow": {"count": 200, "slow": 3, "sync_s": 1},
    "other disks slow": {"count": 200, "slow": 2, "sync_s": 2},
    "minority dead": {"count": 40, "minority": "dead"},
    "minority frozen": {"count": 40, "minority": "frozen"},
    "minority narrow": {"count": 40, "minority": "narrow"},
    "stream past the queue's limit": {"count": 160, "pause_s": 0.004, "rtt_ms": 300, "pending_bytes": 2 << 20},
    "small pipeline": {"count": 500, "size_bytes": 100, "rounds": 20},
    "large pipeline": {"count": 20, "size_bytes": 50_000, "rounds": 25},
}
"""Loads that end within their deadlines only if little or nothing holds them back."""


async def send_load(
    protocol, count, *, size_bytes=100_000, mbit=0, slow=0, sync_s=0, minority="", pause_s=0, rounds=1, **options
):
    at = 0 if options.pop("is_leader", False) else -1
    async with regions(protocol, **options) as (cluster, names), trio.open_nursery() as nursery:
        sender = cluster.replicas[names[at]]
        for wire in cluster.network.wires():
            wire.bytes_per_s = mbit * MBIT or None
        for name in names[:slow]:
            cluster.disks[name].sync_us = sync_s * 1_000_000
        if minority == "dead":
            await cluster.stop(names[1])
        for wire in [*cluster.network.wires(*names[:2]), *cluster.network.wires(*names[1:])] if minority else ():
            wire.stalled, wire.bytes_per_s = minority == "frozen", MBIT
        await write(sender, b"warm")
        await trio.sleep(5 * sync_s)

        async def send(key):
            for _ in range(rounds):
                await sender.propose(filler(size_bytes, key), writes=[key])

        for number in range(count):
            nursery.start_soon(send, b"k%d" % number)
            if pause_s:
                await trio.sleep(pause_s)


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
@pytest.mark.parametrize(
    "load", [pytest.param(name, marks=() if name == "wide and far" else pytest.mark.slow) for name in LOADS]
)
async def test_flow_control_fails_no_call_of_a_load_that_fits_its_deadline(autojump_clock, load, protocol):
    await send_load(protocol, **LOADS[load])
