"""One incarnation of a replica: from the opening of its data directory to its shutdown."""

from __future__ import annotations

import platform
import random
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

from epaxos.config import Config
from epaxos.errors import ConfigError
from epaxos.machines.interface import BatchMachine, StateMachine
from epaxos.net.handshake import fingerprint
from epaxos.net.tcp import Network, TcpNetwork
from epaxos.observe.log import Log
from epaxos.shell.driver import Driver
from epaxos.storage.identity import Owner
from epaxos.storage.interface import Volume
from epaxos.storage.volume import DirectoryVolume


@asynccontextmanager
async def open_incarnation(
    config: Config,
    name: str,
    machine: StateMachine | BatchMachine,
    *,
    data: str | Path | Volume,
    log: Log,
    ignore_snapshot: bool,
    delays_us: Mapping[str, int] | None,
    network: Network | None,
    rng: random.Random | None,
) -> AsyncIterator[Driver]:
    """Run the replica while the block lasts. The arguments and errors are those of `open_replica`."""
    if platform.system() != "Linux":
        raise ConfigError(f"a replica needs Linux, not {platform.system()}: run it in a container or a virtual machine")
    if not isinstance(machine, StateMachine | BatchMachine):
        raise TypeError(f"machine is a StateMachine, not {type(machine).__name__}")
    me = config.id_of(name)
    delays = {config.id_of(peer): us for peer, us in (delays_us or {}).items()}
    volume = DirectoryVolume(Path(data)) if isinstance(data, str | Path) else data
    owner = Owner(
        cluster=config.cluster,
        replica=name,
        members=config.names,
        protocol=config.protocol,
        secret=fingerprint(config.secret).hex(),
        machine=_machine_name(machine),
    )
    with volume.open(owner, map_bytes=config.limits.map_bytes) as mounted:
        driver = Driver(
            config=config,
            name=name,
            machine=machine,
            mounted=mounted,
            network=network or TcpNetwork(config, me, log),
            delays_us=delays,
            log=log,
            rng=rng or random.Random(),
            ignore_snapshot=ignore_snapshot,
        )
        async with driver.running():
            yield driver


def _machine_name(machine: StateMachine | BatchMachine) -> str:
    """Return its name for the data directory. Raises TypeError if that is no text."""
    name: object = getattr(machine, "machine_name", BatchMachine.machine_name)  # the compiled twin inherits nothing
    if not (isinstance(name, str) and name and name.isprintable()):
        raise TypeError(f"machine_name is a short text, such as 'ledger', not {name!r}")
    return name
