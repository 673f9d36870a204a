"""A healthy majority sets the pace, although a lasting load exceeds the links of the other sites (R13)."""

import itertools
from contextlib import asynccontextmanager

import pytest
import trio

from epaxos.engine.snapshot import rivals
from tests.support.bursts import MBIT, Counts, regions, succeeds
from tests.support.cluster import until
from tests.support.filler import filler
from tests.support.thin import THIN_TRANSFER_S, TRANSFERS, Scene, draw, play

pytestmark = pytest.mark.trio


async def test_thin_site_delays_no_checkpoint_of_a_new_epoch(autojump_clock):
    figures = await play(Scene(mbit=2, kb=500, excess=2, load_s=32, event="new epoch", at_s=12, is_busy=True))
    assert figures.wait_s <= 2 and not figures.not_ready_s


async def test_near_site_that_overloads_its_own_links_delays_no_other_keys(autojump_clock):
    scene = Scene(loaded="thin", is_near=True, barrier="keyless", barrier_s=2, mbit=0.5, excess=2, load_s=30)
    assert (await play(scene)).wait_s <= 2


@pytest.mark.slow
async def test_site_that_overloads_its_own_links_delays_no_majority_that_only_reads(autojump_clock):
    scene = Scene(loaded="thin", writers=0, mbit=0.5, excess=1.2, kb=225, buffer_kb=4_096, barrier_s=3, load_s=50)
    assert (await play(scene)).wait_s <= 2


@pytest.mark.parametrize(
    "transfer", [TRANSFERS[0], *(pytest.param(each, marks=pytest.mark.slow) for each in TRANSFERS[1:])]
)
async def test_transfer_leaves_a_thin_source(autojump_clock, transfer):
    figures = await play(Scene(mbit=2, kb=300, excess=2, load_s=10, transfer=transfer))
    assert figures.transfer_s <= 8 and figures.wait_s <= 3 and figures.lag_s <= 2


@pytest.mark.slow
async def test_read_replica_leaves_a_voter_that_receives_the_log_slowly(autojump_clock):
    async with regions("epaxos") as (cluster, (thin, *healthy)):
        cluster.add("R")
        for name in healthy:
            cluster.network.wire(name, thin).bytes_per_s = MBIT
            cluster.network.delay(name, "R", us=40_000)
        cluster.launch("R", read_replica=True)
        for at in range(40):
            await cluster.replicas[healthy[0]].propose(filler(150_000, str(at).encode()), writes=[b"k"])
            await trio.sleep(0.3)
        assert "30" not in cluster.machines[thin].counts and "37" in cluster.machines["R"].counts


class Heavy(Counts):
    """Has a snapshot that takes minutes on a thin link."""

    def save(self):
        return [*super().save(), *[filler(100_000)] * 60]


@pytest.mark.slow
async def test_voter_that_fetches_from_a_thin_site_keeps_its_vote(autojump_clock, monkeypatch):
    monkeypatch.setattr(rivals, "TRIAL_BYTES_MAX", 0)  # or the fetch would move to the healthy site, and end at once
    async with regions("epaxos", machine=Heavy, away_bytes=0, log_bytes=0, checkpoint_bytes=1 << 20) as (
        cluster,
        names,
    ):
        thin, healthy, returning = names
        await cluster.stop(returning)
        for _ in range(6):
            await cluster.replicas[healthy].propose(filler(700_000, b"large"), writes=[b"large"])
        for pair in itertools.permutations(names, 2):
            if thin in pair:
                cluster.network.wire(*pair).bytes_per_s = MBIT // 4
        cluster.network.cut(healthy, returning)
        cluster.launch(returning)
        await until(lambda: f"MB from {thin}" in str(cluster.events(returning, "fetching")))
        cluster.network.heal()
        await trio.sleep(3)
        outcomes = []

        async def write(name, key, size_bytes):
            is_done = await succeeds(cluster.replicas[name].propose(filler(size_bytes, key), writes=[key]))
            if name == healthy:
                outcomes.append(is_done)

        async with trio.open_nursery() as nursery:
            for at in range(30):
                nursery.start_soon(write, healthy, b"%d" % at, 64_000)
                for name in names:  # the hot key makes the protocol ask for a fixed quorum
                    nursery.start_soon(write, name, b"hot", 0)
                await trio.sleep(1)
        assert all(outcomes)
        assert cluster.events(thin, "change_postponed") or cluster.events(healthy, "change_postponed")


@asynccontextmanager
async def fetching(bytes_per_s, sites=3):
    """Start a voter that must fetch a snapshot, on links of that rate."""
    async with regions("epaxos", sites, machine=Heavy, away_bytes=0, log_bytes=0, checkpoint_bytes=1 << 20) as (
        cluster,
        (*peers, returning),
    ):
        await cluster.stop(returning)
        for _ in range(6):
            await cluster.replicas[peers[0]].propose(filler(700_000, b"large"), writes=[b"large"])
        await trio.sleep(5)
        for name in peers:
            cluster.network.wire(name, returning).bytes_per_s = bytes_per_s
        cluster.launch(returning)
        yield cluster, peers, returning


@pytest.mark.slow
@pytest.mark.usefixtures("unsaved_stops")
async def test_fetch_leaves_a_source_that_turns_thin_after_its_rival_has_lost(autojump_clock):
    async with fetching(14 * MBIT) as (cluster, peers, returning):

        def sources():
            return [name for name in peers if f"MB from {name}" in str(cluster.events(returning, "fetching"))]

        await until(sources)
        await trio.sleep(1)
        cluster.network.wire(*sources(), returning).bytes_per_s = MBIT // 2
        await until(lambda: sources() == peers or returning in cluster.failures)
        assert sources() == peers


@pytest.mark.slow
@pytest.mark.usefixtures("unsaved_stops")
async def test_rivals_among_equal_peers_add_little_to_a_fetch(autojump_clock, monkeypatch):
    tried_bytes, on_part = [], rivals.Rivals.on_part

    def counted(self, peer, part, now_us):
        if rival := on_part(self, peer, part, now_us):
            tried_bytes.append(len(part.data))
        return rival

    monkeypatch.setattr(rivals.Rivals, "on_part", counted)
    async with fetching(8 * MBIT, sites=7) as (cluster, _, returning):
        await until(lambda: returning in cluster.failures)
    assert 0 < sum(tried_bytes) < sum(map(len, Heavy().save())) / 3


@pytest.mark.slow
@pytest.mark.usefixtures("unsaved_stops")
async def test_fetch_tries_a_peer_again_whose_link_was_thin_in_its_trial(autojump_clock):
    async with fetching(MBIT // 12) as (cluster, peers, returning):
        await trio.sleep(60)
        (rival,) = (name for name in peers if f"MB from {name}" not in str(cluster.events(returning, "fetching")))
        cluster.network.wire(rival, returning).bytes_per_s = 14 * MBIT
        await trio.sleep(330)
        assert returning in cluster.failures


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.slow if seed < 4 else pytest.mark.long) for seed in range(1, 61)]
)
async def test_majority_stays_prompt_and_ready_in_a_drawn_scene(autojump_clock, seed):
    figures = await play(scene := draw(seed))
    print(f"{scene}: {figures}")
    assert figures.wait_s <= 6 and not figures.not_ready_s
    assert figures.transfer_s < THIN_TRANSFER_S and figures.lag_s <= 6
