"""WATCH, MULTI and EXEC at five sites in the simulator: a machine that loses an increment is found."""

import pytest

from epaxos.kv.keyspace.store import Store
from epaxos.kv.machine import PyKv
from epaxos.testing.sim.loads.optimistic import optimistic
from epaxos.testing.sim.seeds import run_seed

pytestmark = pytest.mark.slow


class _Blind(Store):
    def touch(self, key: bytes) -> None:
        """Nobody who watches the key learns of it."""


class _BlindKv(PyKv):
    def __init__(self) -> None:
        super().__init__()
        self.store = _Blind()


def test_the_simulator_catches_a_machine_that_ignores_watched_keys() -> None:
    found = [violation for seed in range(1, 4) for violation in run_seed(seed, play=optimistic(_BlindKv)).violations]
    assert found
