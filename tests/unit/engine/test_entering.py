"""A part of the engine that has entered an epoch is equal to one that was made for that epoch.

No list of fields is kept. A field *depends on the epoch* if new clusters of the two sizes differ in it. After a change
from one size to the other, each such field must have the value that a restart gives it.
"""

from copy import deepcopy

import pytest

from epaxos.engine.cluster_clock import ClusterClock
from epaxos.protocols.interface import Now
from epaxos.testing.byhand import ByHand
from tests.support.epochs import SECOND_US, A, B, C, D, E, outcome

PLAIN = int, str, bytes, range, type(None)


def attributes(part):
    names = {
        *getattr(part, "__dict__", ()),
        *(name for kind in type(part).__mro__ for name in vars(kind).get("__slots__", ())),
    }
    return {name: getattr(part, name) for name in sorted(names) if hasattr(part, name) and not name.startswith("__")}


def is_of_engine(value):
    return type(value).__module__.startswith("epaxos.engine.") and not isinstance(value, tuple)


def is_plain(value):
    if isinstance(value, dict):
        return is_plain([*value.items()])
    return all(map(is_plain, value)) if isinstance(value, list | tuple | set) else isinstance(value, PLAIN)


def fields(site):
    """Return the plain fields of all parts that the engine reaches, under the names of their class and attribute."""
    found, seen, left = {}, set(), [site.engine]
    while left:
        if id(part := left.pop(0)) in seen:
            continue
        seen.add(id(part))
        for name, value in attributes(part).items():
            if is_of_engine(value):
                left.append(value)
            elif is_plain(value):
                found.setdefault(f"{type(part).__name__}.{name}", deepcopy(value))
    return found


@pytest.mark.parametrize(
    ("before", "after"),
    [([A, B, C], [A, B, C, D, E]), ([A, B, C, D, E], [B, C, E]), ([A, B, C], [C])],
    ids=["grows", "shrinks", "leaves-one"],
)
def test_parts_that_have_entered_an_epoch_equal_those_made_for_it(before, after):
    old, new = (fields(ByHand(len(voters)).sites[voters.index(C)]) for voters in (before, after))
    dependent = {name for name in old.keys() & new.keys() if old[name] != new[name]}
    assert {"ClusterClock._majority", "Schedule._n"} <= dependent
    cluster = ByHand(len(before), spare=5 - len(before))
    for learner in {*after} - {*before}:
        cluster.restart(learner)
    cluster.heal(2 * SECOND_US)
    assert outcome(cluster, cluster.change(C, after)) == b""
    cluster.heal(5 * SECOND_US)
    for site in after:
        entered = fields(cluster.sites[site])
        cluster.crash(site)
        cluster.restart(site)
        cluster.heal(5 * SECOND_US)
        made = fields(cluster.sites[site])
        assert {name: entered[name] for name in dependent} == {name: made[name] for name in dependent}


@pytest.mark.parametrize("before", range(1, 8))
@pytest.mark.parametrize("n", range(1, 8))
def test_a_clock_that_has_entered_an_epoch_tells_the_time_of_one_made_for_it(before, n):
    now = Now(0, 10**15)
    entered, made = ClusterClock(before), ClusterClock(n)
    entered.enter(n, range(1, n), votes=True)
    for peer in range(1, 8):
        assert entered.time_ms(now, 0) == made.time_ms(now, 0)
        assert entered.is_disputed(now, 0) == made.is_disputed(now, 0)
        for clock in (entered, made):
            clock.on_peer_clock(peer, 10**15 + peer * 10**8)
