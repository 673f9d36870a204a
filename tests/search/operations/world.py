"""The world of one seed: hosts, the cluster in use, its clients, what is broken, and the trace so far."""

import enum
import json
import random
import re
import shutil
import signal
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from epaxos.client import Client
from epaxos.errors import EpaxosError
from epaxos.node.config import Config
from epaxos.protocols.registry import drawn
from tests.search.operations import objects
from tests.search.operations.cluster import Cluster
from tests.search.operations.commands import Program, execute, execute_replica
from tests.search.operations.hosts import PROCESS, Host, Process
from tests.search.operations.ledger import TIMEOUT_S, Caller, Ledger, Violation
from tests.search.operations.network import Network

FILE: Final = Path("cluster.toml")
"""The operator's own configuration."""
PASSWORD: Final = "open sesame"
CONNECTIONS: Final = 32
"""The size of a client port in a seed."""
WITHIN_S: Final = 20
"""How long a cluster may take to do what it must."""
INTERRUPT_S: Final = 12
"""How long the operator waits for a command before Ctrl-C."""
HANG_S: Final = 120
"""A command that takes this long hangs."""
DELAYS_US: Final = (5_000, 10_000, 40_000)
"""The one-way delays between two hosts."""


class Feature(enum.Enum):
    """What a seed may switch on, in any combination."""

    LOCAL_READS = "local reads"
    USERS = "users"
    LOCKS = "locks"
    EXPIRY = "expiring keys"
    OBJECT = "a replicated object"
    ROUNDS = "near replicas"


class Trouble(NamedTuple):
    """A fault that lasts until it is healed."""

    kind: str
    hosts: tuple[Host, ...]
    heal: Callable[[], object]

    def __str__(self) -> str:
        return f"{self.kind}: {', '.join(map(str, self.hosts))}"


class World:
    """Everything that the steps of one seed share. With `trace` the trace has the events of the replicas."""

    def __init__(
        self, program: Program, seed: int, nursery: trio.Nursery, trace_lines: list[str], *, trace: bool
    ) -> None:
        self.rng = rng = random.Random(seed)
        """The choices of the steps. Clients and the network draw apart, so that timing seldom changes these."""
        self.noise = noise = random.Random(f"noise {seed}")
        losses = random.Random(f"losses {seed}")
        is_lost = (lambda: losses.random() < 0.01) if losses.random() < 0.2 else None  # such links send copies
        self.network = Network(lambda: noise.choice(DELAYS_US), is_lost)
        self.nursery = nursery
        self.trace_lines = trace_lines
        self._trace = trace
        self._program = program
        self.desk = Host(0)
        """The host of the operator and of all clients. Its links never fail."""
        PROCESS.set(Process(self.desk))
        self.hosts: list[Host] = []
        self.cluster = Cluster(Ledger("a"), [])
        self.clients: dict[Host, Caller] = {}
        """A client of each running replica."""
        self.troubles: list[Trouble] = []
        self.troubled_s = 0.0
        """The time of the last fault."""
        self.backups: list[tuple[Path, list[str]]] = []
        """The backup files, each with its items."""
        self.old_copies: list[Path] = []
        """Copies of data directories of the cluster, whose replicas have run since."""
        self.protocol = rng.choice(drawn())
        """The protocol in new files."""
        self.has_password = rng.random() < 0.4
        self.features: list[Feature] = []
        self.users: dict[str, tuple[str, str]] = {}
        """The role and the password of each user in the files."""
        self.has_several_kinds = False
        """True while two steps run at once. Either may then be refused."""
        self.is_calm = False
        """True at the end: no accident is injected, and the clients rest."""
        self._has_listen = rng.random() < 0.3
        self.request_timeout_ms = TIMEOUT_S * 1_000
        """That of new files."""
        self._limits = "checkpoint_bytes = 65536\n"
        self._limits += "retry_ms = 200\n"  # fewer heartbeats make a seed cheaper
        self.retains_log = rng.choice([True, False])
        """False if new files retain only `log_bytes`, so that a replica that lags must soon fetch a snapshot."""
        self.log_bytes = 0
        self._paths = 0
        self._victim: Host | None = None

    def switch_on(self, features: list[Feature]) -> None:
        """Choose the features, before the first cluster is bootstrapped. An object has no users."""
        is_object = Feature.OBJECT in features
        self.features = [each for each in features if not (is_object and each in (Feature.USERS, Feature.ROUNDS))]
        self.tell(f"-- with {', '.join(each.value for each in self.features) or 'no feature'}")
        self._limits += f"connections = {CONNECTIONS}\n" + "near_us = 1000000\n" * (Feature.ROUNDS in self.features)
        if Feature.USERS in self.features:
            self.has_password, self.users = True, {"ann": ("write", "word0"), "bob": ("read", "word0")}

    def has_accident(self, share: float) -> bool:
        """Draw whether an accident hits the next command."""
        return self.rng.random() < share and not (self.has_several_kinds or self.is_calm)

    def victim(self, hosts: Sequence[Host]) -> Host:
        """Draw the host for a fault. Half of the time it is that of the last one."""
        if self._victim is None or self._victim not in hosts or self.rng.random() < 0.5:
            self._victim = self.rng.choice(hosts)
        return self._victim

    def tell(self, text: str) -> None:
        """Add a line to the trace."""
        text = re.sub(r"/\S*/epaxos-\w+/", "", text)  # the temporary folder differs from run to run
        self.trace_lines.append(f"{trio.current_time():7.3f}  {text}".rstrip())

    # ------------------------------------------------------------------------------------------------ hosts and files

    def new_host(self, name: str = "") -> Host:
        """Return a new host, by default for a replica with a new name. Its clock is a little off."""
        number = len(self.hosts) + 1
        self.hosts.append(Host(number, name or f"R{number}", ahead_s=self.rng.uniform(0, 0.3)))
        return self.hosts[-1]

    def new_path(self, stem: str) -> Path:
        """Return a path that is not in use."""
        self._paths += 1
        return Path(f"{stem}{self._paths}")

    def config(self, hosts: Iterable[Host], cluster_id: str, *, has_password: bool = True) -> str:
        """Return a `cluster.toml` that lists these hosts. Of several with one name it lists the last."""
        text = f'cluster = "shop"\nprotocol = "{self.protocol}"\n'
        text += f'cluster_id = "{cluster_id}"\n' if cluster_id else ""
        text += f'password = "{PASSWORD}"\n' if self.has_password and has_password else ""
        text += f"[limits]\nrequest_timeout_ms = {self.request_timeout_ms}\n{self._limits}"
        text += f"log_bytes = {self.log_bytes}\naway_bytes = 0\n" * (not self.retains_log)
        for host in {host.name: host for host in hosts}.values():
            text += f'[[replica]]\nname = "{host.name}"\npeer = "{host.peer}"\nclient = "{host.client}"\n'
            text += "read_replica = true\n" if host.is_declared else ""
            text += f'peer_listen = "{host.peer}"\n' if self._has_listen else ""
        return self.with_users(text)

    def with_users(self, text: str) -> str:
        """Return a file with the present users in the place of its own."""
        text = re.sub(r"\[\[user\]\]\n(\w+ = .*\n)*", "", text.rstrip() + "\n")
        for name, (role, password) in self.users.items():
            text += f'[[user]]\nname = "{name}"\nrole = "{role}"\npassword = "{password}"\n'
        return text

    def list_hosts(self, *learners: Host) -> None:
        """Write the operator's file anew, with the voters, the declared read replicas, and learners with new names."""
        readers = [host for host in self.cluster.hosts if host.is_declared]
        FILE.write_text(self.config([*learners, *self.cluster.listed, *readers], self.cluster.id))

    async def found(self, n: int) -> None:
        """Found a cluster on `n` new hosts, and return when each of them serves."""
        hosts = [self.new_host() for _ in range(n)]
        self.cluster, self.old_copies = Cluster(Ledger(f"{hosts[0].name}."), hosts), []
        self.tell(f"-- found a cluster of {n} with {self.protocol}")
        for path in FILE, *(host.file for host in hosts):
            path.write_text(self.config(hosts, ""))
        for host in hosts:
            self.start(host)
        for host in hosts:
            await self.must(partial(self.writes, host), f"a new cluster does not serve: at {host}")
        self.cluster.begin(self.protocol)
        await self.cluster.ledger.try_lock(self.clients[hosts[0]], hosts[0])

    def wipe(self, host: Host) -> None:
        """Delete the data directory of a stopped host."""
        self.tell(f"$ rm -r {host.data}")
        shutil.rmtree(host.data, ignore_errors=True)
        host.rotten.clear()

    # ------------------------------------------------------------------------------------------------------- processes

    async def run(self, *words: object, on: Callable[[Process], object] | None = None) -> Process:
        """Run a command line of the operator with `--json`, and return it when it has ended. `on` gets it first."""
        process, line = Process(self.desk), [*map(str, words), "--json"]
        self.tell(f"$ epaxos {' '.join(line[:-1])}")
        self.nursery.start_soon(execute, self._program, process, line)
        if on is not None:
            on(process)
        with trio.move_on_after(INTERRUPT_S):
            await process.ended.wait()
        if not process.ended.is_set():
            self.tell("  Ctrl-C")
            process.signal.send_nowait(signal.SIGINT)
        await self._await_end(process, f"epaxos {words[0]}")
        self.tell(f"  exit {process.code}  {process.last_words if process.code else ''}".rstrip())
        return process

    async def status(self, host: Host) -> dict[str, Any]:
        """Return the status of a replica, or nothing."""
        with trio.move_on_after(TIMEOUT_S), suppress(EpaxosError):
            async with self._connect(host, self.cluster) as client:
                return dict(json.loads(await client.execute("EPAXOS", "STATUS")))
        return {}

    async def _await_end(self, process: Process, what: str) -> None:
        with trio.move_on_after(HANG_S):
            return await process.ended.wait()
        raise Violation(f"a process hangs: {what} has not ended after {HANG_S} s")

    def start(self, host: Host, *flags: str, cluster: Cluster | None = None) -> Process:
        """Start the replica of a host, and a client of it."""
        words = ["replica", host.name, "--config", str(host.file), "--data", str(host.data), *host.flags, *flags]
        self.tell(f"$ epaxos {' '.join(words)} &")
        host.replica = Process(host, partial(self.on_event, host))
        self.nursery.start_soon(self._supervise, host.replica, words, cluster or self.cluster)
        return host.replica

    def on_event(self, host: Host, line: str) -> None:
        """Take a line of a replica's event log."""
        if self._trace:
            with suppress(ValueError):
                event = json.loads(line)
                self.tell(f"        {host}: {event['event']} {event.get('text', '')}")

    async def _supervise(self, process: Process, words: Sequence[str], cluster: Cluster) -> None:
        host = process.host
        async with self.client(host, cluster) as client, trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_writing, client, host, cluster)
            nursery.start_soon(self._keep_giving_up, client, host, cluster)
            self.clients[host] = client
            await execute_replica(objects.program if Feature.OBJECT in self.features else self._program, process, words)
            del self.clients[host]
            nursery.cancel_scope.cancel()
        if process.code:
            self.tell(f"{host} exits with {process.code}  {process.last_words}")
            if not (process.may_fail or self.troubles_of(host, "client port taken")):
                raise Violation(f"a healthy replica stops: {host}, with {process.last_words}")

    async def stop(self, *hosts: Host, cut_share: float = 0.5) -> None:
        """Stop the replicas of these hosts, with SIGTERM or by a power cut."""
        processes = [host.replica for host in hosts if host.replica is not None]
        for process in processes:
            if self.rng.random() < cut_share or process.host.drive.stuck:
                self.kill(process.host)
            elif process.host.is_running:
                self.tell(f"{process.host} gets SIGTERM")
                process.signal.send_nowait(signal.SIGTERM)
        for process in processes:
            await self._await_end(process, str(process.host))

    def kill(self, host: Host) -> None:
        """Cut the power of a host."""
        if host.is_running and host.replica is not None:
            self.tell(f"{host} crashes")
            host.replica.kill()

    # --------------------------------------------------------------------------------------------------------- clients

    def client(self, host: Host, cluster: Cluster) -> AbstractAsyncContextManager[Caller]:
        is_object = Feature.OBJECT in self.features
        return nullcontext(objects.ObjectCaller(host)) if is_object else self._connect(host, cluster)

    def _connect(self, host: Host, cluster: Cluster) -> Client:
        """Return a client of one host, which sends nothing twice."""
        text = self.config([Host(host.number, host.name)], cluster.id)  # no file may list only a declared read replica
        return Client(Config.parse(text).only(host.name), retry_ms=0)

    async def _keep_writing(self, client: Caller, host: Host, cluster: Cluster) -> None:
        """Write at a host, in bursts and with pauses."""
        await trio.sleep(0.02)
        while not self.is_calm:
            if Feature.LOCAL_READS in self.features:
                await cluster.ledger.read(client, host)
            await cluster.ledger.append(client, host)
            if self.noise.random() < 0.3:
                await cluster.ledger.try_lock(client, host)
            elif Feature.LOCKS in self.features and self.noise.random() < 0.4:
                await cluster.ledger.take_token(client, host)
            await trio.sleep(self.noise.choice([0.02, 1, 2, 3]) * self.noise.random())

    async def _keep_giving_up(self, client: Caller, host: Host, cluster: Cluster) -> None:
        """Let a few callers share the client now and then. Each gives up after a time of its own."""

        async def call() -> None:
            with trio.move_on_after(self.noise.choice([0, 0.02, 0.1, 1]) * self.noise.random()):
                await self.noise.choice([cluster.ledger.append, cluster.ledger.read])(client, host)

        await trio.sleep(2 * self.noise.random())
        async with trio.open_nursery() as nursery:
            while not self.is_calm:
                for _ in range(self.noise.randint(1, 3)):
                    nursery.start_soon(call)
                await trio.sleep(8 * self.noise.random())

    async def writes(self, host: Host) -> bool:
        """True if a write at this host succeeds now."""
        with trio.move_on_after(TIMEOUT_S + 1):
            if host in self.clients and await self.cluster.ledger.append(self.clients[host], host):
                self.cluster.stateless.discard(host.disk)
                return True
        return False

    async def server(self) -> Host | None:
        """Return a host at which a write succeeds now, if there is one."""
        found = []

        async def probe(host: Host) -> None:
            if await self.writes(host):
                found.append(host)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for host in self.cluster.hosts:
                if host.is_running:
                    nursery.start_soon(probe, host)
                    await trio.sleep(0.2)
        return found[0] if found else None

    async def fill_log(self, host: Host) -> None:
        """Write enough for a checkpoint."""
        with trio.move_on_after(TIMEOUT_S), suppress(EpaxosError):
            for _ in range(2):
                if host in self.clients:
                    await self.clients[host].execute("SET", "ballast", self.noise.randbytes(40_000))

    async def must(
        self, condition: Callable[[], Awaitable[object]], otherwise: str, within_s: float = WITHIN_S
    ) -> None:
        """Return when the condition holds. Raises Violation if it does not in time."""
        deadline_s, pause_s = trio.current_time() + within_s, 0.1
        while not await condition():
            if trio.current_time() > deadline_s:
                raise Violation(otherwise)
            await trio.sleep(pause_s := min(2 * pause_s, 2))

    # -------------------------------------------------------------------------------------------------------- troubles

    def trouble(self, kind: str, hosts: Sequence[Host], heal: Callable[[], object]) -> None:
        """Take note of a fault that has begun."""
        self.troubles.append(Trouble(kind, tuple(hosts), heal))
        self.troubled_s = trio.current_time()
        self.tell(str(self.troubles[-1]))

    def troubles_of(self, host: Host, kind: str = "") -> list[Trouble]:
        """Return the faults of a host, all or those of one kind."""
        return [each for each in self.troubles if host in each.hosts and kind in ("", each.kind)]

    def heal(self, troubles: Iterable[Trouble]) -> None:
        """End these faults."""
        for each in list(troubles):
            self.tell(f"healed {each}")
            self.troubles.remove(each)
            each.heal()

    @property
    def is_healthy(self) -> bool:
        """True if nothing is broken or undecided, no other step runs, and all voters run with a state."""
        cluster = self.cluster
        running = [host for host in cluster.voters if host.is_running and host.disk not in cluster.stateless]
        is_quiet = not (self.troubles or self.has_several_kinds)
        return is_quiet and len(cluster.shapes) == len(cluster.tables) == 1 and len(running) == len(cluster.names)

    async def let_notice(self) -> None:
        """Wait until the replicas can have noticed the last fault. Silence takes them a few seconds."""
        is_silent = any(each.kind in ("silent link", "half-open link", "hung disk") for each in self.troubles)
        await trio.sleep_until(self.troubled_s + (4 if is_silent else 1.2) if self.troubles else 0)
