"""The world of the load `store`: a cluster with many clients, in which faults overlap."""

import enum
import itertools
import json
import random
import signal
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import click
import trio

import epaxos
from epaxos.kv.machine import Kv
from epaxos.kv.server.blocking import Waiting
from epaxos.kv.server.gateway import Gateway, serve_clients
from epaxos.kv.server.gateways import Gateways
from epaxos.net.tcp import listen_on
from epaxos.node.observe.logger import Log
from epaxos.runtime.terminal.console import run_line
from tests.search.operations.cluster import Cluster
from tests.search.operations.commands import Program
from tests.search.operations.hosts import PROCESS, Host, Process
from tests.search.operations.ledger import Caller
from tests.search.operations.world import World

CALM_SHARE: Final = 0.2
"""The share of the seeds without any fault. A fault excuses a push-back, and so hides one that has no cause."""
_LOOK_EVERY_S: Final = 0.005
_LOOKS: Final = 200


class Way(enum.Enum):
    """How the replicas serve the store."""

    COMMAND = "epaxos replica"
    MACHINE = "embedded with one machine"
    FACTORY = "embedded with a factory"


class Moment(enum.Enum):
    """An event at a replica that a fault can be aimed at. Chance seldom hits one round trip."""

    COMMAND = "a command is under way"
    POP = "a pop or a push-back is under way"
    REPLY = "a popped element waits to be sent"


@dataclass
class Loss:
    """An event at which a replica held popped elements that it had not delivered."""

    process: Process
    commands: int
    """The pops and push-backs that it concerns."""
    is_allowed: bool
    """True after a crash or a fetch, or while the replica may have been cut off: the causes that the manual names."""


class Sites(World):
    """The replicas, the hosts of their clients, and what may have cost a popped element."""

    def __init__(
        self, program: Program, seed: int, nursery: trio.Nursery, trace_lines: list[str], *, trace: bool
    ) -> None:
        super().__init__(partial(self._run_program, program), seed, nursery, trace_lines, trace=trace)
        self.seed = seed
        self.way = self.rng.choices(list(Way), [4, 1, 1])[0]
        self.has_faults = self.rng.random() >= CALM_SHARE
        self.has_sentinel = self.rng.random() < 0.2
        self.retains_log = self.rng.random() < 0.3
        self.request_timeout_ms = self.rng.choice([800, self.request_timeout_ms])
        self.has_password = False
        self.has_several_kinds = True
        self.pace = 1.0
        """The factor on the pauses of clients. It rises while the last faults run out, to keep the seed cheap."""
        self.moments = [Moment.COMMAND]
        """Those that the workloads of this seed bring about."""
        self.asked_s: dict[Host, float] = {}
        """The time at which each replica last got a command."""
        self.user_hosts: list[Host] = []
        self.unwell: set[Host] = set()
        """The hosts that have had a fault which can keep a replica from its quorum."""
        self.losses: list[Loss] = []
        self._stopping: set[Process] = set()
        self._removed: dict[Process | None, bool] = {}
        """The replicas that have learned of their removal, and whether they may have been cut off until then."""
        self._numbers = itertools.count(1)

    def rng_of(self, part: str) -> random.Random:
        """Return the random numbers of one client or one source of faults."""
        return random.Random(f"{self.seed} {part}")

    def unique(self) -> int:
        """Return a number that is new in this seed."""
        return next(self._numbers)

    async def pause(self, rng: random.Random, mean_s: float = 0.3) -> bool:
        """Wait for a client's next command. Return False once the clients rest."""
        left_s = rng.choice([0, 0.1, 1, 3]) * mean_s * self.pace * rng.random() + 0.005
        while left_s > 0 and not self.is_calm:
            await trio.sleep(min(left_s, 0.5))
            left_s -= 0.5
        return not self.is_calm

    async def aim(self, moment: Moment) -> Host | None:
        """Return a host as soon as it has such a moment, or None after a second without one."""
        for _ in range(_LOOKS):
            await trio.sleep(_LOOK_EVERY_S)
            for host in self.cluster.hosts:
                if moment is Moment.COMMAND:
                    has_come = self.asked_s.get(host, 0) >= trio.current_time() - _LOOK_EVERY_S
                else:
                    has_come = (held_commands if moment is Moment.POP else unsent_pops)(host) > 0
                if has_come:
                    return host
        return None

    # -------------------------------------------------------------------------------------------------------- replicas

    def new_host(self, name: str = "") -> Host:
        """As `World.new_host`, with an exact clock: TTLs and locks are checked to the millisecond."""
        host = super().new_host(name)
        host.ahead_s = 0
        return host

    def config(self, hosts: Iterable[Host], cluster_id: str, *, has_password: bool = True) -> str:
        """As `World.config`."""
        return "sentinel = true\n" * self.has_sentinel + super().config(hosts, cluster_id, has_password=has_password)

    def _run_program(self, program: Program, words: Sequence[str]) -> int:
        if self.way is Way.COMMAND or words[0] != "replica":
            return program(words)
        main = partial(_embed, words, has_factory=self.way is Way.FACTORY)
        return run_line(click.Command("shop", callback=lambda: trio.run(main)), "shop", [])

    async def _keep_writing(self, client: Caller, host: Host, cluster: Cluster) -> None:
        """Do nothing: the workloads have their own clients."""

    _keep_giving_up = _keep_writing

    # ---------------------------------------------------------------------------------------------------- lost elements

    def kill(self, host: Host) -> None:
        """As `World.kill`. It loses the elements that the replica holds, in commands and in unsent replies."""
        if host.replica is not None:
            self.losses.append(Loss(host.replica, held_commands(host) + unsent_pops(host), is_allowed=True))
            self._stopping.discard(host.replica)
        super().kill(host)

    def on_event(self, host: Host, line: str) -> None:
        """As `World.on_event`. A replica that ends by itself must log the elements that it holds."""
        super().on_event(host, line)
        assert host.replica is not None
        if '"stopping"' in line:
            self._stopping.add(host.replica)
        elif '"elements_lost"' in line:
            self.losses.append(Loss(host.replica, json.loads(line)["commands"], self.may_be_cut_off(host)))
        elif '"event": "removed"' in line:
            self._removed[host.replica] = self.may_be_cut_off(host)
        elif '"state_fetched"' in line:
            for loss in self.losses:
                loss.is_allowed |= loss.process is host.replica

    def may_be_cut_off(self, host: Host) -> bool:
        """True if a fault has hit this host, or may have cost it the quorum. Clean stops alone excuse nothing."""
        if host.replica in self._removed:
            return self._removed[host.replica]
        well = [each for each in self.cluster.hosts if each not in self.unwell]
        stopped = [each for each in well if each.replica in self._stopping]
        serving = [each for each in well if each.is_running and each not in stopped]
        sound = {each.disk for each in (host, *serving, *stopped)}
        has_failure = any(shape.disks - sound for shape in self.cluster.shapes)
        return host in self.unwell or (has_failure and not self.cluster.has_quorum([host, *serving]))


def _gateway_of(host: Host) -> Gateway | None:
    driver = host.replica.driver if host.replica is not None and host.is_running else None
    gateways = None if driver is None else driver.memory.clients
    serving = gateways.serving if isinstance(gateways, Gateways) else []
    return next((each for each in serving if isinstance(each, Gateway)), None)


def held_commands(host: Host) -> int:
    """Return the number of pops and push-backs at a running replica that have not ended."""
    gateway = _gateway_of(host)
    return 0 if gateway is None else len(gateway.blocked_clients._unsettled) + len(gateway.blocked_clients._owed)


def unsent_pops(host: Host) -> int:
    """Return the number of replies with popped elements that a running replica has not sent in whole."""
    gateway = _gateway_of(host)
    connections = () if gateway is None else gateway._listening
    replies = (reply for each in connections for reply in (each._delivering, *each._queue))
    return sum(isinstance(reply, Waiting) and bool(reply.found) for reply in replies)


async def _embed(words: Sequence[str], *, has_factory: bool) -> None:
    """Run the program of the manual that embeds the store. The words are those of `epaxos replica`."""
    process, stopping = PROCESS.get(), trio.Event()
    name, config = words[1], epaxos.Config.load(words[words.index("--config") + 1])
    log = Log(name, config.names, form="json")
    opening = partial(
        epaxos.open_replica,
        data=words[words.index("--data") + 1],
        join="--join" in words,
        read_replica="--read-replica" in words,
        log=log,
    )

    async def serve(scope: trio.CancelScope) -> None:
        while not stopping.is_set():
            try:
                async with opening(config, name, Kv if has_factory else Kv()) as replica:
                    listeners = await listen_on(config.replica(name).client)
                    process.handle = replica
                    await serve_clients(replica, listeners, limits=config.limits, log=log, until=stopping.wait)
            except epaxos.StateFetched as error:
                process.handle = None
                log.event("state_fetched", str(error))
        scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve, nursery.cancel_scope)
        while await process.signals.receive() != signal.SIGTERM:
            pass
        log.event("stopping", "SIGTERM")
        stopping.set()
        if process.handle is None:
            nursery.cancel_scope.cancel()
