"""The waits of a plain log for the peer with the longest history."""

from epaxos.engine.snapshot.fetch import POLL_US
from epaxos.engine.snapshot.history_offer import PATIENCE_US, PeerHistories


def test_patience_lasts_while_a_peer_prepares_its_offer_and_ends_afterwards():
    histories = PeerHistories()
    histories.begin(progress_us := 0)
    for now_us in range(POLL_US, 3 * PATIENCE_US, POLL_US):
        histories.on_answer(now_us, progress_us)
        progress_us = now_us  # `Preparing` arrives in the same turn as `Retains`
        assert not histories.is_in_vain
    for now_us in range(3 * PATIENCE_US, 4 * PATIENCE_US + POLL_US, POLL_US):
        histories.on_answer(now_us, progress_us)
    assert histories.is_in_vain
