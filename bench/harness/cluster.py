"""A cluster of real replica processes on this machine's loopback, for the demo, the bench and the end-to-end tests.

Each process has a session of its own. So Ctrl-C in the terminal reaches only the parent, which stops the others in
order. Each process exits with its parent, so that `kill -9` of the parent leaves none.
"""

import json
import mmap
import secrets
import shutil
import socket
import ssl
import subprocess
import sys
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from operator import ge
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

import trio

from epaxos.bench.harness.ports import free_ports
from epaxos.bench.load.resp import ConnectionLost, ErrorReply, RespConnection
from epaxos.errors import EpaxosError
from epaxos.node.config import Config
from epaxos.node.config.writing import replica_tables, rewritten
from epaxos.node.membership.change import ChangeRequest
from epaxos.node.membership.lease_change import LeaseChange
from epaxos.node.security import handshake
from epaxos.node.security.certificates import client_context
from epaxos.runtime import system
from epaxos.runtime.unix import os, signal

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence

    from epaxos.topology.lab import Lab

STOP_WITHIN_S: Final = 5.0
"""The time that a replica has to stop before it is killed."""

CONNECT_WITHIN_S: Final = 5.0
"""The time limit for a connection to a replica on this machine."""

LAB_PORTS: Final = (7400, 6379)
"""The ports for peers and for clients in every region of a lab. No other program runs there."""

POLL_S: Final = 0.1
"""The pause between two status requests while a replica is not ready."""

_LOG_TAIL_BYTES: Final = 2_000


class ClusterError(EpaxosError):
    """The cluster did not start, or a replica ended. The message has the end of that replica's log."""


class Routes(Protocol):
    """Links on the loopback, such as a `Wan`."""

    async def route(self, source: str, target: str, port: int) -> int:
        """Return a new port through which the site `source` reaches `port` at the site `target`."""


@dataclass(frozen=True, kw_only=True)
class ClusterSpec:
    """The replicas to start, in the regions of a `lab` or on the loopback.

    `emulate` is a matrix by name or path. With it the replicas delay their messages on the loopback.
    """

    names: Sequence[str]
    directory: Path
    protocol: str = "epaxos"
    emulate: str | None = None
    watched: Sequence[str] = ()
    """The keys whose commands the replicas count separately."""
    lab: Lab | None = None
    """A lab that has a region with the name of each replica."""
    wan: Routes | None = None
    """Links on the loopback, between sites that have the names of the replicas."""
    leader: str | None = None
    """The preferred leader, for a protocol that has one."""
    limits: Mapping[str, int] = field(default_factory=dict)
    """The table `limits` of `cluster.toml`."""
    tls: str | None = None
    """The connections that are encrypted: `peers` through a `peer_key`, or `all` through certificates."""
    program: Sequence[str] = (sys.executable, "-m", "epaxos")
    """The command line `epaxos`."""


class LocalCluster:
    """Running replicas. Use `local_cluster` to start and stop one."""

    def __init__(self, spec: ClusterSpec) -> None:
        system.demand("a cluster of processes on this machine", or_macos=True)
        self.spec = spec
        self._processes: dict[str, trio.Process] = {}
        self._peer, self._client = _addresses(spec)
        self._tls: ssl.SSLContext | None = None

    async def start(self) -> None:
        """Write `cluster.toml` and start every process. Does not wait until they serve."""
        config = self.spec.directory / "cluster.toml"
        config.write_text(await self._config_text(), encoding="utf-8")
        if self.spec.tls == "peers":
            (key := self.spec.directory / "peer.key").touch(0o600)
            key.write_text(secrets.token_hex(32), encoding="utf-8")
        elif self.spec.tls:
            from epaxos.node.security.authority import Authority  # its library is slow to import

            authority = Authority(Config.load(config))
            authority.create(days=365)
            self._tls = client_context(authority.tls)
        for name in self.spec.names:
            if self.spec.wan is not None:
                self.config_at(name).write_text(await self._config_text(name), encoding="utf-8")
            await self.launch(name)

    def config_at(self, site: str) -> Path:
        """Return the configuration file for the replica and the clients of a site. Its addresses lead over `wan`."""
        return self.spec.directory / ("cluster.toml" if self.spec.wan is None else f"cluster.{site}.toml")

    def _hidden(self, name: str) -> Path:
        """Return a file with which a replica advertises addresses that refuse calls, so that none bypasses `wan`."""
        path, own = self.config_at(name), {}
        for key, (host, port) in (("peer", self._peer[name]), ("client", self._client[name])):
            own[key], own[f"{key}_listen"] = f"127.0.0.2:{port}", f"{host}:{port}"
        rows = [table | own if table["name"] == name else table for table in replica_tables(path)]
        hidden = path.with_name(f"replica.{name}.toml")
        hidden.write_text(rewritten(path, rows), encoding="utf-8")
        return hidden

    async def launch(self, name: str, *options: str) -> None:
        """Start the process of one replica on its data directory as it is."""
        args = [*self.spec.program, "replica", name, *options]
        args += ["--config", str(self.config_at(name) if self.spec.wan is None else self._hidden(name))]
        args += ["--data", str(self.spec.directory / name), "--exit-with-parent"]
        if self.spec.emulate is not None:
            args += ["--emulate", self.spec.emulate]
        if self.spec.lab is not None:
            args = self.spec.lab.command_in(name, args)
        with self._log(name).open("ab") as log:
            self._processes[name] = await trio.lowlevel.open_process(  # type: ignore[call-arg,unused-ignore]
                args, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    async def kill(self, name: str) -> None:
        """Kill a replica with `kill -9` and wait for its end. `check` then expects it to be gone until `launch`."""
        process = self._processes.pop(name)
        _signal(process, signal.SIGKILL)
        await process.wait()

    async def destroy(self, *names: str) -> None:
        """Kill replicas, and delete their data directories."""
        for name in names:
            await self.kill(name)
            await trio.to_thread.run_sync(shutil.rmtree, self.spec.directory / name)

    async def administer(self, *args: str) -> str:
        """Run a command of `epaxos` on this cluster, and return its output. Raises ClusterError if it fails."""
        line = [*self.spec.program, *args, "--config", str(self.spec.directory / "cluster.toml")]
        done = await trio.run_process(line, capture_stdout=True, capture_stderr=True, check=False)
        if done.returncode:
            raise ClusterError(f"`epaxos {' '.join(args)}` failed: {done.stderr.decode(errors='replace').strip()}")
        return done.stdout.decode()

    async def read_locally(self, prefix: bytes, holders: tuple[str, ...] = (), *, within_s: float) -> None:
        """Let these replicas hold a prefix, by default all. Raises ClusterError."""
        await self.change(ChangeRequest(leases=LeaseChange(add=(prefix,), holders=holders)), within_s=within_s)

    async def change(self, change: ChangeRequest, *, within_s: float) -> None:
        """Change the configuration of the cluster. Raises ClusterError.

        The command line cannot do that from outside a lab, so this method sends its admin command.
        """
        await self.wait_ready(within_s=within_s)
        name, args = self.spec.names[0], ("EPAXOS", "CHANGE", secrets.token_hex(8))
        job = json.loads(await self.ask(name, *args, "START", str(within_s), *change.args()))
        while job["state"] in ("waiting", "proposed"):
            await trio.sleep(POLL_S)
            job = json.loads(await self.ask(name, *args))
        if job["error"]:
            raise ClusterError(f"the change `{change}` failed: {job['text']}")

    @contextmanager
    def frozen(self, name: str) -> Iterator[None]:
        """Suspend a replica with SIGSTOP while the block lasts."""
        process = self._processes[name]
        _signal(process, signal.SIGSTOP)
        try:
            yield
        finally:
            _signal(process, signal.SIGCONT)

    async def wait_ready(self, *, within_s: float) -> None:
        """Wait until every replica answers and sees all its peers. Raises ClusterError if one ends, or at the limit.

        A new cluster takes a sync more to use its cluster version, and refuses newer commands until then.
        """
        names = set(self.spec.names)
        seen: dict[str, dict[str, Any]] = {}

        def connected(name: str, status: dict[str, Any]) -> bool:
            seen[name] = status
            up = {peer for peer, link in status["peers"].items() if link["up"]}
            return up >= names - {name}

        def has_version(name: str, status: dict[str, Any]) -> bool:
            return bool(
                status.get("cluster_version", 1) >= min(each.get("newest_version", 1) for each in seen.values())
            )

        for name in self.spec.names:
            await self.wait_until(name, connected, within_s=within_s, what="serve with all its peers")
        is_new = all(status["incarnation"] == 1 and status["peers"].keys() <= names for status in seen.values())
        for name in self.spec.names if is_new else ():
            await self.wait_until(name, has_version, within_s=within_s, what="reach its cluster version")

    async def wait_until(
        self, name: str, holds: Callable[[str, dict[str, Any]], bool], *, within_s: float, what: str
    ) -> None:
        """Wait until `holds(name, its status)`. Raises ClusterError if a replica ends, or at the time limit."""
        with trio.move_on_after(within_s):
            while not await self._answers(name, holds):
                self.check()
                await trio.sleep(POLL_S)
            return
        raise ClusterError(f"{name} did not {what} within {within_s:g} s\n{self._tail(name)}".rstrip())

    async def wait_quiet(self, *, within_s: float) -> None:
        """Wait until every replica has executed all commands that any of them knows.

        Until then a command of unknown outcome may still take effect. Raises ClusterError if a replica ends, or at the
        time limit.
        """
        with trio.move_on_after(within_s):
            while True:
                self.check()
                with suppress(OSError, ConnectionLost, ErrorReply):
                    if _at_rest([await self.status(name) for name in self.launched]):
                        return
                await trio.sleep(POLL_S)
        raise ClusterError(f"the replicas did not finish their commands in flight within {within_s:g} s")

    async def _answers(self, name: str, holds: Callable[[str, dict[str, Any]], bool]) -> bool:
        """True if the replica answers and `holds` accepts its status."""
        try:
            return holds(name, await self.status(name))
        except OSError, ConnectionLost, ErrorReply:
            return False

    @property
    def launched(self) -> list[str]:
        """The replicas that were not killed or stopped."""
        return list(self._processes)

    def events(self, name: str) -> Iterator[dict[str, Any]]:
        """Yield the event log of a replica, over all its starts."""
        for line in self._log(name).read_bytes().splitlines():
            with suppress(ValueError):  # a kill cut the line, or it is not an event
                yield json.loads(line)

    def running(self) -> bool:
        """True if no replica has ended unexpectedly."""
        return all(process.poll() is None for process in self._processes.values())

    def check(self) -> None:
        """Raise ClusterError if a replica has ended unexpectedly."""
        for name, process in self._processes.items():
            code = process.poll()
            if code is not None:
                raise ClusterError(f"replica {name} exited with code {code}\n{self._tail(name)}".rstrip())

    async def connect(self, name: str) -> trio.abc.Stream:
        """Connect to the client port of `name`, from its own region. Raises OSError."""
        stream = await self._open_tcp(name)
        return stream if self._tls is None else await handshake.call(stream, self._tls, "local")

    async def _open_tcp(self, name: str) -> trio.SocketStream:
        host, port = self._client[name]
        if self.spec.lab is None:
            return await trio.open_tcp_stream(host, port)
        socket_ = trio.socket.from_stdlib_socket(self.spec.lab.socket_in(name))
        try:
            await socket_.connect((host, port))
        except BaseException:
            socket_.close()
            raise
        return trio.SocketStream(socket_)

    def socket_to(self, name: str, origin: str | None = None) -> socket.socket:
        """As `connect`, with a socket for a thread that blocks, and from any region of the lab. Raises OSError."""
        lab = self.spec.lab
        plain = connected_socket(*self._client[name], socket.socket() if lab is None else lab.socket_in(origin or name))
        return plain if self._tls is None else self._tls.wrap_socket(plain)

    async def ask(self, name: str, *args: str) -> Any:
        """Return the reply of one replica to one command, over a new connection.

        Raises OSError, ErrorReply or ConnectionLost.
        """
        async with RespConnection(await self.connect(name)) as connection:
            return await connection.call(*args)

    async def status(self, name: str) -> dict[str, Any]:
        """Return the status of a replica. Raises as `ask`."""
        status: dict[str, Any] = json.loads(await self.ask(name, "EPAXOS", "STATUS"))
        return status

    def port(self, name: str) -> int:
        """Return the client port of a replica."""
        return self._client[name][1]

    def pid(self, name: str) -> int:
        """Return the process id of a replica."""
        return self._processes[name].pid

    def memory_bytes(self, name: str) -> int:
        """Return the memory of a replica, without the pages of its files, which the system takes back when it likes."""
        system.demand("a benchmark of memory")
        _, resident, of_files, *_ = Path(f"/proc/{self.pid(name)}/statm").read_text(encoding="ascii").split()
        return (int(resident) - int(of_files)) * mmap.PAGESIZE

    def disk_bytes(self, name: str) -> int:
        """Return the disk space that the data directory of a replica takes."""
        blocks = 0
        for path in (self.spec.directory / name).rglob("*"):
            with suppress(FileNotFoundError):  # the replica has just deleted it
                blocks += os.stat(path).st_blocks
        return 512 * blocks

    async def stop(self, *names: str) -> None:
        """Stop these replicas, or all, and kill those that do not end in time. `check` then expects them to be gone
        until `launch`."""
        stopped = [self._processes.pop(name) for name in names or tuple(self._processes) if name in self._processes]
        with trio.CancelScope(shield=True):
            for process in stopped:
                _signal(process, signal.SIGTERM)
            with trio.move_on_after(STOP_WITHIN_S):
                for process in stopped:
                    await process.wait()
            for process in stopped:
                _signal(process, signal.SIGKILL)
                await process.wait()

    async def _config_text(self, site: str | None = None) -> str:
        """Return the configuration with the addresses that `site` uses, or with the direct ones."""
        wan = self.spec.wan
        lines = ['cluster = "local"', f"protocol = {json.dumps(self.spec.protocol)}"]
        if self.spec.lab is not None:  # only the lab's own regions reach its addresses
            lines.append("trusted_network = true")
        if self.spec.tls == "peers":
            lines.append('peer_key = { file = "peer.key" }')
        for name in self.spec.names:
            lines += ["[[replica]]", f"name = {json.dumps(name)}"]
            for key, (host, port) in (("peer", self._peer[name]), ("client", self._client[name])):
                routed = await wan.route(site, name, port) if wan and site and site != name else port
                lines.append(f'{key} = "{host}:{routed}"')
            lines.append("")
        if self.spec.leader is not None:
            lines += ["[leader]", f"preferred = {json.dumps(self.spec.leader)}", ""]
        if self.spec.limits:
            lines += ["[limits]", *(f"{key} = {value}" for key, value in self.spec.limits.items()), ""]
        if self.spec.tls == "all":
            lines += ["[tls]", ""]
        if self.spec.watched:
            lines += ["[observe]", f"keys = {json.dumps(list(self.spec.watched))}", ""]
        return "\n".join(lines)

    def _log(self, name: str) -> Path:
        return self.spec.directory / f"{name}.log"

    def _tail(self, name: str) -> str:
        """Return the end of a replica's output."""
        log = self._log(name)
        return log.read_bytes()[-_LOG_TAIL_BYTES:].decode(errors="replace").strip() if log.exists() else ""


@asynccontextmanager
async def local_cluster(spec: ClusterSpec) -> AsyncIterator[LocalCluster]:
    """Run a cluster for as long as the block lasts. No process of it is left afterwards."""
    cluster = LocalCluster(spec)
    try:
        await cluster.start()
        yield cluster
    finally:
        await cluster.stop()


def has_executed(other: dict[str, Any], _: str, status: dict[str, Any]) -> bool:
    """True if a replica has executed all that the status `other` shows: up to an index, or to a slot of each lane."""
    if status.get("epoch", 0) != other.get("epoch", 0):
        return bool(status.get("epoch", 0) > other.get("epoch", 0))
    if "executed" not in status["detail"] or "executed" not in other["detail"]:  # it pulls the end of its epoch
        return False
    executed, goal = status["detail"]["executed"], other["detail"]["executed"]
    return all(map(ge, executed, goal)) if isinstance(goal, list) else executed >= goal


def _at_rest(statuses: Sequence[dict[str, Any]]) -> bool:
    """True if no command is in flight and all replicas have executed every command that one of them knows."""
    details = [status["detail"] for status in statuses]
    idle = not any(status[name] for status in statuses for name in ("behind", "in_flight", "pending"))
    if len({status.get("epoch", 0) for status in statuses}) > 1 or not all("known" in each for each in details):
        return False
    known = details[0]["known"]
    return idle and all(detail["executed"] == known == detail["known"] for detail in details)


def _addresses(spec: ClusterSpec) -> tuple[dict[str, tuple[str, int]], dict[str, tuple[str, int]]]:
    """Return the address of each replica for peers, and for clients."""
    if spec.lab is not None:
        state = spec.lab.state
        peer, client = ({name: (state.address(name), port) for name in spec.names} for port in LAB_PORTS)
        return peer, client
    ports = free_ports(2 * len(spec.names))
    here = [("127.0.0.1", port) for port in ports]
    return dict(zip(spec.names, here[::2], strict=True)), dict(zip(spec.names, here[1::2], strict=True))


def connected_socket(host: str, port: int, connection: socket.socket | None = None) -> socket.socket:
    """Connect a new socket, or the given one, for a thread that blocks. Raises OSError."""
    connection = socket.socket() if connection is None else connection
    try:
        connection.settimeout(CONNECT_WITHIN_S)
        connection.connect((host, port))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    except BaseException:
        connection.close()
        raise
    return connection


def _signal(process: trio.Process, number: signal.Signals) -> None:
    if process.poll() is None:
        os.kill(process.pid, number)
