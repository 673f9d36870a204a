"""`propose_many` sends a long list in parts, retries in order, and raises unless every command has a result."""

import pickle
import random
from functools import partial
from unittest import mock

import pytest
import trio

import epaxos
from epaxos.testing import cluster as open_test_cluster
from tests.support.cases import slow_except
from tests.support.cluster import History

pytestmark = pytest.mark.trio


def rows(count):
    return [(b"%d" % number, [b"k"]) for number in range(1, count + 1)]


async def applied(replica):
    return await replica.read(lambda machine: machine.commands, retry_s=60)


@pytest.mark.parametrize("retry_s", [None, 30])
@pytest.mark.parametrize("size_bytes", [0, 100_000])
async def test_propose_many_applies_a_list_beyond_the_pending_limits(autojump_clock, retry_s, size_bytes):
    limits = {"pending_bytes": 4 << 20} if size_bytes else {"pending_commands": 16}
    async with open_test_cluster(History, limits=limits) as cluster:
        commands = [(command + bytes(size_bytes), keys) for command, keys in rows(70)]
        assert await cluster.replicas["CA"].propose_many(commands, retry_s=retry_s) == [row for row, _ in rows(70)]


@pytest.mark.parametrize("retry_s", [None, 5])
async def test_propose_many_raises_without_a_majority_and_sends_no_later_part(autojump_clock, retry_s):
    async with open_test_cluster(History, limits={"pending_commands": 16}) as cluster:
        await cluster.stop("VA", "IR")
        await trio.sleep(10)
        with pytest.raises(epaxos.Incomplete, match="20 of 20 commands") as raised:
            await cluster.replicas["CA"].propose_many(rows(20), retry_s=retry_s)
        results = pickle.loads(pickle.dumps(raised.value)).results
        assert all(isinstance(each, epaxos.Rejected) for each in results) and "not sent" in str(results[4])
        await cluster.start()
        assert await applied(cluster.replicas["CA"]) == []


@pytest.mark.parametrize("retry_s", [None, 30])
async def test_propose_many_goes_on_after_a_refused_or_an_oversized_command(autojump_clock, retry_s):
    class Picky(History):
        def apply(self, command):
            if command == b"no":
                raise epaxos.Refused("no")
            return super().apply(command)

    async with open_test_cluster(Picky) as cluster:
        ca = cluster.replicas["CA"]
        commands = [b"a", b"no", bytes(ca.config.limits.batch_bytes), b"b"]
        with pytest.raises(epaxos.Incomplete) as raised:
            await ca.propose_many([(each, [b"k"]) for each in commands], retry_s=retry_s)
        first, refused, oversized, last = raised.value.results
        assert (first, type(refused), oversized.reason, last) == (b"1", epaxos.Refused, "too_large", b"2")
        assert await ca.propose_many(rows(1), retry_s=retry_s) == [b"3"]


async def test_propose_many_opens_another_session_once_its_own_has_expired(autojump_clock):
    async with open_test_cluster(History, limits={"session_idle_ms": 2_000}) as cluster:
        for result in (b"1", b"2"):
            assert await cluster.replicas["CA"].propose_many(rows(1), retry_s=30) == [result]
            await trio.sleep(20)


@pytest.mark.parametrize("seed", range(6))
async def test_propose_many_retries_each_command_once_and_in_order(autojump_clock, seed):
    """An impatient call may fail. Its outcomes must be true, and it must not spoil the next call."""
    rng = random.Random(seed)
    limits = {"pending_commands": 32, "batch_commands": 3, "request_timeout_ms": 300}
    protocol = ("epaxos", "raft")[seed % 2]

    async def disturb():
        while True:
            await trio.sleep(rng.uniform(0, 0.4))
            await cluster.isolate("CA")
            await trio.sleep(rng.uniform(0.2, 1.5))
            await cluster.heal()
            await trio.sleep(rng.uniform(0, 3))

    async with open_test_cluster(History, protocol=protocol, limits=limits, round_trip_ms=80, seed=seed) as cluster:
        ca = cluster.replicas["CA"]
        hasty = [(b"hasty " + command, keys) for command, keys in rows(40)]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(disturb)
            try:
                outcomes = await ca.propose_many(hasty, retry_s=0.7)
            except epaxos.Incomplete as error:
                outcomes = error.results
            results = await ca.propose_many(rows(100), retry_s=300)
            nursery.cancel_scope.cancel()
        await cluster.heal()
        found = await applied(ca)
        assert [found[int(each) - 1] for each in results] == [row for row, _ in rows(100)]
        assert [each for each in found if each.isdigit()] == [row for row, _ in rows(100)]
        done = [each for each in found if not each.isdigit()]
        assert done == [command for command, _ in hasty[: len(done)]]
        assert not any(isinstance(each, epaxos.Rejected) for each in outcomes[: len(done)])
        assert not any(isinstance(each, bytes) for each in outcomes[len(done) :])


async def test_concurrent_propose_many_calls_with_retry_s_do_not_wait_for_each_other(autojump_clock):
    async with open_test_cluster(History, round_trip_ms=100) as cluster:
        replica = cluster.replicas["CA"]
        async with trio.open_nursery() as nursery:
            for command, _ in rows(600):
                nursery.start_soon(partial(replica.propose_many, [(command, [command])], retry_s=1))
        assert sorted(await applied(replica)) == sorted(command for command, _ in rows(600))
        await cluster.stop("CA")
        await cluster.replicas["VA"].barrier()
        assert cluster.replicas["VA"].status()["sessions"] == 0


@pytest.mark.parametrize("call", ["propose", "propose_many"])
async def test_a_call_that_times_out_behind_others_does_not_blame_the_majority(autojump_clock, monkeypatch, call):
    monkeypatch.setattr("epaxos.node.calls.many.SESSIONS_MAX", 1)
    monkeypatch.setattr("epaxos.node.calls.retries.WINDOW", 1)
    async with open_test_cluster(History, round_trip_ms=100) as cluster, trio.open_nursery() as nursery:
        propose = partial(getattr(cluster.replicas["CA"], call), b"x" if call == "propose" else rows(1))
        await propose(retry_s=5)
        nursery.start_soon(partial(propose, retry_s=5))
        await trio.sleep(0.01)
        with pytest.raises(epaxos.EpaxosError, match="behind other calls"):
            await propose(retry_s=0.01)


@pytest.mark.parametrize("seed", slow_except(range(6), 0, 1))
async def test_lists_that_share_a_session_get_true_outcomes(autojump_clock, monkeypatch, seed):
    """Calls time out and are cancelled at any moment, and the others go on with the same numbers."""
    monkeypatch.setattr("epaxos.node.calls.many.SESSIONS_MAX", 1)
    rng = random.Random(seed)
    limits = {"pending_commands": 64, "batch_commands": 3, "batch_bytes": 1 << 20, "request_timeout_ms": 300}
    told = []

    async def call(name):
        commands = [b"%d.%d" % (name, at) + bytes(2_000_000 * (rng.random() < 0.02)) for at in range(rng.randint(1, 4))]
        retry_s = rng.choice([0.05, 0.2, 0.7, 300])
        await trio.sleep(rng.uniform(0, 3))
        with trio.move_on_after(rng.choice([0.1, 600, 600])):
            try:
                outcomes = await ca.propose_many([(each, [b"%d" % name]) for each in commands], retry_s=retry_s)
            except epaxos.Incomplete as error:
                outcomes = error.results
            told.append((commands, outcomes, retry_s))

    async with open_test_cluster(History, limits=limits, round_trip_ms=80, seed=seed) as cluster:
        ca = cluster.replicas["CA"]
        async with trio.open_nursery() as nursery:
            for name in range(60):
                nursery.start_soon(call, name)
            for _ in range(2):
                await trio.sleep(rng.uniform(0.3, 1))
                await cluster.isolate("CA")
                await trio.sleep(rng.uniform(0.2, 0.8))
                await cluster.heal()
        await trio.sleep(10)
        found = await applied(ca)
    assert len(found) == len(set(found))
    for commands, outcomes, retry_s in told:
        assert [each for each in found if each in commands] == [each for each in commands if each in found]
        for command, outcome in zip(commands, outcomes, strict=True):
            if isinstance(outcome, bytes):
                assert found[int(outcome) - 1] == command
            else:
                assert isinstance(outcome, epaxos.Unknown) or command not in found
                assert retry_s < 300 or len(command) > 2_000_000, outcome


def open_sessions(replica):
    return replica.status()["sessions"]


async def give_up(replica, times, after_s):
    """Send a list every 10 ms, and cancel each."""

    async def call(number):
        with trio.move_on_after(after_s):
            await replica.propose_many([(b"gone", [b"%d" % number])] * 2, retry_s=30)

    async with trio.open_nursery() as nursery:
        for number in range(times):
            nursery.start_soon(call, number)
            await trio.sleep(0.01)


async def test_sessions_of_cancelled_lists_are_used_again_without_a_barrier(autojump_clock, monkeypatch):
    monkeypatch.setattr("epaxos.node.calls.abandoned.pack_end", None)
    async with open_test_cluster(History, round_trip_ms=140) as cluster:
        ca = cluster.replicas["CA"]
        await give_up(ca, 500, after_s=0.1)
        await trio.sleep(1)
        before = len(await applied(ca))
        assert before > 500 and open_sessions(ca) < 50
        assert await ca.propose_many(rows(3), retry_s=30) == [b"%d" % (before + at) for at in (1, 2, 3)]
        monkeypatch.undo()


async def test_sessions_whose_copies_never_come_are_ended_before_they_fill_the_table(autojump_clock):
    async with open_test_cluster(History, round_trip_ms=140, limits={"sessions": 60}) as cluster:
        ca = cluster.replicas["CA"]
        for _ in range(100):
            await ca.propose_many(rows(1), retry_s=30)
            with trio.CancelScope() as scope, mock.patch.object(ca.dispatcher, "ask_many", partial(lose, scope)):
                await ca.propose_many(rows(1), retry_s=30)
            assert open_sessions(ca) <= 10
        assert len(await applied(ca)) == 100


async def lose(scope, pieces):
    scope.cancel()
    await trio.sleep_forever()


@pytest.mark.parametrize("is_sent", [False, True])
async def test_list_after_a_cancelled_one_gets_its_own_results(autojump_clock, is_sent):
    async with open_test_cluster(History, round_trip_ms=140) as cluster:
        ca = cluster.replicas["CA"]
        await ca.propose_many(rows(1), retry_s=30)
        ask_many = ca.dispatcher.ask_many
        with trio.move_on_after(0.1) as scope:
            with mock.patch.object(ca.dispatcher, "ask_many", ask_many if is_sent else partial(lose, scope)):
                await ca.propose_many([(b"gone", [b"k"])] * 2, retry_s=30)
        first = 4 if is_sent else 2
        assert await ca.propose_many(rows(2), retry_s=30) == [b"%d" % first, b"%d" % (first + 1)]
