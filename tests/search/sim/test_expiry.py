"""Keys that end at sites whose clocks differ: a machine that lets one come back is found."""

import pytest

from epaxos.command import Command
from epaxos.kv import replies
from epaxos.kv.machine import PyKv
from epaxos.testing.sim.loads.expiry import lifetimes
from epaxos.testing.sim.seeds import run_seed

pytestmark = pytest.mark.slow


class _OwnOpinion(PyKv):
    """Answers a GET of an ended key that it is gone, and leaves it there."""

    def _reads_expired(self, command: Command) -> bool:
        return len(command) > 1 and super()._reads_expired(command)

    def apply_at(self, position: int, command: Command) -> bytes:
        is_gone = len(command) == 1 and super()._reads_expired(command)
        return replies.NIL if is_gone else super().apply_at(position, command)


def test_the_simulator_catches_a_machine_that_expires_keys_by_its_local_clock() -> None:
    slow = frozenset({"bandwidth", "freeze", "hung_disk", "large_state"})
    runs = (run_seed(seed, play=lifetimes(_OwnOpinion), without=slow) for seed in range(41, 241))
    found = (each for run in runs for each in run.violations)
    assert any(violation.startswith("gone_for_good") for violation in found)
