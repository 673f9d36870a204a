"""Computing the state of a backup, or of one stopped directory, without a cluster."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

from epaxos.errors import ConfigError
from epaxos.machines.hosted import HostedMachine
from epaxos.machines.interface import BatchMachine, DurableMachine, StateMachine
from epaxos.node.backup.file import Progress, open_backup
from epaxos.node.backup.playback import apply
from epaxos.node.backup.recover import recovered
from epaxos.storage.identity import takes_machine


def load_machine(path: Path, machine: StateMachine | BatchMachine, progress: Progress) -> dict[str, Any]:
    """Do the work of `epaxos.load_state`, for a state machine."""
    with ExitStack() as stack:
        if path.is_dir():
            backup, _ = stack.enter_context(recovered([path], progress))
        else:
            backup = stack.enter_context(open_backup(path, progress))
        name = machine.machine_name
        if not takes_machine(backup.manifest.machine, name):
            raise ConfigError(
                f"{path}: is for the state machine {backup.manifest.machine!r}, not {name!r}. Read it with that "
                "machine, through `epaxos.load_state`"
            )
        if isinstance(machine, DurableMachine) and machine.committed():
            raise ConfigError("the machine's database is that of a replica: give `load_state` a machine with a new one")
        progress("loading the state")
        hosted = HostedMachine(machine, None) if isinstance(machine, StateMachine) else machine
        guard = hosted.guard if isinstance(hosted, HostedMachine) else None
        if guard is not None:
            guard.start(b"")
        applier = apply(backup, hosted)
        if isinstance(machine, DurableMachine):
            (guard or machine).commit(b"")  # no position, since it belongs to no data directory
        return backup.summary() | {"newest_ms": applier.newest_ms}
