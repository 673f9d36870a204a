"""Stops, deploys and changes of the members, while snapshots, fetches or loads take longer than a deploy's waits."""

from contextlib import contextmanager, suppress
from itertools import chain, count, product
from unittest.mock import patch

import pytest
import trio

from epaxos.engine.epochs.position import PACKED_CHECKPOINT
from epaxos.engine.snapshot import write_pace
from epaxos.engine.snapshot.snapshots import Snapshots
from epaxos.errors import Rejected
from epaxos.messages import MAX_PART_BYTES
from epaxos.node.calls import retries
from epaxos.node.deploys import snapshots
from epaxos.node.deploys.facts import FETCH_S, RECONNECT_S, facts_of
from epaxos.node.deploys.switch import Due
from epaxos.testing.virtual.disk import VirtualDisk
from tests.support.cluster import SYNC_US, until
from tests.support.deploys import FAR_US, DearShop, Shop, loading_for, open_shop
from tests.support.pairs import Pairs

pytestmark = pytest.mark.trio

PARTS = 8
CHECKPOINTS_MAX = 30
"""A case has up to seven stops and switches, and each needs a few. Replicas that chase each other's take more."""
SLOW_S = {"snapshot": 1.6 * snapshots.STALL_S, "fetch": 1.2 * FETCH_S, "load": 1.5 * RECONNECT_S}
"""Each takes longer than the wait that could be mistaken for its end."""


@contextmanager
def slow(sites, work, names):
    """Make one kind of work slow. A snapshot goes on all the while, with a sync for each of its parts."""
    wires = [sites.cluster.network.wire(each, name) for name in names for each in sites.names if each != name]
    disks = [sites.cluster.disks[name] for name in names]
    for disk in disks if work == "snapshot" else ():
        disk.sync_us = round(SLOW_S[work] * 1e6 / PARTS)
    for wire in wires if work == "fetch" else ():
        wire.bytes_per_s, wire.window_bytes = round(PARTS * MAX_PART_BYTES / SLOW_S[work]), 1 << 13
    with loading_for(SLOW_S[work] if work == "load" else 0), patch.multiple(write_pace, UNSYNCED_BYTES=1, IDLE_STEPS=1):
        yield
    for disk in sites.cluster.disks.values():
        disk.sync_us = SYNC_US
    for wire in wires:
        wire.bytes_per_s = None


def has_state(sites, name):
    with suppress(Rejected):  # it is loading a snapshot
        return name in sites.at and sites.replica(name).dispatcher.driver.engine.snapshots.has_state
    return False


def status_of(sites, name):
    with suppress(Rejected, KeyError):  # it is loading a snapshot
        return sites.replica(name).status()
    return {"ready": False, "not_ready_reason": ""}


def is_ready(sites, name):
    return status_of(sites, name)["ready"]


def is_ready_but_for_its_disk(sites, name):
    """A replica whose disk is much slower than those of its peers is not ready for as long as that lasts."""
    status = status_of(sites, name)
    return status["ready"] or status["not_ready_reason"].startswith("its disk takes")


async def stop(sites, *names, kill=False):
    """A clean stop has a majority save all calls. If all replicas have a state and stop, the slowest is not awaited."""
    before = sites.count("stopped_unsaved")
    may_be_outrun = sum(has_state(sites, name) for name in names) == len(sites.names)
    await sites.stop(*names, kill=kill)
    assert sites.count("stopped_unsaved") - before <= may_be_outrun


async def deploy(sites, cls, names, *, kill=False, is_repeated=False):
    await stop(sites, *names, kill=kill)
    await sites.start(cls, *names)
    if is_repeated:  # while it loads, or waits for its snapshot
        await trio.sleep(2)
        await stop(sites, *names, kill=kill)
        await sites.start(cls, *names)


def has_failed_idle(replica):
    return not replica.machine.has_unsaved_calls and replica.status()["checkpoints"]["snapshot_failure"]


async def act(sites, action, is_repeated):
    """Return the release that all replicas are to run in the end."""
    if action == "all stop":
        await deploy(sites, DearShop, sites.names, is_repeated=is_repeated)
    elif action == "all stop after a failed snapshot":  # and no call has written since
        sites.is_open = False
        with patch.object(Snapshots, "read", side_effect=OSError):
            while not all(has_failed_idle(sites.replica(name)) for name in sites.names):
                await sites.replica("CA").dispatcher.ask_packed(PACKED_CHECKPOINT)
                await trio.sleep(0.1)
        await deploy(sites, DearShop, sites.names, is_repeated=is_repeated)
        sites.is_open = True
    elif action == "the majority stops":  # a clean stop has all calls saved, so the last voter needs none
        await sites.stop("IR", kill=True)
        await stop(sites, "CA")
        await sites.stop("VA", kill=True)
        await deploy(sites, DearShop, sites.names, is_repeated=is_repeated)
    elif action == "new member":
        await sites.stop("CA", kill=True)
        sites.cluster.disks["CA"] = VirtualDisk(sync_us=sites.cluster.disks["CA"].sync_us)
        await sites.start(Shop, "CA", join=True)
        if is_repeated:
            await trio.sleep(2)
            await deploy(sites, Shop, ["CA"], kill=True)
        await until(lambda: "VA" in sites.at)
        await sites.replica("VA").replace_member("CA", timeout_s=120)
        return Shop
    else:
        await deploy(sites, DearShop, ["CA"], kill=action == "one is killed", is_repeated=is_repeated)
        await until(lambda: sites.refusals or is_ready_but_for_its_disk(sites, "CA"))
        await deploy(sites, DearShop, ["VA"])  # until this switch CA only votes, and meets no slow work
        await until(lambda: sites.refusals or has_state(sites, "CA"))
    return DearShop


async def play(protocol, seed, *, work, at, action, is_repeated):
    """Run one case. Return whether it has lasted long enough to meet its slow work."""
    more = f"[limits]\nretry_ms = 200\nsnapshot_step_bytes = {MAX_PART_BYTES}\n"
    if (work, at, action) == ("snapshot", "all", "new member"):
        more += "request_timeout_ms = 20_000\n"  # the change may queue behind a checkpoint, and each takes seven syncs
    delay_us = FAR_US if protocol == "raft" else 20_000
    async with open_shop(protocol=protocol, delay_us=delay_us, more=more, seed=seed) as sites:
        await sites.at["CA"].weigh(PARTS * MAX_PART_BYTES)
        await sites.replica("CA").snapshot(fresh=True)
        await until(lambda: all(sites.replica(name).status()["checkpoints"]["kept"] for name in sites.names))
        await sites.at["VA"].buy(-1)  # a new release finds an old call after the snapshot
        sites.told["buy", -1] = 20
        with slow(sites, work, sites.names if at == "all" else ["CA"]):
            began_s = trio.current_time()
            release = await act(sites, action, is_repeated)
            await until(lambda: sites.refusals or len(sites.at) == len(sites.names))
            took_s = trio.current_time() - began_s
            assert not sites.refusals
        for name in sites.names:
            if sites.release[name] is not release:  # as in any rolling restart, it waits until the others are ready
                await until(lambda: all(is_ready(sites, each) for each in sites.names))
                await deploy(sites, release, [name])
        await sites.check()
        assert sites.replica("CA").status()["checkpoints"]["executed"] <= CHECKPOINTS_MAX
        return took_s >= SLOW_S[work]


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_slow_work_makes_no_release_refuse_and_loses_no_call(autojump_clock, chance, protocol, monkeypatch):
    monkeypatch.setattr(retries, "PAUSE_S", 0.25)
    pairs = Pairs(
        work=SLOW_S,
        at=("CA", "all"),
        action=(
            "all stop",
            "all stop after a failed snapshot",
            "the majority stops",
            "one stops",
            "one is killed",
            "new member",
        ),
        is_repeated=(False, True),
    )
    pairs.exclude(work="fetch", action=["all stop", "all stop after a failed snapshot", "the majority stops"])
    pairs.exclude(at="CA", action="the majority stops")
    # The first stop leaves a fetch, whose pin must not keep the others from their last snapshot.
    pinned = {"work": "fetch", "action": "the majority stops", "at": "all", "is_repeated": True}
    for seed, case in enumerate(chain(pairs.cases(seed=chance), [pinned]), 1_000 * chance):
        print(seed, case)
        if not await play(protocol, seed, **case):
            del case["work"]
        if case is not pinned:
            pairs.count(**case)
    pairs.check()


async def test_two_peers_that_help_a_stop_do_not_chase_its_snapshots(autojump_clock, monkeypatch):
    """With this seed, both ask for a checkpoint at the same moment."""
    monkeypatch.setattr(retries, "PAUSE_S", 0.25)
    await play("raft", 75, work="fetch", at="all", action="one stops", is_repeated=True)


async def test_a_stop_waits_for_peers_that_take_twice_as_long_but_not_for_hung_ones(autojump_clock):
    """The disk of the replica syncs in each second of its own snapshot, and then no more."""
    async with open_shop() as sites:
        before = facts_of(sites.replica("CA").dispatcher.driver)._replace(now_s=0, checkpoint=7, newest=7, held=7)
    for own_s, slowness in product((1, 2 * snapshots.STALL_S, 600), (0.5, 1, 2, 1000)):
        deploy = snapshots.Deploy()
        deploy.stop(before)
        deploy.step(before._replace(is_saved=False), Due())
        deploy.answered(True)
        for now_s in count(1):
            is_writing, is_held = now_s < own_s, now_s >= max(own_s, slowness * own_s)
            facts = before._replace(now_s=now_s, durable=before.durable + min(now_s, own_s), is_writing=is_writing)
            deploy.step(facts._replace(checkpoint=8, newest=8 - is_writing, held=7 + is_held, is_saved=True), Due())
            if deploy.stage is snapshots.Stage.STOPPED:
                break
        assert is_held == (slowness <= 2) and now_s <= 2 * own_s + snapshots.STALL_S, (own_s, slowness)


async def test_a_stop_of_the_last_voters_awaits_a_later_snapshot_that_is_being_written(autojump_clock):
    async with open_shop() as sites:
        facts = facts_of(sites.replica("CA").dispatcher.driver)._replace(
            checkpoint=7, newest=7, held=7, is_closing=True
        )
    quiet = (each._replace(report=each.report._replace(may_call=False)) for each in facts.others)
    facts = facts._replace(others=tuple(quiet))
    deploy = snapshots.Deploy()
    deploy.stop(facts)
    for _ in "barrier", "checkpoint":
        deploy.step(facts._replace(is_saved=False), Due())
        deploy.answered(True)
    deploy.step(facts._replace(checkpoint=9, newest=8, held=8, is_writing=True, is_saved=True), Due())
    assert deploy.stage is snapshots.Stage.SAVING
    deploy.step(facts._replace(checkpoint=9, newest=9, held=8, is_saved=True), Due())
    assert deploy.stage is snapshots.Stage.STOPPED
