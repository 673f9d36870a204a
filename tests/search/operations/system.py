"""The operating system of the virtual hosts: the calls that would leave the process, or differ from run to run.

They are replaced beneath the code that ships, which therefore needs no argument for this test. So a new way to open a
socket or to read a clock needs a line here, and the test owns its process while a seed runs.
"""

import io
import random
import socket
import sys
import tempfile
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, chdir, contextmanager, nullcontext
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final, NoReturn
from unittest.mock import patch

import trio

from epaxos.kv.machine import Kv, PyKv
from epaxos.kv.scripting.scripts import KEPT
from epaxos.net.loop import DRIVER
from epaxos.node.health import heap
from epaxos.runtime import threads
from epaxos.storage.interface import LiveStore
from epaxos.storage.wal_store import WalStore
from epaxos.testing.virtual.cluster import BEGAN_US
from tests.search.operations.commands import defer
from tests.search.operations.connection import Socket
from tests.search.operations.directory_store import DirectoryStore
from tests.search.operations.hosts import PROCESS
from tests.search.operations.network import Network, Port

MEMORY_BYTES: Final = 1 << 30
USUAL_BYTES: Final = 50 << 20
"""The memory that a replica uses unless something fills it."""
_IN_MEMORY: Final = Path("/dev/shm")
_OF_THE_PROCESS: Final = (
    *("gc.collect", "gc.freeze", "gc.unfreeze", "gc.set_threshold", "sys.setswitchinterval", "resource.setrlimit"),
    *("epaxos.node.health.heap.Malloc.trim", "epaxos.node.health.heap.Malloc.keep_buffers", "os.fsync"),
)
"""Calls that do nothing here: they tune a process that all replicas share, or only take time."""


@contextmanager
def virtual_system(network: Network, rng: random.Random) -> Iterator[None]:
    """Replace the system while the block lasts, in a temporary working directory. Call it within `trio.run`."""
    now_s, seed, open_store = trio.lowlevel.current_clock().current_time, random.Random.seed, WalStore.open

    def store(path: Path, *, map_bytes: int, **options: Any) -> LiveStore:
        if PROCESS.get() is PROCESS.get().host.replica:
            return DirectoryStore(path, map_bytes)
        return open_store(path, map_bytes=map_bytes, **options)

    calls = {
        "trio.run": defer,
        "epaxos.net.host.run": defer,
        "epaxos.net.loop.carry": Socket.carry,
        "epaxos.client.link._unacknowledged": lambda socket: socket.unacknowledged_bytes,
        "trio.sleep": network.agenda.sleep,
        "trio.open_tcp_stream": network.dial,
        "socket.socket": lambda *kind: Port(network),
        "trio.socket.from_stdlib_socket": lambda port: port,
        "trio.SocketListener": lambda port: port,
        "socket.getaddrinfo": _look_up,
        "trio.socket.socket": _no_socket,
        "threading.Thread.start": _start_thread,
        "epaxos.runtime.threads._is_name": lambda host: True,  # so that a lookup needs a thread
        "epaxos.runtime.threads._in_kept": _in_kept,
        "trio.to_thread.run_sync": _in_place,
        "trio.from_thread.run_sync": lambda call, *arguments: call(*arguments),
        "trio.open_signal_receiver": _signals,
        "time.time_ns": lambda: 1_000 * (BEGAN_US + round(1e6 * (now_s() + PROCESS.get().host.ahead_s))),
        "time.monotonic": now_s,
        "time.thread_time": lambda: 0.0,
        "os.urandom": rng.randbytes,
        "random._urandom": rng.randbytes,
        "random.uniform": rng.uniform,
        "random.Random.seed": lambda self, value=None: seed(self, rng.random() if value is None else value),
        "sys.stdout": _Output(is_stderr=False),
        "sys.stderr": _Output(is_stderr=True),
        "epaxos.storage.wal_store.WalStore.open": store,
        "epaxos.cli.replica.Kv": _machine,
        "epaxos.node.health.heap.sizes": _sizes,
        "epaxos.node.health.heap.allowed": lambda sizes: (MEMORY_BYTES, "the machine"),
        "epaxos.node.health.heap.FreedMemory.measure": lambda self, resident_bytes: 0,
        "epaxos.node.health.watchdog.Watchdog": _NoWatchdog,
        "epaxos.node.node.reporting": nullcontext,  # its thread runs in real time
        "epaxos.node.embedding.admin_port.replying_busy": lambda *arguments: nullcontext(),  # so does this one's
        **dict.fromkeys(_OF_THE_PROCESS, lambda *arguments: None),
    }
    for name in calls:
        resolve_name(name)  # a module that is first imported later would keep a replacement
    for scripts in KEPT:  # those that the process has compiled before would count as a replica's memory
        scripts.shrink(0)
    DRIVER.set(network.agenda.drive)
    with ExitStack() as stack:
        folder = tempfile.TemporaryDirectory(prefix="epaxos-", dir=_IN_MEMORY if _IN_MEMORY.is_dir() else None)
        stack.enter_context(chdir(stack.enter_context(folder)))
        for name, replacement in calls.items():
            stack.enter_context(patch(name, replacement))
        yield


def _look_up(host: str, port: int, *arguments: int, **options: int) -> list[tuple[Any, ...]]:
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port))]


def _no_socket(*arguments: object, **options: object) -> NoReturn:
    raise AssertionError("the test of operations opens no real socket: give the caller a virtual one")


async def _in_place(call: Callable[..., Any], *arguments: Any, **options: object) -> Any:
    await trio.lowlevel.checkpoint()
    _need_thread()
    return call(*arguments)


async def _in_kept(name: str, work: Callable[[], Any], on_end: Callable[[], object] = lambda: None) -> Any:
    try:
        await trio.lowlevel.checkpoint()
        threads.run_kept(name, lambda: None)()  # the thread must be there, but virtual time would not wait for it
        return work()
    finally:
        on_end()


def _start_thread(thread: threading.Thread, start: Callable[..., None] = threading.Thread.start) -> None:
    _need_thread()
    start(thread)


def _need_thread() -> None:
    if (process := PROCESS.get(None)) is not None and not process.has_threads:
        raise RuntimeError("can't start new thread")


def _signals(*numbers: int) -> AbstractContextManager[AsyncIterator[int]]:
    return nullcontext(PROCESS.get().signals)


def _machine() -> PyKv:
    machine = PROCESS.get().machine = Kv()
    return machine


def _sizes() -> heap.Sizes:
    host = PROCESS.get().host
    used_bytes = MEMORY_BYTES * 3 // 4 if host.is_memory_full else USUAL_BYTES + host.clients_bytes()
    return heap.Sizes(used_bytes, used_bytes, used_bytes)


class _Output(io.TextIOBase):
    """A standard stream that leads to the buffer of the current process."""

    encoding = "utf-8"
    errors = "strict"

    def __init__(self, *, is_stderr: bool) -> None:
        self._is_stderr = is_stderr
        self._real = sys.stderr if is_stderr else sys.stdout

    def write(self, text: str) -> int:
        if (process := PROCESS.get(None)) is None:  # a warning of trio or of the interpreter
            return self._real.write(text)
        if self._is_stderr and process.on_stderr is not None and not process.is_killed:
            process.on_stderr(text)
        return (process.stderr if self._is_stderr else process.stdout).write(text)


class _NoWatchdog:
    """The real one would end the whole test with one replica."""

    def arm(self) -> None:
        """Do nothing."""

    def disarm(self) -> None:
        """Do nothing."""

    def watching(self) -> AbstractContextManager[None]:
        """Do nothing."""
        return nullcontext()
