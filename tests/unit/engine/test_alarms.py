"""The earliest wake time follows every move of a part, and no part of an engine is left out of it."""

from random import Random

from epaxos.engine.alarms import Alarms, Sleeper
from epaxos.protocols.interface import NEVER
from epaxos.testing.byhand import ByHand


def test_alarms_report_the_earliest_wake_time_after_any_changes() -> None:
    rng, parts = Random(0), [Sleeper() for _ in range(3)]
    alarms = Alarms(*parts)
    for _ in range(300):
        rng.choice(parts).wake_us = rng.choice((1, 2, 3, NEVER))
        assert alarms.next_us == min(part.wake_us for part in parts)


def test_every_engine_component_that_needs_a_wake_up_time_is_registered_with_the_alarms() -> None:
    sleepers = ByHand(1).sites[0].engine._alarms.sleepers
    assert set(map(type, sleepers)) == set(Sleeper.__subclasses__())
