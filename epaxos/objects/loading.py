"""`load_state` and `save_state`: between a backup, and a replicated object or any other state machine."""

from pathlib import Path
from typing import Any

from epaxos.machines.interface import BatchMachine, StateMachine, has_snapshots
from epaxos.node.backup.file import Progress, quiet
from epaxos.node.backup.first_state import save_machine
from epaxos.node.backup.load import load_machine
from epaxos.objects.machine import ObjectMachine
from epaxos.objects.replicated import Replicated


def load_state(
    source: str | Path, machine: StateMachine | BatchMachine | Replicated, *, progress: Progress | None = None
) -> dict[str, Any]:
    """Give a new machine the state of a backup file, or that which `recover` finds in one stopped directory. It blocks.

    A database is committed. Return the fields of `epaxos inspect FILE --json`. Raises ConfigError, StorageError
    and MachineError.
    """
    if isinstance(machine, Replicated):
        return load_state(source, ObjectMachine(lambda: machine), progress=progress)
    if not isinstance(machine, StateMachine | BatchMachine):
        raise TypeError(f"machine is a new StateMachine or Replicated object, not {machine!r}")
    return load_machine(Path(source), machine, progress or quiet)


def save_state(
    machine: StateMachine | Replicated, path: str | Path, *, progress: Progress | None = None
) -> dict[str, Any]:
    """Write the state of a machine or an object that no replica runs as a backup. `restore` makes a cluster of it.

    It blocks. Return the fields of `epaxos inspect FILE --json`. Raises ConfigError, StorageError, TypeError for a
    value that cannot be replicated, and what the machine raises.
    """
    if isinstance(machine, Replicated):
        return save_state(ObjectMachine(lambda: machine, is_filled=True), path, progress=progress)
    if not isinstance(machine, StateMachine) or not has_snapshots(machine):
        raise TypeError(f"machine is a Replicated object, or a StateMachine with `save` and `load`, not {machine!r}")
    return save_machine(machine, Path(path), progress or quiet)
