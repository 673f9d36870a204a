"""What the operator is told to do when `apply` raises."""

import pytest

import epaxos
from epaxos.command import Batch
from epaxos.engine.apply.applier import Applier
from epaxos.ids import BatchNumber
from epaxos.machines.opaque import OpaqueMachine, opaque_command
from epaxos.packing import pack_commands
from epaxos.storage.memory import MemoryDisk


@pytest.mark.parametrize(
    ("error", "remedy"), [(MemoryError, "Allow the process more memory"), (KeyError, "Remove the")]
)
def test_advice_names_its_remedy_before_the_skip(error, remedy):
    class Failing(epaxos.StateMachine):
        def apply(self, command):
            raise error

    applier = Applier(machine=OpaqueMachine(Failing()), log=MemoryDisk(), recall=None)
    batch = Batch.of(BatchNumber(1, 1, 2), pack_commands(bytes(16), [opaque_command(b"x")]))
    with pytest.raises(epaxos.MachineError, match=rf"{error.__name__}.*\. {remedy}.*--skip 1\.1\.2\.0`"):
        applier.execute(batch)
