"""Both sides of the bounds of single parts of the engine and of EPaxos."""

from types import SimpleNamespace

from epaxos.engine.snapshot import repair, rivals
from epaxos.engine.snapshot.snapshots import part_key
from epaxos.ids import InstanceId
from epaxos.messages import MAX_RANGES, SlotRange
from epaxos.protocols.epaxos.recovery.retransmission import BACK_OFF_MAX
from tests.support import fetching


def test_the_pause_between_recoveries_stops_doubling():
    protocol = fetching.begun().sites[0].engine.protocol
    pauses_us = []
    for attempts in BACK_OFF_MAX - 1, BACK_OFF_MAX, BACK_OFF_MAX + 5:
        protocol.recovery.attempts[id_ := InstanceId(0, 99, 1)] = attempts
        pauses_us.append(protocol.retransmission.back_off_us(id_))
    assert 2 * pauses_us[0] == pauses_us[1] == pauses_us[2] > 0


def test_a_query_names_no_more_ranges_than_a_peer_accepts(monkeypatch):
    query, sent = fetching.begun().sites[0].engine.protocol.query, []
    monkeypatch.setattr(type(query.state), "send", lambda self, peers, message, after: sent.append(message))
    for count in 1, MAX_RANGES + 1:
        query._ask(1, [SlotRange(1, slot, slot) for slot in range(1, count + 1)])
    assert [len(each.ranges) for each in sent] == [1, MAX_RANGES]


def test_damage_beyond_what_a_repair_can_hold_counts_as_incurable(monkeypatch):
    monkeypatch.setattr(repair, "KEYS_MAX", 2)
    repairing = fetching.begun().sites[0].engine.repair
    for part in range(5):
        repairing.on_damaged(repair.Damaged(part_key(9, part)))
    assert (len(repairing.pending), len(repairing.incurable)) == (2, 2)


def test_the_trial_of_another_source_ends_at_a_size():
    def requests(size_bytes):
        transfer = SimpleNamespace(size_bytes=size_bytes, requests=lambda now_us: ["next part"])
        return rivals.Rival(1, transfer, []).requests(0)

    assert requests(rivals.TRIAL_BYTES_MAX - 1) == [(1, "next part")]
    assert not requests(rivals.TRIAL_BYTES_MAX)
