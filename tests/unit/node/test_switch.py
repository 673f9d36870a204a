"""The pure decisions of the switch between two releases."""

from types import SimpleNamespace

import pytest

from epaxos.node.deploys.facts import Facts
from epaxos.node.deploys.switch import usable_from

NOTHING = Facts(*[0] * len(Facts._fields))
CLOSED = SimpleNamespace(is_closed=True)


@pytest.mark.parametrize(
    ("newest", "writing", "is_saved", "expected"), [(40, 0, True, 40), (12, 40, True, 40), (12, 40, False, 42)]
)
def test_a_switch_never_awaits_a_checkpoint_that_got_no_snapshot(newest, writing, is_saved, expected):
    """Checkpoint 41 has executed while snapshot 40 was written. Two voters that awaited 41 would each propose another
    checkpoint, for ever, and each new snapshot would replace the one that the other voters fetch."""
    facts = NOTHING._replace(checkpoint=41, newest=newest, writing=writing, is_saved=is_saved)
    assert usable_from(facts, CLOSED) == expected
