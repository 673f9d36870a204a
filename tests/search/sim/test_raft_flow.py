"""Raft's flow control in virtual time: long links are filled, and slow ones are not flooded."""

import pytest

from epaxos.bench.harness.virtual import SECOND_US, VirtualBench
from epaxos.engine.submission import Limits
from epaxos.topology import Matrix

pytestmark = pytest.mark.slow

MATRIX = Matrix(
    name="far", sites=("A", "B", "C"), rtt_us=((0, 2_000, 220_000), (2_000, 0, 220_000), (220_000, 220_000, 0))
)
LED_US = 8 * SECOND_US
"""By then A leads."""


def lag(lab: VirtualBench) -> int:
    """Return the number of entries that A has executed and C has not."""
    return len(lab.ran[0]) - len(lab.ran[2])


def test_a_far_follower_keeps_up_with_thousands_of_small_entries_a_second() -> None:
    lab = VirtualBench(MATRIX, protocol="raft", leader=0, limits=Limits(batch_commands=1, batch_inflight=64))
    lab.open_loop(0, rate_per_s=3_000, from_us=LED_US, until_us=LED_US + SECOND_US, key=lambda number: b"%d" % number)
    lab.run_until(LED_US + SECOND_US + 150_000)
    assert len(lab.ran[0]) > 2_500 and lag(lab) == 0


@pytest.mark.parametrize(("bytes_per_s", "queue_bytes"), [(500_000, 0), (500_000, 1 << 20), (5_000_000, 0)])
def test_a_follower_on_a_slow_link_is_sent_the_log_once(bytes_per_s: int, queue_bytes: int) -> None:
    limits = Limits(checkpoint_bytes=1 << 30)
    lab = VirtualBench(
        MATRIX, protocol="raft", leader=0, limits=limits, bytes_per_s=bytes_per_s, queue_bytes=queue_bytes
    )
    lab.run_until(LED_US)
    lab.cut_power(2)
    entries, size = 200, 50_000
    link_us = entries * size * SECOND_US // bytes_per_s
    for number in range(entries):
        lab.after(number * 2 * link_us // entries, lab.ask, 0, b"k", bytes(size))
    lab.run_until(LED_US + 2 * link_us + SECOND_US)
    assert lag(lab) == entries
    term = lab.nodes[0].engine.protocol.status()["term"]
    lab.restart(lab.nodes[2])
    lab.run_until(lab.now_us + link_us + 3 * SECOND_US)
    sent = lab.bytes_to[2] / (entries * size)
    assert (lag(lab), round(sent, 1), lab.nodes[0].engine.protocol.status()["term"]) == (0, 1.0, term)


def test_batches_that_queue_on_a_slow_link_are_forwarded_once() -> None:
    limits = Limits(batch_commands=1, batch_inflight=64)
    lab = VirtualBench(MATRIX, protocol="raft", leader=0, limits=limits, bytes_per_s=500_000)
    lab.run_until(LED_US)
    for number in range(40):
        lab.after(number * 2_000, lab.ask, 2, b"%d" % number, bytes(50_000))
    lab.run_until(LED_US + 6 * SECOND_US)
    status = lab.nodes[2].engine.protocol.status()
    assert status["forwarded"] == status["commits"] == 40
