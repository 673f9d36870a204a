"""`open_replica`, which runs a replica of a state machine, or a plain log, inside a program."""

import logging
import random
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import (
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
)
from functools import partial
from pathlib import Path

from epaxos.errors import EpaxosError
from epaxos.machines.durable import closing_database
from epaxos.machines.interface import BatchMachine, PlainLog, StateMachine
from epaxos.net.tcp import Network
from epaxos.node.config import Config
from epaxos.node.config.reload import LiveConfig
from epaxos.node.embedding.admin_port import serve_admin
from epaxos.node.embedding.context_manager import Opening
from epaxos.node.embedding.foreign import SyncReplica, asyncio_replica
from epaxos.node.embedding.object_port import ObjectPort, ServedMachine
from epaxos.node.embedding.plain_log_port import PlainLogPort
from epaxos.node.embedding.recognition import is_replicated
from epaxos.node.incarnation import Setup
from epaxos.node.membership.role import Joining
from epaxos.node.node import Machine, Node
from epaxos.node.observe.logger import Log
from epaxos.node.observe.logging_bridge import LoggingLog
from epaxos.node.ports import busy_reply
from epaxos.node.replica import Replica
from epaxos.node.security.users import Users
from epaxos.runtime import threads
from epaxos.storage.interface import Volume


def open_replica(
    config: Config | LiveConfig | str | Path,
    name: str,
    machine: StateMachine | BatchMachine | Callable[[], StateMachine | BatchMachine] = PlainLog,
    *,
    data: str | Path | Volume,
    admin: bool = False,
    clients: bool = False,
    join: bool = False,
    read_replica: bool = False,
    source: str | None = None,
    ignore_snapshot: bool = False,
    clock_device: str | Path | None = None,
    delays_us: Mapping[str, int] | None = None,
    log: Log | logging.Logger | None = None,
    network: Network | None = None,
    rng: random.Random | None = None,
) -> Opening[SyncReplica, Replica]:
    """Run the replica `name` for a block: `async with` under asyncio or trio, or `with` for blocking methods.

    `config` is the cluster or the path of its file, and `data` the replica's directory. `machine` is a factory of new
    machines, such as their class, or one new machine. Without it the replica is a plain log.

    With `admin` the replica answers `epaxos status`, `members` and others on its client address. `ignore_snapshot`
    discards the stored snapshots and applies the whole log again. Events go to `log`, by default to stderr. For tests:
    `delays_us` maps peers to the delay of every frame to them, `network` replaces TCP, and `rng` the system's seed.

    With `clients` the replica of a plain log or a `SqliteMachine` takes the calls of `connect`, which implies `admin`.

    With `join` an empty directory becomes a learner of a running cluster, and the block begins once `add_members` or
    `replace_member` has promoted it. A `read_replica` stays a learner: its block begins when it has caught up, and it
    serves only stale reads, `log` and `snapshot`. `source` names the one replica that a learner copies from.

    `clock_device` is a PTP device with the time of the host, such as `/dev/ptp_kvm`. Only the device of `ptp_kvm` is
    known to keep `local_reads` safe in a virtual machine that may be paused.

    Under asyncio or `with` the replica has a thread. It then lowers `sys.getswitchinterval()` to about 0.5 ms for the
    block, unless the program has set another value. It changes nothing else of the interpreter. With a large state,
    `gc.freeze()` helps once the block is entered.

    When the block ends, every waiting call has its outcome, acknowledged commands are on disk, and no task or thread is
    left. A machine with `save` takes a last snapshot, so that edited code need not replay any command. Unless the
    program handles SIGTERM itself, that signal waits for the snapshot too.

    Raises TypeError if `machine` is not a state machine, ConfigError for an unknown name, peer or address, and
    StorageError if the directory cannot be used. The block raises StorageError or MachineError if the replica had to
    stop. Without a factory it raises StateFetched when the replica needs a new machine for the snapshot of a peer.
    """

    @asynccontextmanager
    async def opening() -> AsyncIterator[Replica]:
        async with AsyncExitStack() as stack:
            stack.enter_context(closing_database(machine))
            live = config if isinstance(config, LiveConfig) else LiveConfig(Config.of(config))  # `epaxos run` reloads
            _check(cluster := live.config, name, machine, data, delays_us or (), admin=admin or clients)
            events = log if isinstance(log, Log) else stack.enter_context(closing(_event_log(cluster, name, log)))
            failure_log = stack.enter_context(ExitStack())  # closes after the replica, and before the event log
            setup = Setup(
                name=name,
                data=data,
                log=events,
                joining=Joining(join, read_replica, source),
                clock_device=clock_device,
                delays_us=delays_us or {},
                network=network,
                rng=rng,
            )
            port = None if not clients else PlainLogPort() if _is_plain_log(machine) else ObjectPort()
            node = Node(
                live,
                setup,
                machine,
                prepare=partial(_give_port, port),
                server=serve_admin if admin or clients else None,
                ignore_snapshot=ignore_snapshot,
            )
            await stack.enter_async_context(node.running())
            replica = await node.replica()
            if issubclass(node.machine_type, ServedMachine):
                await stack.enter_async_context(node.machine_type.serving(replica, port))
            elif isinstance(port, PlainLogPort):
                await stack.enter_async_context(port.serving(replica))
            try:
                yield replica
            except BaseException as error:
                # A failing replica cancels the block, so log its error. The command line has its own `Log`, and prints
                # it.
                if not isinstance(error, Exception) and events is not log:
                    failure_log.enter_context(_logging_failure(events))
                raise

    return Opening(
        opening,
        for_trio=lambda replica: replica,
        for_asyncio=lambda bridge: asyncio_replica(bridge.opened.result(), bridge),
        for_threads=lambda bridge: SyncReplica(bridge.opened.result(), bridge),
    )


def _is_plain_log(machine: object) -> bool:
    return machine is PlainLog or type(machine) is PlainLog


def _give_port(port: ObjectPort | None, machine: Machine) -> None:
    """Give a new machine the `port` for the calls of `connect`. It is None unless the program passed `clients`."""
    if isinstance(machine, ServedMachine):
        machine.port = port
    elif isinstance(port, PlainLogPort):
        vars(machine)["port"] = port
    elif port is not None:
        raise TypeError("`clients` is for a plain log or epaxos.SqliteMachine: a worker cannot be trusted to name keys")
    if getattr(machine, "port", None) is not None:
        threads.reserve(busy_reply.THREAD)  # reserve it now: the port's task may start only after the block has begun


@contextmanager
def _logging_failure(events: Log) -> Iterator[None]:
    """Log a fatal error at once. A plain `with` raises it only at the end of the block, which may be days later."""
    try:
        yield
    except Exception as error:
        events.event("replica_failed", str(error) if isinstance(error, EpaxosError) else repr(error))
        raise


def _check(cluster: Config, name: object, machine: object, data: object, peers: Iterable[str], *, admin: bool) -> None:
    """Raise for a wrong argument or a missing secret, before the data directory is opened."""
    if not isinstance(name, str):
        raise TypeError(f"name is that of a replica in the cluster's file, not {name!r}")
    if not hasattr(data, "open") and not isinstance(data, str):
        raise TypeError(f"data is the path of the replica's directory, not {data!r}")
    if is_replicated(machine if isinstance(machine, type) else type(machine)):
        raise TypeError("a class that derives from epaxos.Replicated is opened by `epaxos.replicate`")
    for peer in peers:
        cluster.id_of(peer)
    if admin:
        Users(cluster.password, cluster.users)


def _event_log(config: Config, name: str, logger: logging.Logger | None) -> Log:
    if logger is not None and not isinstance(logger, logging.Logger):
        raise TypeError(f"log is a logging.Logger, such as logging.getLogger('epaxos'), not {logger!r}")
    return Log(name, config.names) if logger is None else LoggingLog(name, config.names, logger)
