"""Whole replicas in virtual time: how long things take, to the microsecond, and who learns what when nobody answers."""

from collections.abc import Awaitable, Callable
from itertools import count

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.engine.batching.queue import Queue
from epaxos.machines.opaque import opaque_command
from epaxos.node.calls.coalescer import Coalescer
from epaxos.node.replica import Replica
from epaxos.protocols.epaxos.protocol import EPaxos
from epaxos.protocols.interface import Propose
from epaxos.testing.virtual.cluster import VirtualCluster
from tests.support.cluster import DELAY_US, ROUND_US, SYNC_US, History, Outcomes, caught_up, outcomes_of_many, quiet

pytestmark = pytest.mark.trio

Cluster = VirtualCluster[History]

WITNESSED_US = ROUND_US - SYNC_US
"""The time of a write among distant replicas whose witness agrees. Its decision needs no sync."""


def us_since(began_s: float) -> int:
    return round((trio.current_time() - began_s) * 1e6)


async def test_a_proposal_takes_one_round_trip_and_one_sync(autojump_clock: MockClock, cluster: Cluster) -> None:
    took_us = []
    for number in range(1, 6):
        began_s = trio.current_time()
        assert await cluster.replicas["CA"].propose(b"%d" % number, writes=[b"k"]) == b"%d" % number
        took_us.append(us_since(began_s))
        await trio.sleep(1)  # the next record must not queue behind the sync of this decision
    assert took_us == [WITNESSED_US, *[WITNESSED_US - SYNC_US] * 4], "only the first waits for its slot's reservation"


async def test_the_nearest_majority_is_enough(autojump_clock: MockClock, cluster: Cluster) -> None:
    cluster.network.delay("CA", "IR", us=500_000)
    cluster.network.delay("VA", "IR", us=500_000)
    began_s = trio.current_time()
    await cluster.replicas["CA"].propose(b"command", writes=[b"k"])
    assert us_since(began_s) == WITNESSED_US


async def test_a_slow_disk_of_the_third_replica_holds_up_nobody(autojump_clock: MockClock, cluster: Cluster) -> None:
    cluster.disks["IR"].sync_us = 5_000_000
    began_s = trio.current_time()
    await cluster.replicas["CA"].propose(b"command", writes=[b"k"])
    assert us_since(began_s) == WITNESSED_US


async def test_commands_that_wait_for_one_sync_share_it(autojump_clock: MockClock, cluster: Cluster) -> None:
    replica = cluster.replicas["CA"]
    before = replica.status()["disk"]["syncs"]
    began_s = trio.current_time()
    outcomes = Outcomes()
    async with trio.open_nursery() as nursery:
        for number in range(100):
            nursery.start_soon(outcomes.propose, replica, b"%d" % number, b"%d" % number)
    assert len(outcomes.replies) == 100
    assert us_since(began_s) <= 2 * ROUND_US
    assert replica.status()["disk"]["syncs"] - before < 20


async def test_a_read_sees_what_was_answered_elsewhere(autojump_clock: MockClock, cluster: Cluster) -> None:
    await cluster.replicas["CA"].propose(b"command", writes=[b"k"])
    began_s = trio.current_time()
    assert await cluster.replicas["VA"].read(b"query", reads=[b"k"]) == b"2"
    assert us_since(began_s) <= ROUND_US + DELAY_US + SYNC_US


async def test_the_log_gives_an_entry_when_it_is_durable(autojump_clock: MockClock, cluster: Cluster) -> None:
    cluster.network.delay("CA", "IR", us=500_000)  # the witness answers first, so the decision is not synced
    replica = cluster.replicas["CA"]
    found: list[tuple[int, bytes]] = []
    began_s = trio.current_time()

    async def follow() -> None:
        entries = replica.log()
        while True:
            entry = await anext(entries)
            found.append((us_since(began_s), entry.payload))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(follow)
        await replica.propose(b"command", writes=[b"k"])
        assert found == []
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    lazy_us = cluster.config.limits.lazy_us
    assert found == [(WITNESSED_US + lazy_us + SYNC_US, b"command")]


async def test_the_same_key_at_all_sites_at_once_ends_in_one_order(autojump_clock: MockClock, cluster: Cluster) -> None:
    outcomes = Outcomes()
    async with trio.open_nursery() as nursery:
        for number in range(20):
            for name, replica in cluster.replicas.items():
                nursery.start_soon(outcomes.propose, replica, f"{name}{number}".encode())
    await caught_up(cluster)
    outcomes.check(cluster)
    assert len(outcomes.replies) == 60
    await quiet(cluster)


async def test_without_a_quorum_everybody_learns_in_time_what_is_known(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    for name in ("VA", "IR"):
        cluster.disks[name].stick()
    timeout_us = cluster.config.limits.request_timeout_ms * 1_000
    for outcome in (epaxos.Unknown, epaxos.Rejected):  # only a replica with links proposes
        began_s = trio.current_time()
        with pytest.raises(outcome):
            await cluster.replicas["CA"].propose(b"command", writes=[b"k"])
        assert us_since(began_s) == timeout_us
        cluster.network.cut()
        await trio.sleep(timeout_us / 1e6)
    began_s = trio.current_time()
    with pytest.raises(trio.TooSlowError), trio.fail_after(0.25):
        await cluster.replicas["CA"].propose(b"command", writes=[b"k"])
    assert us_since(began_s) == 250_000, "the caller's own deadline is the caller's"


@pytest.mark.parametrize(
    "ask",
    [
        lambda replica: replica.propose(b"command", writes=[b"k"]),
        lambda replica: replica.read(b"query", reads=[b"k"]),
        lambda replica: replica.barrier(),
        lambda replica: replica.propose_many([(b"command", [b"k"])]),
    ],
    ids=["propose", "read", "barrier", "propose_many"],
)
async def test_a_deadline_at_any_moment_either_cancels_or_does_not(
    autojump_clock: MockClock, cluster: Cluster, ask: Callable[[Replica], Awaitable[object]]
) -> None:
    cancelled: list[bool] = []
    for wait_us in range(0, ROUND_US + 5_000, 1_000):
        began_s = trio.current_time()
        with trio.move_on_after(wait_us / 1e6) as scope:
            await ask(cluster.replicas["CA"])
        took_us = us_since(began_s)
        assert took_us == wait_us if scope.cancelled_caught else took_us <= wait_us
        cancelled.append(scope.cancelled_caught)
        await cluster.replicas["CA"].propose(b"next", writes=[b"k"])
    assert cancelled[0]
    assert not cancelled[-1]
    assert cancelled == sorted(cancelled, reverse=True)
    await quiet(cluster)


async def test_a_replica_that_comes_back_catches_up(autojump_clock: MockClock, cluster: Cluster) -> None:
    outcomes = Outcomes()
    await outcomes.propose(cluster.replicas["CA"], b"before")
    await cluster.stop("IR")
    for number in range(20):
        await outcomes.propose(cluster.replicas["CA"], b"%d" % number)
    await cluster.start("IR")
    await caught_up(cluster)
    outcomes.check(cluster)
    assert len(outcomes.replies) == 21


async def test_everybody_may_stop_and_nothing_is_lost(autojump_clock: MockClock, cluster: Cluster) -> None:
    outcomes = Outcomes()
    for life in range(3):
        for name, replica in cluster.replicas.items():
            await outcomes.propose(replica, f"{name}{life}".encode())
        await cluster.stop()
        await cluster.start()
        assert {replica.incarnation for replica in cluster.replicas.values()} == {life + 2}
    await caught_up(cluster)
    outcomes.check(cluster)
    assert len(outcomes.replies) == 9


async def test_a_machine_that_raises_stops_its_replica_and_says_so(autojump_clock: MockClock, cluster: Cluster) -> None:
    with pytest.raises(epaxos.Unknown):
        await cluster.replicas["CA"].propose(b"boom")
    await cluster.ended("CA")
    assert isinstance(cluster.failures["CA"], epaxos.MachineError)


async def test_many_proposals_keep_their_order_across_batches_and_fail_one_by_one(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    replica = cluster.replicas["CA"]
    commands = [(b"%d" % number + bytes(400_000 * (number < 4)), [b"k"]) for number in range(40)]
    commands[5:5] = [(bytes(replica.config.limits.batch_bytes), [b"k"]), (b"long key", [bytes(1 << 16)])]
    outcomes = await outcomes_of_many(replica, iter(commands))
    assert [each.reason for each in outcomes[5:7] if isinstance(each, epaxos.Rejected)] == ["too_large"] * 2
    assert outcomes[:5] + outcomes[7:] == [b"%d" % number for number in range(1, 41)]
    assert await replica.propose_many([]) == []
    with pytest.raises(TypeError, match="list of keys"):
        await replica.propose_many([(b"sound", [b"k"]), (b"wrong", b"k")])  # type: ignore[list-item]
    with trio.move_on_after(DELAY_US / 1e6) as scope:
        await replica.propose_many([(b"cancelled after it was sent", [b"k"])])
    assert scope.cancelled_caught and await replica.propose(b"last", writes=[b"k"]) == b"42"


async def test_callers_that_share_a_turn_keep_their_own_outcomes(autojump_clock: MockClock, cluster: Cluster) -> None:
    replica, replies = cluster.replicas["CA"], {}

    async def call(name: bytes, scope: trio.CancelScope) -> None:
        with scope:
            replies[name] = await replica.propose(name, writes=[b"k"])

    scopes = {name: trio.CancelScope() for name in (b"first", b"leaves", b"last")}
    async with trio.open_nursery() as nursery:
        for name, scope in scopes.items():
            nursery.start_soon(call, name, scope)
        await trio.sleep(DELAY_US / 1e6)
        scopes[b"leaves"].cancel()
    entries = replica.log()
    order = [(await anext(entries)).payload for _ in scopes]
    assert replies == {name: b"%d" % (order.index(name) + 1) for name in (b"first", b"last")}


async def test_callers_with_deadlines_share_a_submission_and_withdraw_one_by_one(autojump_clock, cluster, monkeypatch):
    replica, counts, submit = cluster.replicas["CA"], [], Queue.submit
    monkeypatch.setattr(Queue, "submit", lambda *args, **named: (counts.append(args[2].count), submit(*args, **named)))

    async def call(name, wait_s):
        with trio.move_on_after(wait_s):
            await replica.propose(name, writes=[b"k"])

    cluster.disks["CA"].sync_us = 500_000
    async with trio.open_nursery() as nursery:
        for _ in range(2 * replica.config.limits.entangled_window):  # later commands on the key wait in the queue
            nursery.start_soon(call, b"ahead", 4)
            await trio.sleep(0.005)
        await trio.sleep(0.05)
        counts.clear()
        for name, wait_s in ((b"stays", 4), (b"leaves", 0.1), (b"stays too", 3)):
            nursery.start_soon(call, name, wait_s)
        await trio.sleep(0.2)
        cluster.disks["CA"].sync_us = SYNC_US
    await caught_up(cluster)
    assert counts[0] == 3
    assert set(cluster.machines["VA"].commands) == {b"ahead", b"stays", b"stays too"}


async def test_a_callers_deadline_does_not_become_that_of_its_batch(autojump_clock, cluster, monkeypatch):
    """A batch that a recovery gives up after its deadline is rejected, with the commands of all callers."""
    replica, left_us, step = cluster.replicas["CA"], [], EPaxos.step

    def watched(protocol, now, event):
        if isinstance(event, Propose):
            left_us.append(event.deadline_us - replica.dispatcher.now_us())
        return step(protocol, now, event)

    monkeypatch.setattr(EPaxos, "step", watched)
    with trio.fail_after(1):
        await replica.propose(b"pooled", writes=[b"k"])
        await replica.propose(b"alone", writes=[b"k", b"l"])
        await replica.propose_many([(b"many", [b"k"])])
    assert left_us == [replica.config.limits.request_timeout_ms * 1_000] * 3


async def test_the_time_of_a_coalesced_submission_begins_with_its_turn(autojump_clock, cluster):
    """Commands join it until then, also after the process was frozen."""
    config = cluster.replicas["CA"].config
    pools = Coalescer(config, lambda waiter, number: None, lambda: None)
    pools.join(opaque_command(b"before the freeze", writes=[b"k"]), count())
    turn_us = cluster.replicas["CA"].dispatcher.now_us() + 60_000_000
    (submit,) = pools.take(turn_us)
    assert (submit.deadline_us - turn_us, submit.waited_us) == (config.limits.request_timeout_ms * 1_000, 60_000_000)
