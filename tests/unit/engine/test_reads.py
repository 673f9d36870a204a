"""Reads without the log, across epochs. The scenario files `a-read-…` have the other rules."""

from epaxos.protocols.epaxos.messages import PreAccept, ReadDeps, ReadDepsOK
from epaxos.testing.byhand import get, set_
from tests.support.epochs import SECOND_US, A, B, C, D, cluster_of, outcome


def test_a_read_that_is_blocked_by_an_epoch_change_is_retried_in_the_next_epoch() -> None:
    """A and D acknowledge a write in the new epoch, while B and C are still a majority of the old one."""
    cluster = cluster_of(spare=1)
    cluster.restart(D)
    cluster.heal(SECOND_US)
    cluster.change(A, [A, C, D])
    cluster.pass_on(PreAccept, target=B)

    def run_without_b_and_c() -> None:
        for _ in range(30):
            while flights := [each for each in cluster.flights if each.target in (A, D)]:
                cluster.deliver(flights[0])
            cluster.wait(20_000)

    run_without_b_and_c()
    write = cluster.submit(A, set_("k", "new"))
    run_without_b_and_c()
    assert write.replies and cluster.sites[B].engine.epoch == cluster.sites[C].engine.epoch == 0
    read = cluster.submit(C, get("k"))
    assert cluster.pass_on(ReadDeps, target=B) and cluster.pass_on(ReadDepsOK, target=C)
    assert outcome(cluster, read) == b"$3\r\nnew\r\n"
