"""Sites race for a lock while clocks differ and jump: seeds notice tokens that do not grow."""

import pytest

from epaxos.testing.sim.loads import locks
from epaxos.testing.sim.seeds import run_seed

pytestmark = pytest.mark.slow


def test_tokens_that_begin_anew_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """The count of holders must have no end of its own."""
    count = "redis.call('INCR', KEYS[2])"
    forgetful = locks.TAKE.replace(count, f"{count} + 0 * redis.call('PEXPIRE', KEYS[2], 200)")
    monkeypatch.setattr(locks, "TAKE", forgetful)
    found = (each for seed in range(1, 100) for each in run_seed(seed, play=locks.locks()).violations)
    assert any(violation.startswith("tokens_grow") for violation in found)
