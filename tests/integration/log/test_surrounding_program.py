"""The program around a replica uses up the threads, changes its working directory, or exits in a signal handler."""

import ast
import asyncio
import errno
import logging
import os
import re
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import product
from unittest.mock import patch

import pytest
import trio
import trio.testing

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.machines.interface import PlainLog
from epaxos.node.driver import Driver
from epaxos.node.embedding.admin_port import serve_admin
from epaxos.node.health.watchdog import Watchdog
from epaxos.node.observe.outlet import Outlet
from epaxos.node.peers.tcp_network import TcpNetwork
from epaxos.runtime import system, threads
from epaxos.storage.syncer import PureWorker, Syncer
from tests.conftest import WITHIN_S
from tests.support.modules import MODULES


@contextmanager
def no_threads():
    """Refuse every new thread, as if trio had no idle worker either. Yield the mock that refuses trio's."""

    def refusal(*arguments, **options):
        raise RuntimeError("can't start new thread")

    with (
        patch("threading.Thread.start", side_effect=refusal),
        patch("trio._threads.start_thread_soon", side_effect=refusal) as refused,
    ):
        yield refused


def until(condition):
    deadline_s = time.monotonic() + WITHIN_S
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.02)


@pytest.fixture
def alone(cluster_text, tmp_path):
    (file := tmp_path / "cluster.toml").write_text(cluster_text(1, ports=free_ports(2)))
    return partial(epaxos.open_replica, file, "CA", data=tmp_path / "CA")


def test_only_one_module_starts_threads():
    starts = re.compile(r"\b(Thread|Timer|to_thread|start_new_thread|start_thread_soon|run_in_executor|wrap_file)\b")
    also = re.compile(r"ThreadPool|trio\.(Path|open_file|socket\.get\w+info)")
    tools = ("epaxos.testing.", "epaxos.bench.", "epaxos.topology.")
    found = set()
    for name, path in MODULES.items():
        if not name.startswith(tools) and (starts.search(text := path.read_text("utf-8")) or also.search(text)):
            calls = [ast.unparse(each.func) for each in ast.walk(ast.parse(text)) if isinstance(each, ast.Call)]
            if "to_thread" in text or any(starts.search(each) or also.search(each) for each in calls):
                found.add(name)
    assert found == {"epaxos.runtime.threads"}


def test_watchdog_explains_a_start_without_threads():
    with no_threads(), pytest.raises(epaxos.MachineError, match="raise its limit on tasks"), Watchdog().watching():
        pass


def test_replica_loads_fetched_snapshot_without_threads_after_chdir(cluster_text, tmp_path, monkeypatch):
    class Cut(TcpNetwork):
        async def dial(self, peer):
            if is_cut and 2 in (peer, self._me):
                raise ConnectionRefusedError
            return await super().dial(peer)

    def opening(name):
        machine, network = partial(epaxos.SqliteMachine, f"{name}.db"), Cut(config, config.id_of(name))
        return epaxos.open_replica(config, name, machine, data=name, clients=True, network=network)

    text = cluster_text(3, ports=free_ports(6)).replace("127.0.0.1", "localhost")
    limits = ["limits.log_bytes=0", "limits.away_bytes=0", "limits.request_timeout_ms=60000"]
    config, is_cut, before = epaxos.Config.parse(text, overrides=limits), False, set(threading.enumerate())
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        with opening("IR") as ir:
            ca, _ = (stack.enter_context(opening(name)) for name in ("CA", "VA"))
            until(lambda: ir.cluster_version == ca.cluster_version == ca.status()["newest_version"])
            epaxos.sql(ir).execute("CREATE TABLE t (a)")
        is_cut = True
        ir = stack.enter_context(opening("IR"))
        os.mkdir("jobs")
        os.chdir("jobs")
        with no_threads():
            for number in range(5):
                epaxos.sql(ca).execute("INSERT INTO t VALUES (?)", [number])
                ca.snapshot(fresh=True)
            is_cut = False
            until(lambda: ir.status()["incarnation"] > 2 and ir.status()["ready"])
            assert list(epaxos.sql(ir).query("SELECT count(*) FROM t")) == [(5,)]
    assert not os.listdir()
    assert not [each for each in set(threading.enumerate()) - before if not each.name.startswith("Trio")]


@pytest.mark.trio
async def test_replica_needs_no_thread_once_its_block_has_begun(alone, tmp_path, monkeypatch):
    async def late(*arguments):
        await has_begun.wait()
        await serve_admin(*arguments)

    has_begun = trio.Event()
    monkeypatch.setattr("epaxos.node.embedding.opening.serve_admin", late)
    async with alone(partial(epaxos.SqliteMachine, tmp_path / "db"), clients=True) as replica:
        with no_threads():
            has_begun.set()
            await trio.testing.wait_all_tasks_blocked()
        await epaxos.sql(replica).execute("CREATE TABLE t (a)")


@pytest.mark.trio
async def test_lookup_finds_new_address_without_threads(monkeypatch):
    def resolve(host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        return real(host if flags & socket.AI_NUMERICHOST else addresses.pop(), port, family, type, proto, flags)

    real, addresses = socket.getaddrinfo, ["127.0.0.3", "127.0.0.2"]
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with threads.keeping(), trio.fail_after(WITHIN_S):
        await threads.getaddrinfo("peer.test", 1, 0)
        with no_threads():
            assert (await threads.getaddrinfo("peer.test", 1, 0))[0][4] == ("127.0.0.3", 1)


@pytest.mark.trio
@pytest.mark.parametrize("work", ["scrub", "backup", "slow query", "slow write"])
async def test_long_work_waits_for_a_thread(work, alone, tmp_path, monkeypatch):
    async def scrub():
        replica.dispatcher.driver.scrubber.ask()
        while not replica.status()["scrub"]["passes"]:  # noqa: ASYNC110
            await trio.sleep(0.02)

    monkeypatch.setattr("epaxos.sqlite.dry_runs.IN_LOOP_S", 0.002)
    slow = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2e5) SELECT max(i) FROM n"
    with trio.fail_after(WITHIN_S):
        async with alone(epaxos.SqliteMachine) as replica, trio.open_nursery() as nursery:
            await epaxos.sql(replica).execute("CREATE TABLE t (a)")
            calls = {
                "scrub": scrub,
                "backup": partial(replica.backup, tmp_path / "backup"),
                "slow query": partial(epaxos.sql(replica).query, slow),
                "slow write": partial(epaxos.sql(replica).execute, f"INSERT INTO t {slow}"),
            }
            with no_threads() as refused:
                nursery.start_soon(calls[work])
                while refused.call_count < 3:  # noqa: ASYNC110
                    await trio.sleep(0.02)
                monkeypatch.undo()
                await epaxos.sql(replica).execute("INSERT INTO t VALUES (0)")


@pytest.mark.trio
async def test_wait_for_a_thread_ends_with_rejected(autojump_clock):
    with no_threads(), pytest.raises(epaxos.Rejected, match="limit on tasks"):
        await threads.in_thread(pytest.fail)


def test_wal_retries_after_full_disk_without_threads(alone, monkeypatch):
    def pwrite(*arguments):
        monkeypatch.setattr(system, "pwrite", real)
        raise OSError(errno.ENOSPC, "No space left on device")

    real = system.pwrite
    monkeypatch.setattr("epaxos.storage.wal_file.Syncer", partial(Syncer, worker=PureWorker))
    with alone() as replica, no_threads():
        monkeypatch.setattr(system, "pwrite", pwrite)
        replica.append(b"job")
        assert system.pwrite is real


def test_asyncio_block_ends_without_threads(alone):
    async def main():
        with ExitStack() as stack:
            async with alone() as replica:
                stack.enter_context(no_threads())
                await replica.append(b"job")

    asyncio.run(main())


@pytest.mark.trio
async def test_replica_works_while_its_program_holds_trios_limiter(cluster_text, tmp_path):
    config = epaxos.Config.parse(cluster_text(2, ports=free_ports(4)).replace("127.0.0.1", "localhost"))
    ca, va = (epaxos.open_replica(config, name, data=tmp_path / name, admin=True) for name in config.names)
    (limiter := trio.to_thread.current_default_thread_limiter()).total_tokens = 1
    with trio.fail_after(WITHIN_S):
        async with limiter, ca as replica, va, epaxos.Client(config) as client:
            await replica.append(b"job")
            await replica.backup(tmp_path / "backup")
            await client.execute("PING")


def test_asyncio_block_ends_while_its_program_fills_the_default_executor(alone):
    async def main():
        (loop := asyncio.get_running_loop()).set_default_executor(ThreadPoolExecutor(1))
        worker = loop.run_in_executor(None, (has_ended := threading.Event()).wait, WITHIN_S)
        async with alone() as replica:
            await replica.append(b"job")
        has_ended.set()
        assert await worker

    asyncio.run(main())


@pytest.mark.trio
async def test_abandoned_lookups_count_towards_the_bound_until_they_end(monkeypatch):
    def resolve(host, *arguments, **options):
        asked.append(host)
        return [answers.wait(WITHIN_S)]

    asked, answers = [], threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(threads, "THREADS_MAX", 1)
    for host in "first.test", "second.test":
        async with trio.open_nursery() as nursery:
            nursery.start_soon(threads.getaddrinfo, host, 1, 0)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
    answers.set()
    with trio.fail_after(WITHIN_S):
        await threads.getaddrinfo("third.test", 1, 0)
    assert asked == ["first.test", "third.test"]


@pytest.mark.parametrize("is_moved_back", [False, True])
def test_replica_follows_its_renamed_working_directory(cluster_text, tmp_path, monkeypatch, is_moved_back):
    config = epaxos.Config.parse(cluster_text(2, ports=free_ports(4)))
    (app := tmp_path / "app").mkdir()
    monkeypatch.chdir(app)
    with epaxos.open_replica(config, "CA", data="CA") as replica:
        renamed = app.rename(tmp_path / "app-1.0")
        assert not replica.status()["directory_failure"]
        app.mkdir()
        if is_moved_back:
            (renamed / "CA").rename(app / "CA")
        with epaxos.open_replica(config, "VA", data=tmp_path / "VA"):
            replica.append(b"job")
        replica.scrub()
        until(lambda: replica.status()["scrub"]["passes"])
        assert not replica.status()["directory_failure"]


def test_first_event_waits_for_a_thread(tmp_path):
    with (tmp_path / "log").open("w") as file:
        outlet = Outlet(file)
        with no_threads():
            outlet.write("first\n")
        outlet.finish(WITHIN_S)
    assert (tmp_path / "log").read_text() == "first\n"


def test_fatal_error_is_logged_while_the_block_still_runs(alone, caplog):
    class Broken(epaxos.VersionedMachine):
        def apply(self, command):
            raise OSError("the share is gone")

    def program():
        with alone(Broken, log=logging.getLogger("program")) as replica:
            with pytest.raises(epaxos.EpaxosError):
                replica.propose(b"x")
            until(lambda: re.search(r"ERROR.*replica_failed.*the share is gone", caplog.text))

    with pytest.raises(epaxos.MachineError):
        program()


@pytest.mark.trio
@pytest.mark.parametrize(
    ("kind", "where"),
    [
        *product([epaxos.StorageError, MemoryError], ["start", "block", "replica"]),
        *product([epaxos.StateFetched], ["block", "replica"]),  # a start that has fetched begins again
    ],
)
async def test_replica_failed_is_logged_only_for_a_running_replica(alone, caplog, monkeypatch, kind, where):
    async def fail(at):
        if at == where:
            raise kind

    async def each_second(driver):
        await has_begun.wait()
        await fail("replica")

    async def replay(driver, fetch_from, replay=Driver.replay):
        await fail("start")
        await replay(driver, fetch_from)

    async def program():
        async with alone(PlainLog(), log=logging.getLogger("program")):
            has_begun.set()
            await fail("block")
            await trio.sleep_forever()

    has_begun = trio.Event()
    monkeypatch.setattr("epaxos.node.incarnation._each_second", each_second)
    monkeypatch.setattr(Driver, "replay", replay)
    with pytest.raises(kind):
        await program()
    assert ("replica_failed" in caplog.text) == (where == "replica")


EXITING = """
import signal, sys, trio, epaxos

async def main():
    async with epaxos.open_replica("cluster.toml", "CA", data="CA") as replica:
        await replica.append(b"job")
        trio.lowlevel.add_instrument(SignalWhenIdle())
        await replica.serve_forever()

class SignalWhenIdle:
    def before_io_wait(self, timeout):
        signal.setitimer(signal.ITIMER_REAL, 0.01)

signal.signal(signal.SIGALRM, lambda *_: sys.exit(0))
trio.run(main)
"""


@pytest.mark.e2e
def test_trio_program_that_exits_in_a_signal_handler_ends_and_loses_nothing(alone, tmp_path):
    subprocess.run([sys.executable, "-c", EXITING], cwd=tmp_path, timeout=WITHIN_S, check=False)
    with alone() as replica:
        assert [entry.payload for entry in replica.log(follow=False)] == [b"job"]


@pytest.fixture
def switch_interval():
    """Python's default, whatever earlier tests have set."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(0.005)
    yield sys.getswitchinterval()
    sys.setswitchinterval(before)


def test_the_switch_interval_is_low_until_the_last_replica_with_a_thread_ends(alone, switch_interval):
    async def main():
        async with alone():
            assert sys.getswitchinterval() < 0.001

    asyncio.run(main())
    assert sys.getswitchinterval() == switch_interval
    with ExitStack() as first:
        first.enter_context(threads.switching_often())
        with alone():
            first.close()
            assert sys.getswitchinterval() < 0.001
    assert sys.getswitchinterval() == switch_interval


@pytest.mark.parametrize("seconds", [0.0001, 0.0005, 0.02])
@pytest.mark.parametrize("is_set_before", [True, False])
def test_the_switch_interval_of_the_program_stays(alone, switch_interval, seconds, is_set_before):
    if is_set_before:
        sys.setswitchinterval(seconds)
    with alone():
        if not is_set_before:
            sys.setswitchinterval(seconds)
        assert sys.getswitchinterval() == pytest.approx(seconds, abs=2e-6)
    assert sys.getswitchinterval() == pytest.approx(seconds, abs=2e-6)
