"""The systems that `epaxos bench peers` measures: their start on the loopback, their load and their counters.

Each runs with the most durable setting that it has. etcd syncs by default, Redis runs with `appendfsync always`, and
PySyncObj has a journal file, which it does not sync.
"""

import abc
import http.client
import json
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import asdict, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import trio

from epaxos.bench.harness.cell import READY_WITHIN_S
from epaxos.bench.harness.cluster import (
    POLL_S,
    STOP_WITHIN_S,
    ClusterError,
    ClusterSpec,
    LocalCluster,
    connected_socket,
    local_cluster,
)
from epaxos.bench.harness.ports import free_ports
from epaxos.bench.load.closed_loop import GET, SET, Closed, ClosedLoad, RedisSpeech, Speech, keys, run
from epaxos.bench.load.grpc_put import EtcdSpeech
from epaxos.bench.load.native import run_native
from epaxos.errors import ConfigError
from epaxos.protocols.registry import DEFAULT_PROTOCOL, spec_of

HERE: Final = "127.0.0.1"
SETTLE_S: Final = 1.2
"""Replicas measure their idle links before the load."""
WITH_TLS: Final = {"peers": "TLS for peers", "all": "TLS for all"}


class Running(abc.ABC):
    """A started system."""

    compiled: str | None = None
    """The system's description of its own build."""

    @property
    @abc.abstractmethod
    def pids(self) -> Sequence[int]:
        """Its processes."""

    @abc.abstractmethod
    async def load(self, load: ClosedLoad) -> Closed:
        """Load the system. Raises OSError if it cannot be reached, and ClusterError if it has ended."""

    async def syncs(self) -> int | None:
        """Return the number of disk syncs since the start, or None if the system does not count them."""
        return None

    async def link_bytes(self) -> int | None:
        """Return the bytes sent between replicas since the start, or None if they are not known."""
        return None


class System(abc.ABC):
    """A system that can be started."""

    label: str
    replicated = True
    """False for one that has a single server, whatever the number of replicas."""
    embedded = False
    """True if the load runs inside the processes of the system."""

    def missing(self) -> str | None:
        """Return the command that installs a missing program, or None if all are there."""
        return None

    def takes(self, load: ClosedLoad) -> bool:
        """True if the system has the commands of this load."""
        return load.via == "socket" and load.command == SET

    @abc.abstractmethod
    def started(self, replicas: int, directory: Path) -> AbstractAsyncContextManager[Running]:
        """Run the system, with its data in `directory`, for as long as the block lasts."""


# ---------------------------------------------------------------------------------------------------------------- ours


class Epaxos(System):
    """Replicas of a checkout of this project, loaded through their Redis front end."""

    def __init__(
        self, checkout: Path | None = None, *, tls: str | None = None, protocol: str = DEFAULT_PROTOCOL
    ) -> None:
        self.label = protocol + (f" in {checkout.resolve().name}" if checkout else "")
        self.label += f", {WITH_TLS[tls]}" if tls else ""
        self._tls = tls
        self.protocol = protocol
        self.checkout = checkout
        self._program = (sys.executable, "-m", "epaxos") if checkout is None else program_of(checkout)

    def takes(self, load: ClosedLoad) -> bool:
        """As `System.takes`."""
        return load.via in ("socket", "client")

    @asynccontextmanager
    async def started(self, replicas: int, directory: Path) -> AsyncIterator[Running]:
        """As `System.started`."""
        names = [f"r{number}" for number in range(1, replicas + 1)]
        leader = names[0] if spec_of(self.protocol).has_leader else None
        spec = ClusterSpec(
            names=names,
            directory=directory,
            program=self._program,
            tls=self._tls,
            protocol=self.protocol,
            leader=leader,
        )
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=READY_WITHIN_S)
            running = _Replicas(cluster)
            running.compiled = (await cluster.status(names[0]))["compiled"]
            await trio.sleep(SETTLE_S)
            yield running


def program_of(checkout: Path) -> tuple[str, ...]:
    """Return the command line `epaxos` of another checkout, with its own virtual environment if it has one.

    Raises ConfigError if there is no such checkout.
    """
    checkout = checkout.resolve()
    if not (checkout / "epaxos" / "__main__.py").exists():
        raise ConfigError(f"{checkout}: not a checkout of this project: it has no epaxos/__main__.py")
    python = checkout / ".venv" / "bin" / "python"
    interpreter = str(python) if python.exists() else sys.executable
    return ("env", f"PYTHONPATH={checkout}", interpreter, "-P", "-m", "epaxos")


class _Replicas(Running):
    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster

    @property
    def pids(self) -> Sequence[int]:
        return [self._cluster.pid(name) for name in self._cluster.spec.names]

    async def load(self, load: ClosedLoad) -> Closed:
        names = self._cluster.spec.names
        if load.via == "client":
            closed = await run_native([(self._cluster.config_at(name), name) for name in names], load)
        else:
            connects = [partial(self._cluster.socket_to, name) for name in names]
            closed = await trio.to_thread.run_sync(partial(run, connects, load))
        self._cluster.check()
        return closed

    async def syncs(self) -> int | None:
        statuses = [await self._cluster.status(name) for name in self._cluster.spec.names]
        return sum(int(status["disk"]["syncs"]) for status in statuses)

    async def link_bytes(self) -> int | None:
        statuses = [await self._cluster.status(name) for name in self._cluster.spec.names]
        return sum(int(peer["sent_bytes"]) for status in statuses for peer in status["peers"].values())


# ------------------------------------------------------------------------------------------------------ other programs


class Programs:
    """Processes of other systems. If the machine has `setpriv`, each ends with the thread that started it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, args: Sequence[str], *, piped: bool = False) -> subprocess.Popen[bytes]:
        """Start a program, with its output in a file unless it is `piped`."""
        bound = ["setpriv", "--pdeathsig", "KILL", "--"] if shutil.which("setpriv") else []
        with (self._directory / f"{len(self.processes)}.log").open("wb") as log:
            process = subprocess.Popen(
                [*bound, *args],
                stdin=subprocess.PIPE if piped else subprocess.DEVNULL,
                stdout=subprocess.PIPE if piped else log,
                stderr=log,
                start_new_session=True,
            )
        self.processes.append(process)
        return process

    @property
    def pids(self) -> list[int]:
        """Return the process ids of all started programs."""
        return [process.pid for process in self.processes]

    def check(self) -> None:
        """Raise ClusterError if a program has ended."""
        for number, process in enumerate(self.processes):
            if process.poll() is not None:
                said = (self._directory / f"{number}.log").read_bytes()[-2_000:].decode(errors="replace")
                raise ClusterError(f"{process.args!r} exited with code {process.returncode}\n{said}".rstrip())

    async def wait(self, ready: Callable[[], bool]) -> None:
        """Wait until `ready`, which may raise OSError. Raises ClusterError if a program ends, or at the limit."""
        with trio.move_on_after(READY_WITHIN_S):
            while True:
                self.check()
                with suppress(OSError, http.client.HTTPException):
                    if await trio.to_thread.run_sync(ready):
                        return
                await trio.sleep(POLL_S)
        raise ClusterError(f"{self.processes[0].args!r} was not ready within {READY_WITHIN_S:g} s")

    def stop(self) -> None:
        """End all programs."""
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            try:
                process.wait(STOP_WITHIN_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            for pipe in (process.stdin, process.stdout):
                if pipe is not None:
                    with suppress(OSError):
                        pipe.close()


@asynccontextmanager
async def programs(directory: Path) -> AsyncIterator[Programs]:
    """Start programs in the block. None is left afterwards."""
    started = Programs(directory)
    try:
        yield started
    finally:
        started.stop()


class _Servers(Running):
    """Servers of other systems behind sockets."""

    def __init__(
        self, started: Programs, ports: Sequence[int], speech: Callable[[int, ClosedLoad], Speech], *, metrics: bool
    ) -> None:
        self._programs = started
        self._ports = ports
        self._speech = speech
        self._metrics = metrics

    @property
    def pids(self) -> Sequence[int]:
        return self._programs.pids

    async def load(self, load: ClosedLoad) -> Closed:
        connects = [partial(connected_socket, HERE, port) for port in self._ports]
        closed = await trio.to_thread.run_sync(partial(run, connects, load, self._speech))
        self._programs.check()
        return closed

    async def syncs(self) -> int | None:
        if not self._metrics:
            return None
        return sum([await trio.to_thread.run_sync(_etcd_syncs, port) for port in self._ports])


class Etcd(System):
    """Members of etcd, loaded with gRPC."""

    label = "etcd"

    def takes(self, load: ClosedLoad) -> bool:
        """As `System.takes`."""
        return load.via == "socket" and load.command in (SET, GET)

    def missing(self) -> str | None:
        """As `System.missing`."""
        return None if shutil.which("etcd") else "apt-get install etcd-server"

    @asynccontextmanager
    async def started(self, replicas: int, directory: Path) -> AsyncIterator[Running]:
        """As `System.started`."""
        ports = free_ports(2 * replicas)
        peers, clients = ports[::2], ports[1::2]
        members = ",".join(f"r{number}=http://{HERE}:{port}" for number, port in enumerate(peers))
        async with programs(directory) as started:
            for number, (peer, client) in enumerate(zip(peers, clients, strict=True)):
                args = ["etcd", "--name", f"r{number}", "--data-dir", str(directory / f"r{number}")]
                for kind, url in (("peer", f"http://{HERE}:{peer}"), ("client", f"http://{HERE}:{client}")):
                    args += [f"--listen-{kind}-urls", url]
                args += ["--initial-advertise-peer-urls", f"http://{HERE}:{peer}"]
                args += ["--advertise-client-urls", f"http://{HERE}:{client}"]
                args += ["--initial-cluster", members, "--log-level", "error"]
                started.start(args)
            await started.wait(lambda: all(b'"true"' in _http(port, "/health") for port in clients))
            yield _Servers(started, clients, EtcdSpeech, metrics=True)


def _http(port: int, path: str) -> bytes:
    connection = http.client.HTTPConnection(HERE, port, timeout=5)
    try:
        connection.request("GET", path)
        return connection.getresponse().read()
    finally:
        connection.close()


def _etcd_syncs(port: int) -> int:
    """Return the member's count of syncs, of its log and of the table to which it applies the log."""
    names = (b"etcd_disk_wal_fsync_duration_seconds_count", b"etcd_disk_backend_commit_duration_seconds_count")
    lines = _http(port, "/metrics").splitlines()
    return sum(int(float(line.split()[1])) for line in lines if line.startswith(names))


class Redis(System):
    """One Redis server that syncs its log before it answers."""

    label = "redis-server, single"
    replicated = False

    def takes(self, load: ClosedLoad) -> bool:
        """As `System.takes`."""
        return load.via == "socket"

    def missing(self) -> str | None:
        """As `System.missing`."""
        return None if shutil.which("redis-server") else "apt-get install redis-server"

    @asynccontextmanager
    async def started(self, replicas: int, directory: Path) -> AsyncIterator[Running]:
        """As `System.started`."""
        (port,) = free_ports(1)
        async with programs(directory) as started:
            args = ["redis-server", "--bind", HERE, "--port", str(port), "--dir", str(directory), "--save", ""]
            started.start([*args, "--appendonly", "yes", "--appendfsync", "always"])
            await started.wait(lambda: _ask(port, b"PING") == b"+PONG\r\n")
            yield _Servers(started, [port], RedisSpeech, metrics=False)


def _ask(port: int, line: bytes) -> bytes:
    with connected_socket(HERE, port) as connection:
        connection.sendall(line + b"\r\n")
        return connection.recv(64)


# ------------------------------------------------------------------------------------------------------------ libraries


class Embedded(System):
    """A library inside the processes that use it, which also make the load: `bench.harness.embedded`."""

    embedded = True

    def __init__(self, label: str, library: str, way: str) -> None:
        self.label = label
        self._library = library
        self._way = way
        self._python: Sequence[str] = (sys.executable, "-P")

    def missing(self) -> str | None:
        """As `System.missing`."""
        return "pip install pysyncobj" if self._library == "pysyncobj" and not find_spec("pysyncobj") else None

    @asynccontextmanager
    async def started(self, replicas: int, directory: Path) -> AsyncIterator[Running]:
        """As `System.started`. With `connect`, each replica has a worker in a process of its own."""
        ports, program = ",".join(map(str, free_ports(2 * replicas))), str(Path(__file__).with_name("embedded.py"))
        async with programs(directory) as started:
            for way in ("serve", "connect") if self._way == "connect" else [self._way]:
                for number in range(replicas):
                    args = [*self._python, program, self._library, way, str(number), ports, str(directory)]
                    started.start(args, piped=True)
                running = _Nodes(started, started.processes[-replicas:])
                with trio.move_on_after(READY_WITHIN_S) as scope:
                    await running.ask([None] * replicas)
                if scope.cancelled_caught:
                    raise ClusterError(f"{self.label} was not ready within {READY_WITHIN_S:g} s")
            await trio.sleep(SETTLE_S)
            yield running


class Machine(Embedded):
    """A state machine in embedded replicas of a checkout of this project."""

    def __init__(self, checkout: Path | None = None) -> None:
        super().__init__(f"{Epaxos(checkout).label}, state machine", "machine", "trio")
        if checkout is not None:
            self._python = program_of(checkout)[:-2]

    def takes(self, load: ClosedLoad) -> bool:
        """As `System.takes`."""
        return load.via in ("propose", "propose_many")


class _Nodes(Running):
    """Processes that take their part of a load as a line of JSON, and answer with one."""

    def __init__(self, started: Programs, nodes: Sequence[subprocess.Popen[bytes]]) -> None:
        """The `nodes` are those of the programs that take a load."""
        self._programs = started
        self._nodes = nodes

    @property
    def pids(self) -> Sequence[int]:
        return self._programs.pids

    async def load(self, load: ClosedLoad) -> Closed:
        """Spread the commands in flight evenly over the nodes."""
        nodes = len(self._nodes)
        in_flight = load.clients * load.window
        shares = [(in_flight + nodes - 1 - number) // nodes for number in range(nodes)]
        parts = [replace(load, clients=nodes, window=share) for share in shares if share]
        total = Closed(seconds=load.seconds)
        for said in await self.ask(parts):
            total.took_us.extend(said["took_us"])
            total.errors.update(said["errors"])
            total.all_answered += said["all_answered"]
        return total

    async def ask(self, parts: Sequence[ClosedLoad | None]) -> list[dict[str, Any]]:
        """Give a part to each of the first nodes and return the answers. A node without a part answers when ready."""
        answers: list[dict[str, Any]] = [{}] * len(parts)

        async def one(number: int, part: ClosedLoad | None) -> None:
            process = self._nodes[number]
            line = json.dumps(part and {**asdict(part), "keys": b" ".join(keys(number, part)).decode()}).encode()
            answer = await trio.to_thread.run_sync(partial(_exchange, process, line), abandon_on_cancel=True)
            if not answer:
                self._programs.check()
            answers[number] = json.loads(answer)

        async with trio.open_nursery() as nursery:
            for number, part in enumerate(parts):
                nursery.start_soon(one, number, part)
        return answers


def _exchange(process: subprocess.Popen[bytes], line: bytes) -> bytes:
    """Return the answer to one line, or nothing if the process has ended."""
    assert process.stdin is not None and process.stdout is not None
    with suppress(BrokenPipeError):
        process.stdin.write(line + b"\n")
        process.stdin.flush()
    answer = process.stdout.readline()
    if not answer:
        process.wait()
    return answer
