"""Older calls of a replicated object give the state that their release gave."""

import json

import pytest

from epaxos.objects.machine import ObjectMachine
from tests.compat import objects
from tests.compat.releases import release, run_released


def test_both_releases_give_the_same_calls_the_same_snapshot() -> None:
    """A replica that lags compares its state with the hashes that older code has stored."""
    if not (old := release("0.2.0")).in_history:
        pytest.skip("the history here does not reach back to 0.2.0")
    done = run_released(old.source, "apply_calls")
    commands, snapshot = ([bytes.fromhex(each) for each in found] for found in json.loads(done.stdout))
    machine = ObjectMachine(objects.Shop)
    for command in commands:
        machine.apply(command)
    frozen = machine.stored.freeze()
    assert list(frozen) == snapshot and frozen.layout == machine.snapshot_version == 0
