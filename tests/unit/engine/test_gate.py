"""The durability gate: nothing leaves before what it reveals is durable, and lazy records still get written."""

from epaxos.engine.gate import Gate, Timers
from epaxos.ids import InstanceId
from epaxos.protocols.interface import NEVER, NOTHING, Save, Send
from epaxos.protocols.leader.messages import TimeoutNow


def save(write_seq: int, *, key: bytes = b"k", urgent: bool = True) -> Save:
    return Save(puts=((key, b"%d" % write_seq),), write_seq=write_seq, urgent=urgent)


def send(**after: int) -> Send:
    return Send(peers=(1,), message=TimeoutNow(term=1), **after)


def test_the_durability_gate_holds_a_message_until_the_earlier_disk_write_is_durable() -> None:
    gate = Gate(lazy_us=5_000)
    gate.save(save(1))
    assert not gate.passes(send())
    scc = gate.flush(0, cursor=0)
    assert scc is not None and scc.puts == ((b"k", b"1"),)
    assert list(gate.release()) == []
    assert gate.durable(scc.write_seq) == 1
    assert list(gate.release()) == [send()]


def test_the_durability_gate_passes_a_message_that_is_marked_as_needing_no_sync() -> None:
    gate = Gate(lazy_us=5_000)
    gate.save(save(1))
    assert gate.passes(send(after=NOTHING))
    assert list(gate.release()) == []


def test_the_durability_gate_releases_held_messages_in_order_as_their_disk_writes_become_durable() -> None:
    gate = Gate(lazy_us=5_000)
    gate.save(save(1))
    assert not gate.passes(send())
    first = gate.flush(0, cursor=0)
    gate.save(save(2))
    assert not gate.passes(send())
    second = gate.flush(0, cursor=0)
    assert first is not None and second is not None
    assert gate.durable(first.write_seq) == 1
    assert len(list(gate.release())) == 1
    assert gate.durable(second.write_seq) == 2
    assert len(list(gate.release())) == 1


def test_records_that_need_no_immediate_sync_are_written_with_the_next_urgent_write_or_after_a_delay() -> None:
    gate = Gate(lazy_us=5_000)
    gate.save(save(1, key=b"lazy", urgent=False))
    assert gate.passes(send()), "nothing waits for a lazy record"
    assert gate.flush(100, cursor=0) is None
    assert gate.wake_us == 5_100
    assert gate.flush(5_099, cursor=0) is None
    scc = gate.flush(5_100, cursor=0)
    assert scc is not None and gate.wake_us == NEVER
    gate.save(save(2, key=b"lazy", urgent=False))
    gate.save(save(3, key=b"urgent"))
    scc = gate.flush(5_200, cursor=0)
    assert scc is not None and {key for key, _ in scc.puts} == {b"lazy", b"urgent"}


def test_a_message_that_waits_for_a_deferred_record_forces_that_record_to_be_written() -> None:
    gate = Gate(lazy_us=5_000)
    gate.save(save(1, urgent=False))
    assert not gate.passes(send(after=1))
    scc = gate.flush(0, cursor=0)
    assert scc is not None
    assert gate.durable(scc.write_seq) == 1
    assert list(gate.release()) == [send(after=1)]


def test_the_durability_gate_writes_only_the_last_put_or_delete_of_each_key() -> None:
    gate = Gate(lazy_us=5_000)
    gate.save(Save(puts=((b"a", b"1"), (b"b", b"1")), write_seq=1))
    gate.save(Save(puts=(), drops=(b"a", b"c"), write_seq=2))
    gate.save(Save(puts=((b"c", b"3"),), write_seq=3))
    scc = gate.flush(0, cursor=0)
    assert scc is not None
    assert dict(scc.puts) == {b"b": b"1", b"c": b"3"} and scc.drops == (b"a",)


def test_executed_entries_become_readable_in_the_log_only_once_their_records_are_durable() -> None:
    gate = Gate(lazy_us=5_000)
    gate.records[b"a1"] = b"x"
    assert gate.flush(0, cursor=7) is None
    scc = gate.flush(5_000, cursor=7)
    assert scc is not None and scc.puts == ((b"a1", b"x"),)
    assert gate.delivered == 0
    assert gate.durable(scc.write_seq) is None, "the protocol saved nothing"
    assert gate.delivered == 7


def test_timers_fire_in_order_once_and_can_be_moved_and_cleared() -> None:
    timers = Timers()
    timers.set("late", 30)
    timers.set(("fast", InstanceId(0, 1, 0)), 10)
    timers.set("moved", 5)
    timers.set("moved", 20)
    timers.set("cleared", 1)
    timers.clear("cleared")
    timers.clear("never set")
    assert timers.waiting() == [(10, ("fast", InstanceId(0, 1, 0))), (20, "moved"), (30, "late")]
    for at_us, timer in timers.waiting():
        assert timers.next_us == at_us
        assert timers.take() == timer
    assert timers.next_us == NEVER and timers.waiting() == []


def test_messages_held_for_piggybacking_leave_together_in_order_once_the_oldest_has_waited_long_enough() -> None:
    gate = Gate(lazy_us=5_000, linger_us=1_000)
    assert gate.leave_us == NEVER
    first, second = Send(peers=(1,), message=TimeoutNow(term=1)), Send(peers=(2,), message=TimeoutNow(term=2))
    gate.wait(first, 10)
    gate.wait(second, 500)
    assert gate.leave_us == 1_010
    assert gate.leave() == [first, second]
    assert gate.leave() == [] and gate.leave_us == NEVER
