"""Writes that do not end, and queries that take long, at real replicas. The loop gives them no time."""

import itertools
import logging
import math
import random
import sqlite3
from contextlib import asynccontextmanager, closing, nullcontext
from functools import partial

import pytest
import trio

import epaxos
from epaxos import client
from epaxos.bench.harness.ports import free_ports
from epaxos.node.config import Config
from epaxos.node.embedding import admin_port
from epaxos.sqlite import dry_runs, machine, wal
from epaxos.sqlite.reader import Reader
from epaxos.testing.checkers.linearizability import Operation, Verdict, check
from tests.conftest import WITHIN_S
from tests.support.client_ports import Ports
from tests.support.cluster import running

pytestmark = pytest.mark.trio

COUNT = (
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT (SELECT n FROM bound)) SELECT count(*) FROM n"
)
SLOW = f"INSERT INTO t {COUNT} RETURNING a"
"""It never ends while the bound is -1."""


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr(dry_runs, "IN_LOOP_S", 0.0)
    monkeypatch.setattr(machine, "IN_LOOP_S", 0.0)


@pytest.fixture
def alone(cluster_text, tmp_path):
    """Give a block a replica with the tables of `SLOW`, its handle, and a function that connects a worker."""
    config = Config.parse(cluster_text(1, ports=free_ports(2)))

    @asynccontextmanager
    async def opened(bound):
        new, log = partial(epaxos.SqliteMachine, tmp_path / "db"), logging.getLogger("sql")
        with trio.fail_after(WITHIN_S):
            async with epaxos.open_replica(config, "CA", new, data=tmp_path / "CA", clients=True, log=log) as replica:
                db = epaxos.sql(replica)
                await db.transaction(["CREATE TABLE t (a)", f"CREATE TABLE bound AS SELECT {bound} n"])
                yield replica, db, partial(epaxos.connect, epaxos.SqliteMachine, config)

    return opened


async def until(condition):
    while not condition():  # noqa: ASYNC110  # a thread makes it true
        await trio.sleep(0.01)


async def test_a_slow_write_takes_effect_once(alone):
    async with alone(50_000) as (_, db, connect), connect() as worker:
        assert await db.execute(SLOW) == await worker.execute(SLOW) == [(50_000,)]
        assert await db.query("SELECT count(*) FROM t") == [(2,)]


async def test_a_runaway_holds_up_no_other_write_and_ends_with_its_caller(alone, tmp_path, monkeypatch):
    monkeypatch.setattr(dry_runs, "SILENT_STEPS_MAX", 5)
    async with alone(-1) as (_, db, _connect):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(db.execute, SLOW)
            await until((tmp_path / "db-dry-run").exists)
            assert await db.execute("INSERT INTO t VALUES (1) RETURNING a") == [(1,)]
            nursery.cancel_scope.cancel()
        await until(lambda: not (tmp_path / "db-dry-run").exists())
        assert await db.query("SELECT a FROM t") == [(1,)]


async def test_a_short_write_that_its_host_delays_does_not_wait_behind_a_runaway(alone, tmp_path, monkeypatch):
    async with alone(-1) as (_, db, _connect), trio.open_nursery() as nursery:
        nursery.start_soon(db.execute, SLOW)
        await until((tmp_path / "db-dry-run").exists)
        monkeypatch.setattr(dry_runs, "IN_LOOP_S", 0.5)
        monkeypatch.setattr(dry_runs, "monotonic", lambda: math.inf)
        monkeypatch.setattr(dry_runs, "thread_time", lambda: 0)
        assert await db.execute(SLOW.replace("(SELECT n FROM bound)", "1000")) == [(1_000,)]
        nursery.cancel_scope.cancel()


async def test_a_worker_gives_up_a_runaway_which_does_not_fill_its_session(alone, tmp_path, monkeypatch):
    async def runaway():
        with pytest.raises(epaxos.Rejected, match=r"dry run .* raise timeout_s"):
            await worker.execute(SLOW)

    monkeypatch.setattr(client, "WINDOW", 4)
    monkeypatch.setattr(dry_runs, "thread_time", lambda: 0)
    async with alone(-1) as (_, db, connect), connect() as worker, trio.open_nursery() as nursery:
        nursery.start_soon(runaway)
        await until((tmp_path / "db-dry-run").exists)
        for _ in range(12):
            await worker.execute("INSERT INTO t VALUES (1)")
        monkeypatch.setattr(dry_runs, "thread_time", partial(next, itertools.count(100, 100)))
        assert await db.query("SELECT count(*) FROM t") == [(12,)]


async def test_a_worker_gives_up_a_dry_run_that_is_stuck(alone, monkeypatch):
    async def stuck(*_):
        await trio.sleep_forever()

    monkeypatch.setattr("epaxos.client.objects._STUCK_S", 0.0)
    monkeypatch.setattr(dry_runs.DryRuns, "_in_a_thread", stuck)
    async with alone(50_000) as (_, db, connect), connect(timeout_s=0.5) as worker:
        with pytest.raises(epaxos.Rejected):
            await worker.execute(SLOW)
        assert await db.query("SELECT a FROM t") == []


async def test_what_would_stop_a_replica_is_refused_whatever_its_cause(alone, monkeypatch):
    def failing(self, statement, *rest):
        if statement.sql == "DELETE FROM t":
            raise MemoryError("a bug")
        return watch(self, statement, *rest)

    watch = machine.Statements._watch
    monkeypatch.setattr(machine.Statements, "_watch", failing)
    async with alone(1) as (_, db, _connect):
        await db.execute("INSERT INTO t VALUES (1)")
        with pytest.raises(epaxos.Refused, match="in its dry run at CA, SQLite has failed: a bug"):
            await db.execute("DELETE FROM t")
        assert await db.execute("SELECT a FROM t") == [(1,)]


@pytest.mark.parametrize("has_room", [True, False])
async def test_a_dry_run_leaves_a_quarter_of_the_disk_or_is_left_out(alone, tmp_path, monkeypatch, has_room):
    def free_bytes(folder):
        is_full = (tmp_path / "db-dry-run" / ("db-latch" if has_room else "db")).exists()
        return 24 if is_full else 100

    async with alone(-1 if has_room else 50_000) as (_, db, _connect):
        monkeypatch.setattr(machine, "free_bytes", free_bytes)
        if has_room:
            with pytest.raises(epaxos.Refused, match="three quarters of the free disk"):
                await db.execute(SLOW)
        else:
            assert await db.execute(SLOW) == [(50_000,)]
    assert not (tmp_path / "db-dry-run").exists()


@pytest.mark.parametrize("is_delayed", [False, True])
async def test_a_replica_that_lacks_a_table_lets_no_runaway_in(autojump_clock, make_config, monkeypatch, is_delayed):
    def without_a_copy(self, is_given_up):
        raise epaxos.MachineError("it is slow")

    monkeypatch.setattr(epaxos.SqliteMachine, "_dry_run_copy", without_a_copy)
    async with running(make_config(3), epaxos.SqliteMachine) as cluster:
        near, far = (epaxos.sql(cluster.replicas[name]) for name in ("CA", "IR"))
        await far.execute("CREATE TABLE t (a)")
        await near.execute("CREATE TABLE bound AS SELECT 50000 n")
        if is_delayed:
            monkeypatch.setattr(dry_runs, "monotonic", lambda: math.inf)
        with pytest.raises(epaxos.Refused, match="at IR, it is slow"):
            await far.execute(SLOW)


@pytest.mark.parametrize("has_leases", [False, True])
async def test_slow_queries_during_writes_are_linearizable(autojump_clock, make_config, monkeypatch, has_leases):
    """The thread is a pause in virtual time, before or after the query."""

    async def in_a_thread(function, *arguments, limiter):
        await trio.sleep(rng.choice([0, 0, 0.05]))
        slow.append(result := function(*arguments))
        await trio.sleep(rng.choice([0, 0.05]))
        return result

    async def use(db):
        for _ in range(15):
            invoked, value = next(ticks), None
            if rng.random() < 0.4:
                ((found,),) = await db.execute("UPDATE t SET a = ? RETURNING a", [value := invoked])
            else:
                ((found, _),) = await db.query(f"SELECT a, ({COUNT if rng.random() < 0.7 else 0}) FROM t")
            history.append(Operation(invoked, next(ticks), value, found, pure=value is None))

    def step(state, operation):
        return (operation.result == state, state) if operation.pure else (True, operation.action)

    rng, ticks, history, slow = random.Random(1), itertools.count(1), [], []
    async with running(make_config(3), epaxos.SqliteMachine) as cluster:
        monkeypatch.setattr(trio.to_thread, "run_sync", in_a_thread)
        handles = [epaxos.sql(replica) for replica in cluster.replicas.values()]
        await handles[0].transaction(["CREATE TABLE t AS SELECT 0 a", "CREATE TABLE bound AS SELECT 1500 n"])
        if has_leases:
            await cluster.replicas["CA"].local_reads([""])
        async with trio.open_nursery() as nursery:
            for db in handles * 2:
                nursery.start_soon(use, db)
    assert len(slow) > 20 and check(history, 0, step) is Verdict.LINEARIZABLE


@pytest.mark.parametrize("is_worker", [False, True])
async def test_a_query_that_times_out_names_slow_ones_or_the_majority(
    autojump_clock, make_config, monkeypatch, is_worker
):
    ports, config = Ports(monkeypatch), make_config(3)
    monkeypatch.setattr("epaxos.node.embedding.opening.serve_admin", admin_port.serve_admin)
    monkeypatch.setattr(admin_port, "replying_busy", lambda *_: nullcontext())
    monkeypatch.setitem(client.Client.__init__.__kwdefaults__, "connect", ports.connect)
    async with running(config, epaxos.SqliteMachine) as cluster:
        await cluster.stop("CA")
        cluster.launch("CA", clients=True)
        await until(lambda: "CA" in cluster.replicas)
        async with epaxos.connect(epaxos.SqliteMachine, config, timeout_s=5) as worker:
            await worker.execute("CREATE TABLE bound AS SELECT 5000 n")
            db = worker if is_worker else epaxos.sql(cluster.replicas["CA"], timeout_s=5)
            cluster.machines["CA"]._reader_turn = trio.Semaphore(0)  # other queries have the thread
            with pytest.raises(epaxos.EpaxosError, match=r"no result within 5 s .* slow queries"):
                await db.query(COUNT)
            for name in ("VA", "IR"):
                for wire in cluster.network.wires("CA", name):
                    wire.stall()
            with pytest.raises(epaxos.EpaxosError, match="is a majority up"):
                await db.query(COUNT)


async def test_the_wal_has_a_bound_during_queries_that_never_pause(alone, tmp_path, monkeypatch):
    def amid_writes(self, command):
        """Commit three writes while this connection reads, and none between two queries."""
        self._db.executescript("BEGIN; SELECT count(*) FROM t")
        for _ in range(3):
            trio.from_thread.run(db.execute, "UPDATE t SET a = randomblob(40000)")
            trio.from_thread.run(replica.machine._all_committed)
        sizes.append((tmp_path / "db-wal").stat().st_size)
        self._db.rollback()
        return reply(self, command)

    sizes, reply = [], Reader._reply
    monkeypatch.setattr(Reader, "_reply", amid_writes)
    monkeypatch.setattr(wal, "BYTES_MAX", 200_000)
    async with alone(5_000) as (replica, db, _connect):
        await db.execute("INSERT INTO t VALUES (0)")
        for _ in range(8):
            assert await db.query(COUNT) == [(5_000,)]
    assert max(sizes) < 450_000


async def test_each_handle_has_the_last_values_of_its_own_connection(alone):
    texts = [
        "INSERT INTO t VALUES (last_insert_rowid()), (changes())",
        "INSERT OR IGNORE INTO named VALUES (last_insert_rowid() % 3 + 1)",
        "WITH n AS (SELECT 1) UPDATE t SET a = a WHERE rowid % 3 = changes() % 3",
        "WITH n AS (SELECT 1) SELECT Changes ( ), 'changes()'",
        "SELECT last_insert_rowid(), changes()",
    ]
    schema, rng = "CREATE TABLE named (a PRIMARY KEY) WITHOUT ROWID", random.Random(1)
    async with alone(1) as (_, other, connect), connect() as worker:
        with closing(sqlite3.connect(":memory:")) as plain:
            plain.executescript(f"CREATE TABLE t (a); {schema}; INSERT INTO t VALUES (1)")
            await worker.transaction([schema, "INSERT INTO t VALUES (1)"])
            for _ in range(40):
                await other.execute("INSERT INTO bound VALUES (1), (2), (3), (4), (5), (6), (7)")
                call = rng.choices(texts, k=rng.randrange(1, 4))
                assert await worker.transaction(call) == [plain.execute(sql).fetchall() for sql in call], call
                rows = await worker.query(texts[-1])
                assert (rows, rows.columns) == (plain.execute(texts[-1]).fetchall(), texts[-1][7:].split(", "))
            assert await worker.query("SELECT * FROM t") == plain.execute("SELECT * FROM t").fetchall()
        with pytest.raises(epaxos.Refused, match=r"^no such table: u$") as raised:
            await worker.query("SELECT * FROM u")
        assert raised.value.sqlite_errorname == "SQLITE_ERROR"
