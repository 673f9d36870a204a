"""The clients with a thread of their own, when something goes wrong in it."""

import asyncio
import contextlib
import gc
import multiprocessing
import socket
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Self

import pytest
import trio

import epaxos
from epaxos.client import Client
from epaxos.client.lock import RENEW, TAKE
from epaxos.client.route import Route
from tests.conftest import WITHIN_S, ClusterText


class Bug(Exception):
    """What nobody expects."""


@pytest.fixture
def path(cluster_text: ClusterText, tmp_path: Path) -> Path:
    path = tmp_path / "cluster.toml"
    path.write_text(cluster_text(3))
    return path


async def _break() -> None:
    raise Bug


async def _pong(self: Client, *words: object) -> object:
    return b"PONG"


def _ask_in_child(kv: epaxos.SyncClient, answers: Connection) -> None:
    gc.collect()
    for _ in range(2):
        try:
            answers.send(kv.get("k"))
        except epaxos.Rejected as error:
            answers.send(error.reason + " " + error.detail)
    kv.__exit__(None, None, None)
    answers.send("left")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_is_told_to_open_a_client_of_its_own(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "execute", _pong)
    fork = multiprocessing.get_context("fork")
    receiver, sender = fork.Pipe(duplex=False)
    with epaxos.SyncClient(path, timeout_s=WITHIN_S) as kv:
        kv.ping()
        child = fork.Process(target=_ask_in_child, args=(kv, sender), daemon=True)
        child.start()
        try:
            for expected in ("open another one here", "open another one here", "left"):
                assert receiver.poll(WITHIN_S / 2), "the child waits for a thread that it does not have"
                assert expected in receiver.recv()
        finally:
            child.kill()
            child.join()
        kv.ping()


@pytest.mark.parametrize("busy", [False, True])
@pytest.mark.parametrize("steps", range(4))
def test_a_cancelled_opening_or_closing_leaves_no_thread(path: Path, steps: int, busy: bool) -> None:
    """A busy thread pool of the event loop drops a call that is cancelled; one with room runs it to its end."""

    async def use() -> None:
        async with epaxos.AsyncioClient(path):
            await asyncio.sleep(0)

    async def main() -> None:
        free = threading.Event()
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(1 if busy else 2))
        waiting = loop.run_in_executor(None, free.wait)
        task = asyncio.create_task(use())
        try:
            for _ in range(steps):
                await asyncio.sleep(0)
            is_late = task.done()  # from Python 3.14 on, a thread that ends at once does not hold up the task
            while not task.done():
                task.cancel()
                await asyncio.sleep(0)
        finally:
            free.set()
            await waiting
        assert task.cancelled() is not is_late

    asyncio.run(main())
    for thread in threading.enumerate():
        if thread.name == "epaxos-client":
            thread.join(WITHIN_S)
            assert not thread.is_alive()


def test_what_nobody_expects_comes_out_of_the_command_that_met_it(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def execute(self: Client, *words: object) -> object:
        if words[0] == "PING":
            return b"PONG"
        raise Bug

    monkeypatch.setattr(Client, "execute", execute)
    with epaxos.SyncClient(path, timeout_s=WITHIN_S) as kv:
        with pytest.raises(Bug):
            kv.get("k")
        kv.ping()


def test_a_fifo_client_keeps_the_order_around_a_cancelled_command(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sent = []

    async def execute(self: Client, *words: object) -> object:
        await trio.sleep(0.001 if words[0] else WITHIN_S)
        sent.append(words[0])
        return words[0]

    async def main() -> list[object]:
        async with epaxos.AsyncioClient(path, fifo=True) as kv:
            tasks = [asyncio.create_task(kv.execute(number)) for number in (1, 0, 2, 0, 3, 4, 5)]
            await tasks[0]
            tasks.pop(3).cancel()  # it waits for its turn
            tasks.pop(1).cancel()  # it runs
            return await asyncio.wait_for(asyncio.gather(*tasks), WITHIN_S / 2)

    monkeypatch.setattr(Client, "execute", execute)
    assert asyncio.run(main()) == sent == [1, 2, 3, 4, 5]


def test_a_client_that_breaks_leaves_nobody_waiting(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def ask(self: Route, words: object, **options: object) -> object:
        assert self._nursery is not None
        self._nursery.start_soon(_break)
        await trio.sleep_forever()

    monkeypatch.setattr(Route, "ask", ask)
    died: list[BaseException | None] = []
    monkeypatch.setattr(threading, "excepthook", lambda args: died.append(args.exc_value))
    with epaxos.SyncClient(path, timeout_s=WITHIN_S) as kv:
        with pytest.raises(epaxos.Unknown, match="was closed before there was a reply"):
            kv.get("k")
        with pytest.raises(epaxos.Rejected, match="closed"):
            kv.get("k")
    (error,) = died
    assert isinstance(error, BaseExceptionGroup) and error.subgroup(Bug) is not None, "and it is not hidden"


def test_a_stale_read_has_one_form_in_all_clients(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def execute(self: Client, *words: object) -> object:
        assert words[:2] == ("EPAXOS", "STALE")
        return [None if words[2] == "EXISTS" else 7, b"v" if words[2] == "GET" else 1]

    async def ask() -> list[object]:
        async with epaxos.AsyncioClient(path) as kv:
            return [await kv.get("k", stale=True), await kv.stale("EXISTS", "k")]

    monkeypatch.setattr(Client, "execute", execute)
    expected = [epaxos.Stale(b"v", 7), epaxos.Stale(1, None)]
    with epaxos.SyncClient(path, timeout_s=WITHIN_S) as kv:
        assert [kv.get("k", stale=True), kv.stale("EXISTS", "k")] == expected
    assert asyncio.run(ask()) == expected


async def _lend_once(self: Client, *words: object) -> object:
    """Give a lock to the first who asks, and take it away at the first renewal."""
    if words[1] != TAKE:
        return 0
    self.given = getattr(self, "given", 0) + 1
    return [1, 7] if self.given == 1 else [0, -1]


def test_a_lost_lock_cancels_an_asyncio_block(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "execute", _lend_once)

    async def main() -> None:
        task = asyncio.current_task()
        assert task is not None
        async with epaxos.AsyncioClient(path) as kv:
            with pytest.raises(epaxos.LockLost, match="job"):
                async with kv.lock("job", ttl=0.1) as held:
                    assert held.token == 7
                    await asyncio.wait_for(asyncio.Event().wait(), WITHIN_S)
            assert held.is_lost and task.cancelling() == 0
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.01), kv.lock("job"):
                    raise AssertionError("it is held")

    asyncio.run(main())


def test_a_thread_asks_whether_its_lock_is_lost(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "execute", _lend_once)
    with epaxos.SyncClient(path) as kv:
        with pytest.raises(epaxos.LockLost, match="job"), kv.lock("job", ttl=0.1) as held:
            while True:
                held.check()
        with pytest.raises(TimeoutError), kv.elect("job", "me", wait_s=0.01):
            raise AssertionError("it is held")


def test_a_client_outlives_a_lock_that_is_lost_while_it_is_released(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    renewing = threading.Event()

    async def execute(self: Client, *words: object) -> object:
        if words[0] == "PING":
            return b"PONG"
        if words[1] == TAKE:
            return [1, 7]
        if words[1] == RENEW:
            renewing.set()
            with contextlib.suppress(trio.Cancelled):
                await trio.sleep_forever()
        return 0

    monkeypatch.setattr(Client, "execute", execute)
    with epaxos.SyncClient(path, timeout_s=WITHIN_S) as kv:
        with pytest.raises(epaxos.LockLost, match="job"), kv.lock("job", ttl=0.6):
            assert renewing.wait(WITHIN_S)
        kv.ping()


def test_a_lock_ends_with_its_client(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "execute", _lend_once)
    kv = epaxos.SyncClient(path)
    with kv:
        lock = kv.lock("job")
        lock.__enter__()
    with pytest.raises(epaxos.Unknown, match="closed"):
        lock.__exit__(None, None, None)
    with pytest.raises(epaxos.Rejected, match="outside"), kv.lock("job"):
        raise AssertionError("it is held")


class _Told:
    """The watcher of a client: a change each time, then nothing more."""

    def __init__(self) -> None:
        self.left = [epaxos.Change(None), epaxos.Change(b"k", "set")]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        self.left = []

    async def __anext__(self) -> epaxos.Change:
        if not self.left:
            await trio.sleep_forever()
        return self.left.pop(0)


def test_changes_reach_threads_and_asyncio(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "watch", lambda self, prefix: _Told())

    async def watch() -> list[epaxos.Change]:
        async with epaxos.AsyncioClient(path) as kv, kv.watch("k") as changes:
            found = [await anext(changes)]
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await anext(changes)
            found.append(await anext(changes))
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.01):
                    await anext(changes)
            return found

    with epaxos.SyncClient(path) as kv, kv.watch("k") as changes:
        assert [next(changes), next(changes)] == _Told().left
    assert asyncio.run(watch()) == _Told().left, "giving up costs no change"


def test_each_client_takes_the_same_timeouts(cluster_text: ClusterText) -> None:
    """The only replica accepts connections, and never answers."""
    options = {"timeout_s": 0.05, "connect_timeout_ms": 600_000, "retry_ms": 600_000}

    async def ask(kind):
        async with kind(config, **options) as kv:
            await kv.get("k")

    def block():
        with epaxos.SyncClient(config, **options) as kv:
            kv.get("k")

    with socket.create_server(("127.0.0.1", 0)) as silent:
        config = epaxos.Config.parse(cluster_text(1, client_port=silent.getsockname()[1]))
        for run in (block, lambda: trio.run(ask, Client), lambda: asyncio.run(ask(epaxos.AsyncioClient))):
            with pytest.raises(epaxos.Unknown, match=r"no reply within 0\.05 s"):
                run()


@pytest.mark.parametrize("kind", [Client, epaxos.AsyncioClient, epaxos.SyncClient])
def test_each_client_takes_ttl_s_for_a_lock(kind, path: Path) -> None:
    async def elect():
        async with kind(path) as kv, kv.elect("role", "me", ttl_s=0.01):
            pass

    with pytest.raises(ValueError, match=r"not 0\.01"):
        if kind is epaxos.SyncClient:
            with kind(path) as kv, kv.elect("role", "me", ttl_s=0.01):
                pass
        else:
            trio.run(elect) if kind is Client else asyncio.run(elect())


def test_polling_a_quiet_watch_under_asyncio_keeps_no_memory(path, monkeypatch):
    monkeypatch.setattr(Client, "watch", lambda self, prefix: _Told())

    async def poll(changes, times):
        for _ in range(times):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0):
                    await anext(changes)
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    async def growth():
        async with epaxos.AsyncioClient(path) as kv, kv.watch("k") as changes:
            for _ in _Told().left:
                await anext(changes)
            before = await poll(changes, 100)
            return await poll(changes, 500) - before

    tracemalloc.start()
    try:
        assert asyncio.run(growth()) < 100_000
    finally:
        tracemalloc.stop()
