"""What checkpoints and hot keys cost the commands on other keys, in virtual time."""

import json

import pytest
from click.testing import CliRunner

from epaxos import topology
from epaxos.bench.harness.conditions import LossyBench, links_of
from epaxos.bench.harness.virtual import SECOND_US, VirtualBench
from epaxos.engine.epochs.position import PACKED_CHECKPOINT
from epaxos.engine.submission import NO_CLIENT, Submit
from epaxos.protocols.epaxos.hot_keys.contention import Notice
from epaxos.topology import bounds
from tests.benchmarks.__main__ import bench as commands

MATRIX = topology.load("gryff5")
FIXED_US = 9 * SECOND_US
"""By then an idle cluster has its fixed quorum."""


def load(bench, seconds, hot_one_in=None):
    """Send 25 writes a second at each site, and run until all have replies."""
    until_us = bench.now_us + seconds * SECOND_US
    for site in range(bench.n):

        def key(number, site=site):
            return b"hot" if hot_one_in and number % hot_one_in == 0 else b"%d/%d" % (site, number)

        bench.open_loop(site, rate_per_s=25, from_us=bench.now_us, until_us=until_us, key=key)
    bench.run_until(until_us + 5 * SECOND_US)


def slowest_around_a_checkpoint_us(*, site=0, protocol="epaxos", links="clean", large_writes=0):
    bench = LossyBench(MATRIX, protocol=protocol, leader=None if protocol == "epaxos" else MATRIX.index("CA"))
    bench.run_until(FIXED_US)
    bench.change(links_of(MATRIX, links))
    bench.after(200_000, bench.nodes[site].put, Submit(NO_CLIENT, 0, PACKED_CHECKPOINT, 1, 1 << 50))
    for number in range(large_writes):
        bench.after(350_000 + 1_000 * number, bench.ask, 1 + number % 2, b"large/%d" % number, bytes(50_000))
    load(bench, 1)
    assert [node.engine.checkpoints.number for node in bench.nodes] == [1] * bench.n
    return max(each.took_us for each in bench.asked)


@pytest.mark.parametrize("site", [0, *(pytest.param(site, marks=pytest.mark.slow) for site in range(1, 5))])
def test_checkpoint_with_notice_keeps_slowest_write_below_rafts(site, monkeypatch):
    with_us, raft_us = (slowest_around_a_checkpoint_us(site=site, protocol=each) for each in ("epaxos", "raft"))
    monkeypatch.setattr(Notice, "give", lambda *_: False)
    assert with_us < raft_us < slowest_around_a_checkpoint_us(site=site)


@pytest.mark.slow
def test_notice_does_not_have_a_burst_sent_twice(monkeypatch):
    with_us = slowest_around_a_checkpoint_us(links="rate=10mbit", large_writes=100)
    monkeypatch.setattr(Notice, "give", lambda *_: False)
    assert with_us < 1.3 * slowest_around_a_checkpoint_us(links="rate=10mbit", large_writes=100)


def test_cold_writes_take_one_round_trip_alongside_hot_writes():
    """Only a cold command that shares a batch with a hot command may be slower."""
    bench = VirtualBench(MATRIX)
    bench.run_until(FIXED_US)
    load(bench, 3, hot_one_in=4)
    for site, name in enumerate(MATRIX.sites):
        bound_us = 1.02 * bounds.protocol_us("epaxos", MATRIX, name, None) + 10_000  # jitter, syncs and batching
        cold = [each.took_us <= bound_us for each in bench.asked if each.site == site and each.key != b"hot"]
        assert sum(cold) > 0.9 * len(cold), name


@pytest.mark.slow
def test_bench_checkpoint_gives_an_embedded_machine_its_checkpoints_under_both_protocols():
    words = ["checkpoint", "--embedded", "--sites", "CA,VA,IR", "--rate", "2", "--seconds", "12", "--json"]
    ours, raft = json.loads(CliRunner().invoke(commands, words).stdout)["protocols"].values()
    assert ours["checkpoints"] == raft["checkpoints"] == 1 and ours["commands"] == raft["commands"]
    assert ours["took_us"][0] < raft["took_us"][0]
