"""How long clients wait for a change of voters or protocol, in virtual time on the links of five regions."""

from itertools import count

import pytest

from epaxos.bench.harness.virtual import SECOND_US, VirtualBench
from epaxos.engine.submission import Change
from epaxos.testing.byhand import FOREVER_US, Waiter, voters_of
from epaxos.topology import load

pytestmark = pytest.mark.slow


def longest_wait(before: str, after: str, voters: list[int]) -> tuple[int, int]:
    """Shrink to three voters, then change under load. Return the longest wait and the longest round trip."""
    lab = VirtualBench(load("gryff5"), protocol=before)
    proposer, change = lab.nodes[0], Waiter()
    keys = (b"%d" % number for number in count())
    for site in (0, 1):
        lab.open_loop(site, rate_per_s=20, from_us=7 * SECOND_US, until_us=10 * SECOND_US, key=lambda _: next(keys))
    for at_s, protocol, sites in ((4, before, [0, 1, 2]), (8, after, voters)):
        lab.run_until(at_s * SECOND_US)
        following = lab.latest.successor(voters=voters_of(lab.latest, sites), protocol=protocol)
        proposer.put(Change(change, following, FOREVER_US, is_forced=True))
    lab.run_until(12 * SECOND_US)
    assert change.replies == [b"", b""]
    return max(each.took_us or FOREVER_US for each in lab.asked), 2 * max(map(max, lab.swarm.delay_us))


@pytest.mark.parametrize("voters", [[0, 1, 2], [0, 1, 4], [0, 1, 2, 3, 4]], ids=["same", "replace", "grow"])
@pytest.mark.parametrize(("before", "after"), [("epaxos", "epaxos"), ("epaxos", "raft"), ("raft", "epaxos")])
def test_a_configuration_change_delays_no_client_by_three_round_trips(
    before: str, after: str, voters: list[int]
) -> None:
    wait_us, round_trip_us = longest_wait(before, after, voters)
    assert wait_us < 3 * round_trip_us
