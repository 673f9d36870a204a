"""Read leases in virtual time: which reads are local, what writes pay, and how holders are revoked and return.

`test_lease_safety.py` has the scenarios of the safety rules.
"""

from collections.abc import Callable
from statistics import median
from unittest.mock import Mock

import pytest

from epaxos.bench.harness.virtual import SECRET
from epaxos.command import READ, WHOLE, Entry
from epaxos.engine.epochs.lease_table import LeasedPrefix
from epaxos.engine.leases import leased_reads
from epaxos.engine.sessions.stamps import Stamp, pack_open, stamped
from epaxos.engine.submission import DEFAULT_LIMITS, GiveUpLeases, Limits, SubmitCoalesced
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.commands.transactions import WATCHER_BYTES, exec_command
from epaxos.kv.keyspace.codes import Op
from epaxos.packing import pack_commands
from epaxos.protocols.registry import PROTOCOLS
from epaxos.testing.byhand import FOREVER_US, Waiter, get, set_
from epaxos.testing.sim.loads.registry import LOADS
from epaxos.testing.sim.seeds import run_seed
from epaxos.topology import load
from tests.search.sim.leases import CONNECTION, A, B, C, Leased, table
from tests.support.cases import slow_except

BOTH = pytest.mark.parametrize("protocol", ["epaxos", "raft"])
PEXPIRE, PTTL = 0x61, 0x66


def soon(**internal: int) -> Limits:
    """Return limits under which a holder returns after two seconds, in an epoch of any age."""
    values = {"return_leases": 2, "return_epoch_us": 0} | internal
    return DEFAULT_LIMITS._replace(internal=DEFAULT_LIMITS.internal._replace(**values))


def states(s: Leased) -> list[str]:
    return [s.status(site)["state"] for site in range(s.n)]


# -- which reads are local


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_every_leaseholder_reads_locally_a_value_written_at_any_replica(protocol: str) -> None:
    s = Leased(protocol)
    s.done(s.set(B, b"k2", b"new"))
    s.wait(30)
    for site in (A, B, C):
        read = s.done(s.get(site, b"k", b"k2"))
        assert (read.took_ms, read.data) == (0, b"*2\r\n$3\r\nold\r\n$3\r\nnew\r\n")
        assert not s.is_local(site, b"x") and not s.is_local(site, b"k", b"x")
    assert s.status(C) == {
        "lease_ms": 1_000,
        "prefixes": [{"prefix": "k", "holders": ["A", "B", "C"], "all_voters": True}],
        "revoked": {},
        "state": "leased",
        "obstacle": "",
        "waiting_writes": 0,
        "dirty_keys": 0,
        "held_reads": 1,
        "local_reads": 1,
    }


def test_a_key_is_leased_to_the_holders_of_all_its_prefixes_and_its_writes_wait_for_no_other_replica() -> None:
    s = Leased(leases=table(1_000, LeasedPrefix(b"k", ("A",)), LeasedPrefix(b"kb", ("B",))))
    local = [[s.is_local(site, key) for site in (A, B, C)] for key in (b"k", b"kb")]
    assert local == [[True, False, False], [True, True, False]]
    assert states(s) == ["leased", "leased", "not_holder"]
    s.nodes[C].pause(1 << 62)
    assert s.done(s.set(A, b"kb")).took_ms < 100


def test_a_lease_reminder_about_another_prefix_does_not_stop_local_reads() -> None:
    s = Leased(leases=table(1_000, LeasedPrefix(b"k", ("B",)), LeasedPrefix(b"c", ("C",))))
    s.deafen()
    s.set(A, b"c")
    s.until(lambda: "UnseenOK" in s.sent)
    assert s.is_local(B)


def test_a_lease_on_the_empty_prefix_covers_whole_state_reads_but_not_disk_probes() -> None:
    s = Leased(leases=table(1_000, LeasedPrefix(b"")))
    whole = (Entry(Op.GET, READ | WHOLE, b"", b""),)
    heartbeat = 2 * (Entry(Op.SUBSCRIBE, READ, b"channel", pack_args([b"token"])),)
    took_ms = [s.done(s.other(C, each)).took_ms for each in (whole, (Entry(Op.EXISTS, READ, b"", b""),), heartbeat)]
    assert took_ms[0] == 0 and min(took_ms[1:]) > 10
    s.set(A, b"x")
    s.until(lambda: s.status(C)["dirty_keys"])
    assert s.done(s.other(C, whole)).took_ms > 0


def test_a_read_only_transaction_on_leased_keys_is_served_locally() -> None:
    s = Leased()
    read = s.done(s.other(C, exec_command(Op.EXEC, Op.WATCH, bytes(WATCHER_BYTES), (), [get("k"), get("k2")])))
    assert (read.took_ms, read.data) == (0, b"*2\r\n$3\r\nold\r\n$-1\r\n")


def test_coalesced_callers_wait_only_for_the_leased_keys_that_they_use() -> None:
    s, waiter = Leased(), Waiter()
    packed = pack_commands(SECRET, [get("x"), set_("k2", "new"), get("k2"), get("k")])
    s.nodes[C].put(SubmitCoalesced(waiter, CONNECTION, packed, 4, FOREVER_US))
    s.wait(1)
    assert waiter.replies == [b"$3\r\nold\r\n"]
    s.wait(300)
    assert b"$3\r\nnew\r\n" in waiter.replies


def test_a_leased_read_of_a_key_being_written_needs_no_quorum_once_the_write_has_executed() -> None:
    s = Leased()
    s.drops = lambda source, peer, kind: kind == "ReadDepsOK"
    s.set(A, value=b"new")
    s.until(lambda: s.status(C)["dirty_keys"])
    s.get(C, b"x")
    assert b"new" in s.done(s.get(C)).data
    assert s.calls[-1].took_ms < 50 and (s.status(C)["held_reads"], s.status(C)["local_reads"]) == (1, 0)


def test_leased_reads_queued_after_a_key_being_written_complete_in_order_without_a_quorum() -> None:
    s = Leased()
    s.drops = lambda source, peer, kind: kind == "ReadDepsOK"
    s.set(A, value=b"new")
    s.until(lambda: s.status(C)["dirty_keys"])
    calls = [s.get(C, key, connection_id=CONNECTION) for key in (b"k", b"k2", b"k3")]
    s.wait(50)
    returned = [call.returned or 0 for call in calls]
    assert b"new" in calls[0].data and returned == sorted(returned)


def test_one_engine_turn_answers_a_bounded_number_of_queued_leased_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    s, retry, answered = Leased(), leased_reads.LeasedReads.retry, []
    s.drops = lambda source, peer, kind: kind == "ReadDepsOK"
    s.set(A)
    s.until(lambda: s.status(C)["dirty_keys"])
    calls = [s.get(C, connection_id=CONNECTION) for _ in range(5 * leased_reads.RETRY_ROUNDS_MAX)]

    def counted(self: leased_reads.LeasedReads) -> None:
        before = len(self._out.turn.executions)
        retry(self)
        answered.append(len(self._out.turn.executions) - before)

    monkeypatch.setattr(leased_reads.LeasedReads, "retry", counted)
    s.wait(50)
    assert max(answered) == leased_reads.RETRY_ROUNDS_MAX and sum(answered) == len(calls)


@pytest.mark.parametrize("connection_id", [lambda: CONNECTION, lambda: 0], ids=["one connection", "one each"])
def test_waiting_leased_reads_are_not_rescanned_in_every_turn(
    connection_id: Callable[[], int], monkeypatch: pytest.MonkeyPatch
) -> None:
    s = Leased()
    s.set(A)
    s.until(lambda: s.status(C)["dirty_keys"])
    s.deafen()
    monkeypatch.setattr(leased_reads, "keyed_entries", walks := Mock(wraps=leased_reads.keyed_entries))
    for _ in range(50):
        s.get(C, connection_id=connection_id())
        s.wait(2)
    assert 50 <= walks.call_count <= 3 * 50


def test_a_leaseholder_forgets_reads_that_a_quorum_has_answered() -> None:
    s = Leased()
    s.deafen("ReadDepsOK")
    s.until(lambda: s.status(C)["state"] == "expired")
    for _ in range(20):
        s.done(s.get(C))
    leases = s.nodes[C].engine.local_reads.current
    assert leases is not None and len(leases.reads._asking) <= 3


def test_a_leased_key_that_has_expired_is_removed_by_a_write_before_a_read_sees_it_gone() -> None:
    s = Leased()
    s.send_clocks()
    s.done(s.other(A, (Entry(PEXPIRE, 0, b"k", pack_args([b"300"])),)))
    s.wait(50)
    assert s.is_local(C)
    s.nodes[A].pause(s.now_us + 400_000)  # it would remove the key
    s.wait(300)
    read = s.done(s.get(C))
    assert read.took_ms > 0 and b"old" not in read.data


def test_a_ttl_is_not_read_locally_while_the_cluster_time_is_unknown() -> None:
    s = Leased()
    s.send_clocks()
    s.done(s.other(A, (Entry(PEXPIRE, 0, b"k", pack_args([b"20000"])),)))
    s.wait(5_200)
    ttl = (Entry(PTTL, READ, b"k", pack_args([])),)
    assert s.done(s.other(C, ttl)).took_ms == 0
    s.nodes[C].jump(-86_400_000_000)
    assert int(s.done(s.other(C, ttl)).data[1:]) < 15_000


def test_an_unused_lease_sends_no_messages_and_is_renewed_by_the_next_read() -> None:
    s = Leased(leases=table(100))
    s.wait(7_000)
    s.sent.clear()
    s.wait(1_000)
    assert states(s) == 3 * ["idle"] and "HighestSlots" not in s.sent
    assert not s.is_local(C)
    s.wait(30)
    assert s.is_local(C)


def test_a_leaseholder_without_a_state_sends_no_lease_probes() -> None:
    s = Leased(leases=table(1_000, LeasedPrefix(b"k", ("C",))))
    s.kill(s.nodes[C], 100_000)
    s.wait(200)
    s.nodes[C].engine.checkpoints.has_state = False
    s.sent.clear()
    s.wait(1_000)
    assert "HighestSlots" not in s.sent


def test_a_hung_disk_at_one_replica_does_not_end_the_leases_of_others() -> None:
    s = Leased()
    s.nodes[A].hang_disk(True)
    s.set(A, b"x")
    s.wait(3_000)
    assert s.is_local(B) and s.is_local(C)


@BOTH
def test_without_a_lease_table_no_lease_messages_are_sent(protocol: str) -> None:
    s = Leased(protocol)
    s.change(None)
    s.wait(1_000)
    s.sent.clear()
    s.done(s.set(A))
    assert not s.is_local(C)
    s.wait(1_000)
    assert s.nodes[C].engine.local_reads.status() is None
    assert not {"Seen", "Unseen"} & set(s.sent)


# -- what writes pay


def test_unleased_writes_share_no_batch_with_a_write_that_waits_for_a_leaseholder() -> None:
    s = Leased()
    s.deafen()
    others, leased = [], []
    for _ in range(5):  # the later writes of both keys are contended
        leased.append(s.set(A))
        others.append(s.set(A, b"x"))
        s.wait(5)
    assert max(s.done(each).took_ms for each in others) < 200
    assert min(s.done(each).took_ms for each in leased) > 700


@BOTH
@pytest.mark.parametrize("keys", ["kx", "xk"])
def test_a_pipeline_of_leased_and_other_writes_takes_one_batch(protocol: str, keys: str) -> None:
    s, waiter = Leased(protocol), Waiter()
    s.put(C, pack_commands(SECRET, [set_(key, "new") for key in keys]), waiter, count=2)
    s.wait(100)
    assert waiter.replies == [2 * b"+OK\r\n"]


@pytest.mark.parametrize(("connection_id", "round_trips"), [(CONNECTION, 2), (0, 1)], ids=["one", "separate"])
def test_leased_writes_wait_for_at_most_one_earlier_batch_of_their_connection(
    connection_id: int, round_trips: int
) -> None:
    s, calls = Leased(), []
    for number in range(12):
        calls.append(s.set(A, b"k%d" % number, connection_id=connection_id))
        s.wait(5)
    assert max(s.done(each).took_ms for each in calls) < round_trips * 20 + 10


def test_a_pipeline_that_writes_and_reads_a_leased_key_takes_one_batch() -> None:
    s, waiter = Leased(), Waiter()
    s.put(C, pack_commands(SECRET, 5 * [set_("k", "new"), get("k")]), waiter, count=10)
    s.wait(60)
    assert b"".join(waiter.replies) == 5 * b"+OK\r\n$3\r\nnew\r\n"


@BOTH
def test_a_connection_that_alternates_between_writes_and_reads_of_a_leased_key_keeps_up(protocol: str) -> None:
    s, calls = Leased(protocol), []
    for _ in range(30):  # each command is a submission of its own, as from callers that share the connection
        calls += s.set(C, connection_id=CONNECTION), s.get(C, connection_id=CONNECTION)
        s.wait(5)
    assert max(s.done(each).took_ms for each in calls) < 200
    assert [each.data.split()[-1] for each in calls[1::2]] == [each.form.command[0].payload for each in calls[::2]]


@BOTH
def test_a_fifo_session_that_alternates_between_leased_and_other_keys_keeps_up(protocol: str) -> None:
    s, waiter = Leased(protocol), Waiter()
    session = s.nodes[C].engine.new_session()
    s.put(C, pack_open(SECRET, session, fifo=True))
    s.wait(200)
    writes = [stamped(set_("kx"[at % 2], "new"), Stamp(session, at, 0, fifo=True)) for at in range(1, 41)]
    s.put(C, pack_commands(SECRET, writes), waiter, count=40)
    s.wait(200)
    assert waiter.replies == 40 * [b"+OK\r\n"]


@BOTH
def test_a_dead_leaseholder_delays_writes_by_at_most_one_lease_and_is_revoked(protocol: str) -> None:
    s = Leased(protocol)
    s.cut_power(C)
    writes = []
    for number in range(30):
        writes.append(s.set(number % 2, b"k%d" % number))
        s.wait(100)
    took_ms = [s.done(each).took_ms for each in writes]
    assert 1_000 < max(took_ms) < 1_100 and max(took_ms[20:]) < 100
    assert s.status(A)["revoked"] == s.status(B)["revoked"] == {"C": "silent"}
    assert s.is_local(A) and s.is_local(B)


def test_a_disconnected_leaseholder_is_revoked_before_any_write_waits() -> None:
    s = Leased()
    s.cut_power(C)
    s.wait(6_000)
    assert s.status(A)["revoked"] == {"C": "unlinked"}
    assert s.done(s.set(A)).took_ms < 100


def test_a_restarted_voter_learns_of_lease_revocations_from_its_peers() -> None:
    s = Leased(leases=table(1_000, LeasedPrefix(b"k", ("A", "C"))), matrix=load("gryff5"))
    s.cut_power(C)
    s.wait(6_000)
    s.kill(s.nodes[B], 100_000)
    s.wait(1_000)
    assert s.status(B)["revoked"] == {}
    assert s.done(s.set(B)).took_ms < 800
    assert s.status(B)["revoked"] == {"C": "unlinked"}


@BOTH
def test_no_write_waits_for_a_leaseholder_that_shut_down_cleanly(protocol: str) -> None:
    s, waiter = Leased(protocol), Waiter()
    s.nodes[C].put(GiveUpLeases(waiter, FOREVER_US))
    assert not s.is_local(C)
    s.until(lambda: waiter.replies)
    s.wait(20)
    s.cut_power(C)
    assert s.done(s.set(A)).took_ms < 100
    assert s.status(A)["revoked"] == {"C": "shutdown"}


def test_a_replica_that_shuts_down_holds_no_lease_in_a_later_epoch() -> None:
    s, waiter = Leased(leases=None), Waiter()
    s.nodes[C].put(GiveUpLeases(waiter, FOREVER_US))
    s.change(table())
    s.wait(1_000)
    assert waiter.replies and states(s) == ["leased", "leased", "shutdown"]


def test_a_voter_that_is_cut_off_revokes_no_leases_of_others() -> None:
    s = Leased()
    s.set(A)
    s.until(lambda: s.status(C)["dirty_keys"])
    s.drops = lambda source, peer, kind: C in (source, peer) and kind in ("Seen", "UnseenOK") and peer == C
    s.until(lambda: s.status(C)["waiting_writes"])
    s.deafen()
    s.wait(1_500)
    s.heal()
    s.wait(2_000)
    assert not s.events("lease_revoked")


def test_a_link_reset_during_a_write_revokes_no_lease() -> None:
    s = Leased()
    write = s.set(A)
    s.wait(5)
    s.flap(s.nodes[A], s.nodes[C], 0)
    s.wait(4_000)
    assert write.took_ms < 500 and not s.events("lease_revoked")


# -- returns


@BOTH
def test_a_restarted_leaseholder_regains_its_lease_with_one_epoch_change_and_the_leader_stays(protocol: str) -> None:
    s = Leased(protocol, limits=soon(), has_preferred=False)
    leader = s.nodes[A].engine.protocol.status().get("leader")
    site = B if leader == C else C
    s.kill(s.nodes[site], 100_000)
    s.wait(1_500)
    assert s.status(site)["state"] == "restarted" and not s.is_local(site)
    s.wait(5_000)
    assert s.is_local(site) and s.latest.epoch == s.first_epoch + 1 and s.latest.is_automatic
    assert s.nodes[A].engine.protocol.status().get("leader") == leader


def test_a_revoked_leaseholder_does_not_regain_its_lease_while_the_epoch_is_young() -> None:
    s = Leased(leases=table(200), limits=soon(return_epoch_us=8_000_000))
    s.wait(3_000)
    s.kill(s.nodes[C], 100_000)
    s.wait(2_500)
    assert s.latest.epoch == s.first_epoch
    s.wait(1_500)  # the peers tell C that the epoch began before its restart
    assert s.latest.epoch == s.first_epoch + 1


def test_a_frozen_leaseholder_reads_no_stale_value_and_regains_its_lease() -> None:
    s = Leased(limits=soon())
    s.nodes[C].pause(s.now_us + 3_000_000)
    s.done(s.set(A))
    s.done(s.get(C))
    assert s.status(C)["state"] == "revoked"
    s.wait(4_000)
    assert s.is_local(C) and s.status(A)["revoked"] == {} and s.is_linearizable()


@BOTH
def test_leaseholders_at_the_ends_of_a_broken_link_regain_their_leases_only_after_it_heals(protocol: str) -> None:
    s = Leased(protocol, limits=soon())
    s.part(B, C)
    s.wait(15_000)
    assert s.latest.epoch == s.first_epoch and s.status(A)["revoked"]
    assert any(f"links to and from {name}," in s.status(site)["obstacle"] for site, name in ((B, "C"), (C, "B")))
    assert max(s.done(s.set(site)).took_ms for site in (A, B, C)) < 100
    s.join(B, C)
    s.wait(5_000)
    assert s.latest.epoch == s.first_epoch + 1 and states(s) == 3 * ["leased"]


def test_status_explains_why_a_leaseholder_cannot_renew_its_lease() -> None:
    s = Leased()
    s.deafen()
    s.wait(1_500)
    assert (s.status(C)["state"], s.status(C)["obstacle"]) == ("expired", "")
    s.wait(2_000)
    assert s.status(C)["obstacle"].startswith("no renewal has succeeded")
    s.heal()
    s.wait(600)
    assert (s.status(C)["state"], s.status(C)["obstacle"]) == ("leased", "")


def test_an_epoch_change_keeps_a_dead_leaseholder_revoked() -> None:
    s = Leased()
    s.cut_power(C)
    s.done(s.set(A))
    s.wait(900)
    s.change(table())
    s.until(lambda: s.nodes[A].engine.epoch > s.first_epoch)
    assert s.status(A)["revoked"] == {"C": "silent"}


def test_a_lease_table_change_does_not_delay_the_return_of_a_revoked_leaseholder() -> None:
    s = Leased(limits=soon(return_epoch_us=60_000_000))
    s.nodes[C].pause(s.now_us + 3_000_000)
    s.done(s.set(A))
    s.wait(3_000)
    s.change(table(900))
    s.until(lambda: s.nodes[C].engine.epoch > s.first_epoch)
    assert s.status(C)["state"] == "revoked"
    s.wait(4_000)
    assert s.is_local(C) and s.latest.epoch == s.first_epoch + 2


def test_a_leaseholder_gives_up_its_lease_when_a_new_leader_drops_a_write_that_it_has_seen() -> None:
    s = Leased("raft", limits=soon())
    s.drops = lambda source, peer, kind: source == A and peer == B
    for site in (A, C):
        s.nodes[site].hang_disk(True)
    for _ in range(4):
        s.set(A)
        s.wait(5)
    s.wait(30)
    s.drops = lambda source, peer, kind: C in (source, peer)
    s.kill(s.nodes[A], 1_000, forgets=True)
    s.wait(1_500)
    s.nodes[C].hang_disk(False)
    s.heal()
    s.until(lambda: s.status(C)["state"] == "dropped_entry" or s.latest.epoch > s.first_epoch)
    assert s.status(C)["dirty_keys"]
    s.wait(5_000)
    assert s.is_local(C)


def test_a_leaseholder_gives_up_its_lease_when_too_many_leased_writes_are_unexecuted() -> None:
    s = Leased(limits=soon(unexecuted_writes=2))
    s.deafen("Unseen")
    for number in range(3):
        s.set(A, b"k%d" % number)
        s.wait(5)
    s.wait(600)
    assert s.status(C)["state"] == "behind"


# -- loads


def test_leases_across_continents_make_reads_local_and_leave_unleased_writes_as_fast() -> None:
    def medians_ms(s: Leased) -> list[float]:
        calls = [(s.get(site), s.set(site, b"x%d" % site), s.set(site, b"k%d" % site)) for site in range(s.n)]
        return [median(s.done(each).took_ms for each in kind) for kind in zip(*calls, strict=True)]

    before, after = (medians_ms(Leased(leases=each, matrix=load("gryff5"))) for each in (None, table()))
    assert before[0] > 70 and after[0] == 0
    assert after[1] < 1.05 * before[1] and before[2] < after[2] < 2.5 * before[2]


@pytest.mark.parametrize("protocol", slow_except(PROTOCOLS, "epaxos", "raft"))
def test_simulator_seeds_with_leases_have_no_violation(protocol: str) -> None:
    for seed in (0, 1):
        assert run_seed(seed, protocol=protocol, n=3, play=LOADS["leases"]()).violations == ()
