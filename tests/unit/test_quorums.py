"""The rule for copies of a snapshot, by brute force. `tests/proof/sizes.py` checks the sizes of the quorums."""

from itertools import combinations

import pytest

from epaxos.node.deploys.facts import are_enough
from epaxos.quorums import MAX_REPLICAS, meet_every_quorum, quorums


@pytest.mark.parametrize("n", range(1, MAX_REPLICAS + 1))
def test_voters_meet_every_quorum_unless_one_can_do_without_them(n):
    for size in quorums(n).slow, quorums(n).majority:
        for voters in range(n + 1):
            assert meet_every_quorum(voters, n) == all(min(each) < voters for each in combinations(range(n), size))


def test_deploy_needs_one_holder_fewer_than_half_of_the_voters_and_at_least_one():
    least = {n: min(holders for holders in range(n) if are_enough(holders, n)) for n in (2, 3, 4, 5, 6, 14)}
    assert least == {2: 1, 3: 1, 4: 1, 5: 2, 6: 2, 14: 6}
