"""`Dedup` against a plain set of names, for random orders and small windows."""

from random import Random

import pytest

from epaxos.command import NOP, Batch
from epaxos.ids import BatchNumber
from epaxos.protocols.leader.dedup import NOTHING_DECIDED, Dedup


def is_refused(name, decided, window):
    """True for a copy, for a batch of an earlier incarnation, and for one below the window of its own."""
    incarnation, highest = max(
        ((each.incarnation, each.number) for each in decided if each.origin == name.origin), default=(0, 0)
    )
    return name in decided or (name.incarnation, name.number) <= (incarnation, highest - window)


@pytest.mark.parametrize("window", [1, 2, 3, 8, 9, 64])
def test_dedup_refuses_exactly_the_copies_and_the_late_batches_also_after_restarts(window):
    rng = Random(window)
    for _ in range(10):
        dedup, decided, refused = Dedup(NOTHING_DECIDED, window), set(), set()
        newest = dict.fromkeys(range(2), (1, 0))
        for index in range(1, 121):
            origin = rng.randrange(2)
            incarnation, number = newest[origin]
            incarnation = max(1, incarnation + rng.choices([-1, 0, 1], [2, 40, 1])[0])
            number = max(1, number + rng.choice([1, 1, 2, rng.randint(-window - 1, window + 1), -rng.randrange(4)]))
            newest[origin] = max(newest[origin], (incarnation, number))
            name = BatchNumber(origin, incarnation, number)
            batch, expected = Batch.of(name, b""), is_refused(name, decided, window)
            assert dedup.knows(name) == expected, (name, sorted(decided))
            assert dedup.decide(batch) is (NOP if expected else batch)
            refused.add(index) if expected else decided.add(name)
            assert (dedup.upto, dedup.refused) == (index, refused)
            assert all(map(dedup.knows, decided))
            if rng.random() < 0.1:
                dedup = Dedup(dedup.decided(), window)
            if rng.random() < 0.05:
                dedup.garbage_collect(compacted := rng.randint(0, index))
                refused = {each for each in refused if each > compacted}
