"""One incarnation of a replica: from the opening of its data directory to its shutdown. `node.py` runs one at a time.

The volume is opened before the driver starts, and closed only after the driver has stopped.
"""

import copy
import itertools
import random
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path

import trio

from epaxos.engine.batching.memory.pressure import Pressure
from epaxos.engine.space import advice
from epaxos.errors import MachineError, StateFetched, StorageError
from epaxos.ids import MemberId
from epaxos.machines.in_force import OtherRelease
from epaxos.machines.interface import (
    BatchMachine,
    OtherCode,
    StateMachine,
)
from epaxos.net.tcp import Network, reserve
from epaxos.node.config import Config
from epaxos.node.deploys.missing_machine import claim
from epaxos.node.driver import Driver
from epaxos.node.membership.latecomers import promote_latecomers
from epaxos.node.membership.restored import apply_backup, promote_members
from epaxos.node.membership.role import READ_REPLICA, Joining
from epaxos.node.observe.logger import Log
from epaxos.node.peers.hello import fingerprint
from epaxos.node.peers.roster import Roster
from epaxos.node.peers.tcp_network import TcpNetwork
from epaxos.node.security.exposure import check_ports
from epaxos.node.stop import follow_stops
from epaxos.protocols.interface import NEVER
from epaxos.protocols.registry import load_built_in
from epaxos.runtime import accel, system
from epaxos.runtime.clock import next_tick
from epaxos.runtime.device_clock import DeviceClock
from epaxos.runtime.nursery import bare_nursery
from epaxos.storage import lock_file
from epaxos.storage.identity import Owner, PeerRecords
from epaxos.storage.interface import Volume
from epaxos.storage.volume import DirectoryVolume


@dataclass(frozen=True, kw_only=True)
class Setup:
    """The settings that all incarnations of a replica share. `open_replica` explains them."""

    name: str
    data: str | Path | Volume
    log: Log
    joining: Joining
    clock_device: str | Path | None = None
    delays_us: Mapping[str, int] = field(default_factory=dict)
    network: Network | None = None
    rng: random.Random | None = None
    home: Path = field(default_factory=system.working_directory)
    """The base of relative paths. It is fixed at the start, since the program may change its working directory."""
    connection_ids: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    @property
    def is_virtual(self) -> bool:
        """True if the data is not in a directory, as in a virtual cluster."""
        return not isinstance(self.data, str | Path)

    @cached_property
    def volume(self) -> Volume:
        return DirectoryVolume(Path(self.data), self.home) if isinstance(self.data, str | Path) else self.data


class Incarnation:
    """One run of a replica, with one driver."""

    driver: Driver
    """Set once `running` has opened the volume."""

    def __init__(
        self,
        setup: Setup,
        config: Config,
        machine: StateMachine | BatchMachine,
        other_code: OtherCode | None,
    ) -> None:
        """`other_code` is set if the previous incarnation ended at a command that this release cannot run.

        This incarnation then runs without a state, until it has fetched a snapshot from after that command.
        """
        self._setup = setup
        self._config = config
        self._machine = machine
        self._other_code = other_code
        self.joining = setup.joining
        if config.replica(setup.name).read_replica:
            self.joining = setup.joining._replace(read_replica=True)
        self._listen: Callable[[], Sequence[trio.SocketListener]] = list
        self.has_served = False
        """True once this incarnation has taken clients."""

    @asynccontextmanager
    async def running(self, *, binds_clients: bool, ignore_snapshot: bool) -> AsyncIterator[Driver]:
        """Open the volume, load the state, and run the driver while the block lasts. Raises as `open_replica`.

        The client port is bound before the state is loaded and before any peer is called. So a replica that cannot bind
        the port is never promoted, and never ready.
        """
        setup = self._setup
        config = self._config
        log = setup.log
        _check(self._machine)
        load_built_in()
        me = config.id_of(setup.name)
        own = config.replica(setup.name)
        if self.joining.source is not None:
            config.id_of(self.joining.source)
        volume = setup.volume
        owner = _owner(config, setup.name, self._machine, self.joining)
        peer_ports = [] if setup.network else [own.peers_at]
        check_ports(config, peer_ports, [own.clients_at] if binds_clients else [])
        began_s = trio.current_time()
        async with AsyncExitStack() as stack:
            device = None
            if setup.clock_device is not None:
                device = stack.enter_context(closing(_device(setup.home / setup.clock_device, log)))
            mounted = stack.enter_context(volume.open(owner, map_bytes=config.limits.map_bytes))
            _warn_of_lock(volume, log)
            mounted, machine = await claim(mounted, self._machine, owner.machine, ignore_snapshot=ignore_snapshot)
            if binds_clients:
                self._listen = await stack.enter_async_context(reserve(own.clients_at, log))
            self.driver = Driver(
                config=config,
                name=setup.name,
                machine=machine,
                mounted=mounted,
                network=setup.network or TcpNetwork(config, me, log),
                delays_us=setup.delays_us,
                joining=self.joining,
                connection_ids=setup.connection_ids,
                log=log,
                rng=setup.rng or random.Random(),
                ignore_snapshot=ignore_snapshot,
                device=device,
            )
            if self.driver.hosted is not None:
                roster = self.driver.membership.roster
                self.driver.hosted.ended_incarnations = partial(_ended_incarnations, roster, mounted.peer_records)
            with _explaining(self.driver):
                async with _driving(self.driver, began_s, self._other_code):
                    yield self.driver

    def listen(self) -> Sequence[trio.SocketListener]:
        """Listen on the client port. Until now the kernel refused connections, so that clients failed over."""
        listeners = self._listen()
        self.driver.exposure.listening_for_clients(listeners)
        return listeners

    async def await_clients(self) -> None:
        """Return once the replica may take clients."""
        driver = self.driver
        # A read replica does not wait if it has met a command that its code cannot run: it might never catch up.
        if self._other_code is None or driver.membership.role != READ_REPLICA:
            await driver.membership.wait(takes_clients=True)
        self.has_served = True

    @property
    def has_used_machine(self) -> bool:
        """True if the machine may hold state, or the program may have seen it. It can then not load a snapshot."""
        return self.has_served or (self._other_code is None and self.driver.engine.applied.last_scc > 0)


def _ended_incarnations(roster: Roster, records: PeerRecords) -> dict[MemberId, int]:
    """Implement `OpaqueMachine.ended_incarnations`. A learner reports none, since no voter copies its state."""
    if roster.newest is None or roster.me not in roster.voters(roster.newest):
        return {}
    keys = roster.voter_keys()
    found = {}
    for member in roster.newest.voters:
        if member.name in keys and (record := records.known(keys[member.name])) is not None:
            found[member.id] = record.incarnation - roster.of_member(member).is_linked
    return found


@contextmanager
def _explaining(driver: Driver) -> Iterator[None]:
    """Add the driver's knowledge to the errors that end an incarnation."""
    try:
        yield
    except StateFetched:
        # A voter that fetched only to free memory does not load the snapshot. Loading would waste time, and would fail
        # if a newer release has migrated the state.
        if driver.readiness.fetches_in_vain and (cause := driver.readiness.other_release) is not None:
            driver.log.event("state_fetched", "it has fetched a snapshot to free its memory, and goes on voting")
            raise copy.copy(cause) from None
        raise
    except OtherCode as error:
        # This code cannot run a command in the log. The usual remedy is to fetch a peer's snapshot from after that
        # command, but during a restore no peer has one.
        if driver.membership.is_restoring:
            advice = "Nothing is lost: start the release that made the call here, and stop it cleanly"
            raise MachineError(
                f"the backup ends with calls of another release: {error.finding}. {advice}{error.last_resort}"
            ) from None
        awaits_switch = isinstance(error, OtherRelease) and driver.membership.is_voter
        error.checkpoint = NEVER if awaits_switch else max(error.checkpoint, driver.engine.snapshots.checkpoint + 1)
        error.load_ms = driver.load_ms
        raise
    except MachineError as error:
        if error is driver.engine.snapshots.divergence:
            error.args = (driver.host_check.explained(str(error)),)
        raise


@asynccontextmanager
async def _driving(driver: Driver, began_s: float, other_code: OtherCode | None) -> AsyncIterator[None]:
    """Replay the log, start the replica's tasks, and run them for as long as the block lasts.

    The rollback check detects a disk that has lost synced data. The block is entered once that check lets the
    replica take part. The replica may have no quorum yet. When the block ends, every waiting client gets an
    outcome.

    `began_s` is the time at which opening the disk began.
    """
    driver.readiness.other_code = "" if other_code is None else f"{other_code.awaited}: {other_code.finding}"
    if isinstance(other_code, OtherRelease) and other_code.checkpoint == NEVER:
        driver.readiness.other_release = other_code
    with closing(driver.loop):
        try:
            version = driver.rollback_check.version
            if version.is_below_oldest and (why_not := await driver.links.why_not_to_raise()):
                raise StorageError(f"{why_not}. The earlier release can still start on the data of {driver.name}")
            await driver.replay(0 if other_code is None else other_code.checkpoint)
            if version.is_below_oldest:
                await version.raise_to_oldest()  # after the replay, so that a failed start can be rolled back
            driver.look_at_free_space()
            if not driver.rollback_check.awaits_callers:
                driver.first_turn()  # the protocol reads its log in the first turn, before the replica listens
        # Record the load time even if the replay fails on a command that another version of the program wrote. The
        # time still predicts how long the next load takes.
        finally:
            driver.load_ms = round(1e3 * (trio.current_time() - began_s))
        async with bare_nursery() as nursery:
            if driver.rollout is not None:
                driver.rollout.look()  # set the machine version first: every report to peers must include it
                nursery.start_soon(driver.rollout.run)
            nursery.start_soon(_connect, driver, await driver.network.listen(), nursery)
            nursery.start_soon(driver.tls.run)
            nursery.start_soon(driver.rollback_check.run)
            if driver.rollback_check.awaits_callers:
                await driver.rollback_check.await_callers()
                driver.first_turn()
            nursery.start_soon(driver.watch_disk)
            nursery.start_soon(_each_second, driver)
            nursery.start_soon(driver.scrubber.run)
            nursery.start_soon(driver.drive)
            await driver.rollback_check.introduced()
            driver.log.event("serving", accel.in_words(), incarnation=driver.incarnation, compiled=accel.summary())
            driver.membership.started()
            nursery.start_soon(follow_stops, driver)
            driver.changes.nursery = nursery
            nursery.start_soon(promote_latecomers, driver.membership, driver.changes, driver.log)
            try:
                yield
            finally:
                nursery.cancel_scope.cancel()
                driver.shut()
    driver.log.event("stopped")


async def _each_second(driver: Driver) -> None:
    """Each second, log new warnings, sample the readiness and the command rates, and measure the free disk space."""
    logged = Pressure.NONE
    was_short = False
    missing = ""
    while True:
        was_missing = missing
        missing = driver.missing_machine
        if missing and missing != was_missing:
            driver.log.event("machine_missing", missing)
        shortage = driver.engine.applied.history.shortage if driver.engine.snapshots.is_archive else ""
        if shortage and not was_short:
            driver.log.event("history_short", shortage)
        was_short = bool(shortage)
        if driver.pressure is not logged:
            logged = driver.pressure
            if logged:
                driver.log.event(
                    "disk_full" if logged is Pressure.FULL else "disk_low", advice(driver.store.free_space)
                )
            else:
                driver.log.event("disk_has_room")
        await next_tick(1)
        driver.readiness.sample()
        driver.recent.sample()
        driver.store.measure_free_space()
        if driver.pressure:
            driver.store.reclaim()  # deleted records count as free only after this, and no write may trigger it
        driver.look_at_free_space()
        if driver.memory.pressure:
            driver.loop.wake()  # run an engine turn, which measures the memory again


async def _connect(
    driver: Driver, listeners: Sequence[trio.abc.Listener[trio.abc.Stream]], nursery: trio.Nursery
) -> None:
    """Start the links to peers.

    A replica restored from a backup applies that backup first, and afterwards promotes the other members to voters.
    """
    async with AsyncExitStack() as unused:
        for listener in listeners:
            await unused.enter_async_context(listener)
        await apply_backup(driver.membership, driver.post, driver.log)
        unused.pop_all()
    for listener in listeners:
        nursery.start_soon(_accept, driver, listener, nursery)
    nursery.start_soon(driver.links.run)
    await promote_members(driver.membership, driver.changes, driver.log)


async def _accept(driver: Driver, listener: trio.abc.Listener[trio.abc.Stream], nursery: trio.Nursery) -> None:
    @trio.lowlevel.enable_ki_protection  # a function of trio begins this task, so `runtime/ctrl_c.py` misses it
    async def accept(stream: trio.abc.Stream) -> None:
        await driver.links.accept(driver.tls.answer(stream))

    await trio.serve_listeners(accept, [listener], handler_nursery=nursery)


def _warn_of_lock(volume: Volume, log: Log) -> None:
    if isinstance(volume, DirectoryVolume) and lock_file.is_exposed(volume.location.path()):
        log.event("lock_on_disk", "a full disk would kill this process: mount /proc, and allow memfd_create")


def _check(machine: object) -> None:
    if not isinstance(machine, StateMachine | BatchMachine):
        raise TypeError(f"machine is a StateMachine, not {type(machine).__name__}")


def _owner(config: Config, name: str, machine: StateMachine | BatchMachine, joining: Joining) -> Owner:
    """Return the identity that the data directory must have."""
    return Owner(
        cluster=config.cluster,
        replica=name,
        members=config.voters,
        protocol=config.protocol,
        secret=fingerprint(config.secret).hex(),
        machine=_machine_name(machine),
        joined=any(joining) or bool(config.cluster_id),
        cluster_id=config.cluster_id,
    )


def _device(path: str | Path, log: Log) -> DeviceClock:
    device = DeviceClock(path, lambda cause: log.event("clock_device_failed", cause))
    if not device.runs_on:
        text = f"{path} ({device.name or 'no name'}) is not the clock of `ptp_kvm`, which alone is known to run on"
        log.event("clock_device_unproven", f"{text} during a pause: local reads may be stale after one")
    return device


def _machine_name(machine: StateMachine | BatchMachine) -> str:
    """Return the state machine's name, which the data directory stores. Raises TypeError unless it is printable."""
    name: object = machine.machine_name
    if not (isinstance(name, str) and name and name.isprintable()):
        raise TypeError(f"machine_name is a short text, such as 'ledger', not {name!r}")
    return name
