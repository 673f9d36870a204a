"""A stale read runs between the turns of the engine, and gives what a turn would give."""

import decimal
from contextlib import suppress

import pytest
import trio

import epaxos
from epaxos.command import MAX_KEY_BYTES
from epaxos.engine.apply.stale_reads import StaleReads
from epaxos.node.calls.dispatcher import TURN_S, YIELD_EVERY, YIELD_S
from tests.support.cluster import History, running, small
from tests.support.edits import SOURCES, open_bank

pytestmark = pytest.mark.trio

QUERIES = {"function": lambda machine: b"%d" % len(machine.commands), "bytes": b"?"}
PEEK = """
    @epaxos.reads
    def peek(self, order):
        return self.paid.setdefault(order, 0) if order else None
"""


@pytest.fixture
def in_turns(monkeypatch):
    """The stale reads that an engine has got."""
    found, on_stale_read = [], StaleReads.on_stale_read
    monkeypatch.setattr(StaleReads, "on_stale_read", lambda self, read: found.append(1) or on_stale_read(self, read))
    return found


@pytest.mark.parametrize("retry_s", [None, 30])
@pytest.mark.parametrize("query", QUERIES)
async def test_stale_read_takes_a_turn_only_to_keep_the_age_measured(
    autojump_clock, cluster_text, in_turns, query, retry_s
):
    async with running(small(cluster_text(3))) as cluster:
        ca = cluster.replicas["CA"]
        for turns in 1, 2:
            await ca.propose(b"one")
            before = ca.status()["unlogged_reads"]
            for _ in range(50):
                assert await ca.read(QUERIES[query], stale=True, retry_s=retry_s) == b"%d" % turns
            assert len(in_turns) == turns and ca.status()["unlogged_reads"] == before + 50
            await trio.sleep(TURN_S)
        assert ca.status()["state_age_ms"] < 2_000


@pytest.mark.parametrize("kind", ["object", "sqlite"])
async def test_stale_read_of_an_object_or_of_sqlite_takes_no_turn(autojump_clock, in_turns, kind):
    async with open_bank(kind, 1) as sites:
        assert await sites.pay("CA")
        for _ in range(50):
            if kind == "object":
                assert len(await epaxos.stale(sites.at["CA"]).all()) == 1
            else:
                assert await epaxos.sql(sites.at["CA"]).query("SELECT count(*) FROM paid", stale=True) == [(1,)]
        assert len(in_turns) == 1


async def test_stale_query_has_one_outcome_with_and_without_a_turn(autojump_clock, cluster_text, in_turns):
    class Shares(History):
        def apply(self, command):
            if command == b"set":
                decimal.setcontext(decimal.Context(prec=4))
            if command == b"refuse":
                raise epaxos.Refused("no")
            return {b"text": "text", b"third": str(1 / decimal.Decimal(3)).encode()}.get(command) or super().apply(
                command
            )

    async def outcome(query, key):
        try:
            return await ca.read(query, reads=[key], stale=True)
        except (epaxos.EpaxosError, TypeError) as error:
            return type(error), str(error)

    async with running(small(cluster_text(1)), Shares) as cluster:
        ca = cluster.replicas["CA"]
        await ca.propose(b"set")
        for query in b"third", b"refuse", b"boom", b"text":
            await trio.sleep(TURN_S)
            in_turns.clear()
            assert await outcome(query, b"k") == await outcome(query, b"k") and len(in_turns) == 1
        assert await outcome(b"third", b"k") == b"0.3333"
        assert (await outcome(b"?", bytes(MAX_KEY_BYTES + 1)))[0] is epaxos.Rejected
        assert (await outcome(b"?", "k"))[0] is TypeError


@pytest.mark.parametrize(("read_s", "reads_max"), [(0, YIELD_EVERY), (2 * YIELD_S, 2)])
async def test_loop_of_stale_reads_lets_other_tasks_run(autojump_clock, cluster_text, read_s, reads_max):
    async def other():
        for _ in range(5):
            reads.append(0)
            await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()

    def read(_):
        reads[-1] += 1
        autojump_clock.jump(read_s)

    async with running(small(cluster_text(1))) as cluster:
        ca, reads = cluster.replicas["CA"], [0]
        await ca.read(b"?", stale=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(other)
            for _ in range(500):
                await ca.read(read, stale=True)
        assert 0 < max(reads) <= 2 * reads_max  # the two tasks may swap their order from one round to the next


async def test_stale_read_sees_no_state_of_a_turn_that_has_failed(autojump_clock, cluster_text):
    class Failing(History):
        def apply(self, command):
            self.commands.append(command)
            has_failed.set()
            raise ZeroDivisionError

    async def read():
        await has_failed.wait()
        with trio.CancelScope(shield=True), suppress(epaxos.Rejected):
            seen.append(await ca.read(QUERIES["function"], stale=True))

    has_failed, seen = trio.Event(), []
    async with running(small(cluster_text(1)), Failing) as cluster, trio.open_nursery() as nursery:
        ca = cluster.replicas["CA"]
        await ca.read(QUERIES["function"], stale=True)
        for _ in range(3):
            nursery.start_soon(read)
        with pytest.raises(epaxos.Unknown):
            await ca.propose(b"half")
    assert not seen


async def test_stale_read_that_changes_an_object_fails_and_leaves_no_trace(autojump_clock, monkeypatch):
    monkeypatch.setitem(SOURCES, "object", f"{SOURCES['object']}{PEEK}")
    async with open_bank("object", 1) as sites:
        assert await sites.pay("CA")
        await epaxos.stale(sites.at["CA"]).peek("")
        with pytest.raises(RuntimeError, match=r"Bank\.peek changed the state"):
            await epaxos.stale(sites.at["CA"]).peek("ann")
        assert await sites.paid("CA") == sites.told
