"""One link is silently cut, while a third site keeps writing the same key. Engines run by hand.

A write at one end of the link depends on a decision from the other end, and must fetch it from another peer. The third
site's decisions keep arriving meanwhile, and must not put that off.
"""

from itertools import permutations

import pytest

from epaxos.testing.byhand import ByHand, set_
from tests.support.pairs import Pairs

GIVE_UP_US = 2_000_000


def wait_us(voters: int, link: tuple[int, int], both_ways: bool, step_us: int, writers: list[int]) -> int:
    """Return the time that a write takes at the receiving end of the link. `writers` write its key at every step."""
    cluster = ByHand(voters)
    cluster.heal(300_000)
    cut = {link, link[::-1]} if both_ways else {link}

    def write(site: int, others: list[int]) -> int:
        began_us, waiter = cluster.now_us, cluster.submit(site, set_("hot", "v"))
        while not waiter.replies:
            assert cluster.now_us - began_us < GIVE_UP_US, f"the write at site {site} hangs"
            for other in others:
                cluster.submit(other, set_("hot", "v"))
            while cluster.flights:
                flight = cluster.flights.pop(0)
                if (flight.source, flight.target) not in cut:
                    cluster.deliver(flight, again=True)
            cluster.wait(step_us)
        return cluster.now_us - began_us

    write(link[0], [])
    return write(link[1], writers)


@pytest.mark.parametrize("voters", [3, 5])
def test_writes_of_a_third_site_do_not_delay_a_write_that_a_cut_link_holds_up(voters: int) -> None:
    pairs = Pairs(link=permutations((0, 1, voters - 1), 2), both_ways=(False, True), step_us=(5_000, 15_000))
    for case in pairs.cases(seed=voters):
        third = min(set(range(voters)) - set(case["link"]))
        quiet_us, busy_us = (wait_us(voters, **case, writers=writers) for writers in ([], [third]))
        assert busy_us <= quiet_us + case["step_us"], case
        pairs.count(**case)
    pairs.check()
