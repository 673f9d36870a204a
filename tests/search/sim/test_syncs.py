"""The number of syncs that a lone write waits for, counted in virtual time."""

from statistics import median

import pytest

from epaxos.bench.harness.virtual import VirtualBench
from epaxos.testing.byhand import ByHand, set_
from epaxos.topology import Matrix

SYNC_US = 2_000


@pytest.mark.parametrize(("n", "rtt_us", "syncs"), [(3, 1_000, 1), (5, 1_000, 2), (3, 20_000, 1)])
def test_a_lone_write_waits_for_one_round_trip_and_few_syncs(n: int, rtt_us: int, syncs: int) -> None:
    rtts_us = tuple(tuple(rtt_us * (a != b) for b in range(n)) for a in range(n))
    bench = VirtualBench(Matrix(name="even", sites=tuple("ABCDE"[:n]), rtt_us=rtts_us))
    bench.send_clocks()
    bench.sync_us = 20
    for node in bench.nodes:
        node.lag_us = SYNC_US - bench.sync_us
    bench.run_until(5_000_000)
    for site in range(n):
        for number in range(12):  # more than one limit covers
            bench.ask(site, b"%d/%d" % (site, number), b"v")
            bench.run_until(bench.now_us + 100_000)
        took_us = median(one.took_us or 0 for one in bench.asked if one.site == site)
        assert round((took_us - rtt_us) / SYNC_US) == syncs


def test_a_sole_replica_starts_with_every_write_that_it_has_acknowledged() -> None:
    cluster = ByHand(1)
    assert cluster.submit(0, set_("k", "v")).replies == [b"+OK\r\n"]
    cluster.crash(0)
    cluster.hold_disk.add(0)
    assert cluster.restart(0).engine.applier.commands == 1
