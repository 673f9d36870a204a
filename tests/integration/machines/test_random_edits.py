"""Seeded crashes, stops and edits of a machine with `save`."""

import itertools
import random
from contextlib import suppress

import pytest
import trio

import epaxos
from epaxos.machines.opaque import OpaqueMachine
from tests.support.bank import Bank, Greedy, kill, paid, pay
from tests.support.cluster import running, small

pytestmark = pytest.mark.trio


async def pay_at_random(cluster, rng, told, answered):
    """Note each acknowledged payment with what its own replica has booked."""
    for number in itertools.count(rng.getrandbits(32)):
        await trio.sleep(rng.choice([0.01, 0.1, 0.5]))
        if (name := rng.choice(cluster.config.names)) in cluster.replicas:
            with suppress(epaxos.Rejected, epaxos.Unknown), trio.move_on_after(2):
                fee = cluster.replicas[name].machine.fee
                await pay(cluster, str(number), name)
                told[str(number)] = 100 - fee
                answered.unpark_all()


async def serves(cluster, machine, rng):
    """Start all voters in some order. Return True once all serve, or False once one has refused."""
    cluster._make = machine
    cluster.failures.clear()
    for name in rng.sample(cluster.config.names, len(cluster.config.names)):
        cluster.launch(name)
        await trio.sleep(rng.choice([0, 0.1, 2]))
    for name in cluster.config.names:
        while not cluster.failures:
            await trio.sleep(0.5)
            with suppress(KeyError, epaxos.Rejected, epaxos.Unknown), trio.move_on_after(2):
                await cluster.replicas[name].barrier()
                break
    assert all("start the release that made the call" in str(each) for each in cluster.failures.values())
    return not cluster.failures


async def edit_at_random(cluster_text, seed):
    """Kill or stop all voters, edit the fee, and follow the advice of a refusal. No acknowledged payment may change.

    Voters stop cleanly only at rest, since one that has missed a write may run it under the edit.
    """
    rng, told, machine = random.Random(seed), {}, Bank
    answered = trio.lowlevel.ParkingLot()
    config = small(cluster_text(rng.choice([1, 3, 3, 3, 4, 5])), rng.choice(["epaxos", "epaxos", "raft"]))
    async with running(config, Bank, seed=seed) as cluster:
        cluster._machine_for = lambda name: cluster._make
        for wire in cluster.network.wires():
            wire.delay_us = rng.randrange(60_000, 120_000)
        for _ in range(2):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pay_at_random, cluster, rng, told, answered)
                if is_killed := rng.random() < 0.8:
                    for name in rng.sample(config.names, rng.randrange(len(config.names) + 1) // 2):
                        await kill(cluster, name) if rng.random() < 0.3 else None
                with trio.move_on_after(10):
                    for _ in range(rng.choice([1, 1, 1, 3])):
                        await answered.park()
                await trio.sleep(rng.choice([0, 0, 0.03, 0.3]))
                nursery.cancel_scope.cancel()
            if is_killed:
                await kill(cluster)
            else:
                await trio.sleep(1)
                await cluster.stop()
            edited = Greedy if machine is Bank else Bank
            if not await serves(cluster, edited, rng):
                assert is_killed, cluster.failures
                await (kill(cluster) if rng.random() < 0.5 else cluster.stop())
                assert await serves(cluster, machine, rng), cluster.failures
                await cluster.stop()
                assert await serves(cluster, edited, rng), cluster.failures
            machine = edited
            for name in config.names:
                assert told.items() <= (await paid(cluster, name)).items(), f"{name} has rewritten a payment"


@pytest.mark.parametrize(
    "seed",
    [0, *(pytest.param(each, marks=pytest.mark.slow if each < 12 else pytest.mark.long) for each in range(1, 100))],
)
async def test_no_crash_or_stop_of_all_lets_an_edit_rewrite_a_payment(autojump_clock, cluster_text, seed):
    await edit_at_random(cluster_text, seed)


@pytest.mark.slow
async def test_the_random_edits_fail_without_the_check_of_unrecorded_writes(autojump_clock, cluster_text, monkeypatch):
    monkeypatch.setattr(OpaqueMachine, "ended_incarnations", property(lambda _: dict, lambda *_: None), raising=False)
    with pytest.raises(ExceptionGroup) as caught:
        for seed in range(12):
            await edit_at_random(cluster_text, seed)
    assert caught.group_contains(AssertionError, match="has rewritten")
