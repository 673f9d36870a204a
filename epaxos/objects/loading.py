"""`load_state`, which reads a backup into a replicated object or any other state machine."""

from pathlib import Path
from typing import Any

from epaxos.machines.interface import BatchMachine, StateMachine
from epaxos.node.backup.file import Progress, quiet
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
