"""The counts that keep calls cheap: batches, submissions, sends and wake-ups. No time is measured."""

import asyncio
import logging
import threading
from collections import Counter

import cbor2
import hiredis
import pytest
import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

import epaxos
from epaxos.client.link import encode
from epaxos.engine.sessions.stamps import WINDOW
from epaxos.engine.submission import Submit
from epaxos.node.driver import Driver
from epaxos.node.embedding.admin_port import READS_TOGETHER, AdminPort
from epaxos.node.embedding.object_port import SQL, ObjectPort
from epaxos.sqlite.caller import CALLERS
from epaxos.sqlite.commands import Rows, call_of
from tests.conftest import WITHIN_S
from tests.support.cluster import History, running
from tests.support.numbers import numbered

CALLS = 64


@pytest.fixture
def turns(monkeypatch):
    """For each turn of any replica that takes commands: the number of commands in each submission."""
    found, turn_at = [], Driver._turn_at

    def counting(self, began_us, inputs):
        if counts := [each.count for each in inputs if isinstance(each, Submit)]:
            found.append(counts)
        turn_at(self, began_us, inputs)

    monkeypatch.setattr(Driver, "_turn_at", counting)
    return found


@pytest.fixture
async def worker(autojump_clock, make_config):
    """A replica of SQLite, and a connection to its port."""
    async with running(make_config(3), epaxos.SqliteMachine) as cluster, trio.open_nursery() as nursery:
        replica = cluster.replicas["CA"]
        await epaxos.sql(replica).execute("CREATE TABLE t (n)")
        replica.machine.port = ObjectPort()
        replica.machine.port.handler = CALLERS[replica]
        ours, theirs = memory_stream_pair()
        nursery.start_soon(AdminPort(replica.dispatcher.driver, is_embedded=True).serve, theirs)
        yield replica, ours
        nursery.cancel_scope.cancel()


async def replies(stream, count):
    """Return this many bulk replies, and the number of pieces in which they came."""
    reader, found, pieces = hiredis.Reader(), [], 0
    while len(found) < count:
        reader.feed(bytes(await stream.receive_some()))
        found += iter(reader.gets, False)
        pieces += 1
    return found, pieces


@pytest.mark.trio
async def test_64_writes_of_a_worker_take_one_batch(autojump_clock, worker, turns):
    replica, stream = worker
    async with replica.session() as session:
        cursor, insert = replica._executed_position(), call_of(["INSERT INTO t VALUES (1)"])
        turns.clear()
        calls = [("EPAXOS", "CALL", session.id, 1 + n, 0, "INVOKE", insert, SQL, "write") for n in range(CALLS)]
        await stream.send_all(b"".join(map(encode, calls)))
        _, pieces = await replies(stream, CALLS)
        assert turns == [[CALLS]] and pieces <= 2
    log = numbered(replica, cursor)
    assert len({(await anext(log)).id.rpartition(".")[0] for _ in range(CALLS)}) == 1


@pytest.mark.trio
async def test_a_burst_of_reads_is_answered_in_order_and_leaves_turns_to_others(autojump_clock, worker, turns):
    _, stream = worker
    turns.clear()
    count = 2 * WINDOW
    calls = [encode(("INVOKE", call_of([("SELECT ?", [n])]), SQL, "read")) for n in range(count)]
    await stream.send_all(b"".join(calls) + encode(("PING",)))
    (*found, pong), _ = await replies(stream, count + 1)
    assert [Rows.of(cbor2.loads(each)[0]) for each in found] == [[(n,)] for n in range(count)] and pong == b"PONG"
    assert READS_TOGETHER <= max(map(sum, turns)) <= 4 * READS_TOGETHER


@pytest.mark.trio
@pytest.mark.parametrize(
    ("session", "keys", "submissions"),
    [(None, [], 1), (None, [b"k"], 1), ("plain", [], 1), ("plain", [b"k"], 1), ("fifo", [b"k"], CALLS)],
)
async def test_the_submissions_of_64_tasks(autojump_clock, make_config, turns, session, keys, submissions):
    async with running(make_config(3)) as cluster, cluster.replicas["CA"].session(fifo=session == "fifo") as opened:

        async def propose():
            if session:
                await opened.propose(b"job", writes=keys, number=opened.take())
            else:
                await cluster.replicas["CA"].propose(b"job", writes=keys)

        await wait_all_tasks_blocked()
        turns.clear()
        async with trio.open_nursery() as nursery:
            for _ in range(CALLS):
                nursery.start_soon(propose)
        assert sum(map(len, turns)) == submissions


def test_64_calls_from_asyncio_wake_each_thread_once(cluster_text, tmp_path, monkeypatch):
    """Each thread is kept busy while the other one works, as the interpreter's lock does for 5 ms at a time."""
    wakes, is_busy, go_on, is_answered = Counter(), threading.Event(), threading.Event(), threading.Event()

    def count(owner, name):
        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args, **kwargs: (wakes.update([name]), method(*args, **kwargs))[1])

    async def watch(bridge):
        while bridge._calls:  # noqa: ASYNC110
            await trio.sleep(0.001)
        is_answered.set()

    async def main():
        config = epaxos.Config.parse(cluster_text(1))
        async with epaxos.open_replica(config, "CA", History, data=tmp_path, log=logging.getLogger("calls")) as replica:
            await replica.barrier()
            bridge = replica._bridge
            bridge.soon(lambda: (is_busy.set(), go_on.wait(WITHIN_S)))
            assert is_busy.wait(WITHIN_S)
            wakes.clear()
            calls = asyncio.gather(*(replica.propose(b"job", writes=[b"%d" % n]) for n in range(CALLS)))
            await asyncio.sleep(0)
            bridge.soon(trio.lowlevel.spawn_system_task, watch, bridge)
            go_on.set()
            assert is_answered.wait(WITHIN_S)
            assert len(set(await calls)) == CALLS
            return dict(wakes)

    count(trio.lowlevel.TrioToken, "run_sync_soon")
    count(asyncio.BaseEventLoop, "call_soon_threadsafe")
    assert asyncio.run(main()) == {"run_sync_soon": 1, "call_soon_threadsafe": 1}
