"""A scenario for each safety rule of read leases. Its history is linearizable, and with the rule's mutant it is not.

C is the holder that reads. `tests/mutants/leases.py` has the mutants, and names the scenario of each.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import pytest

from epaxos.bench.harness.virtual import SECRET
from epaxos.command import WHOLE, Entry
from epaxos.engine.epochs.lease_table import SILENT, LeasedPrefix
from epaxos.engine.leases.revocations import Revocation
from epaxos.engine.submission import Submit, SubmitSingly
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.keyspace.codes import Op
from epaxos.messages import UnseenOK
from epaxos.packing import pack_commands
from epaxos.protocols.interface import NEVER, Receive
from epaxos.protocols.registry import PROTOCOLS
from epaxos.testing.checkers.record import Form, Part
from tests.mutants.by_seeds import Mutant
from tests.mutants.leases import MUTANTS_BY_SCENARIO, mutate
from tests.search.sim.leases import CONNECTION, PROBES, A, B, C, Call, Leased, mget, table

FLUSHALL: Final = Form((Entry(0x17, WHOLE, b"", pack_args([])),), "flush", (Part(b"k", "del"),), False)


class Scenario(NamedTuple):
    play: Callable[[Leased], None]
    protocols: tuple[str, ...]
    lease_ms: int
    settings: dict[str, Any]

    def is_linearizable(self, protocol: str) -> bool:
        cluster = Leased(protocol, table(self.lease_ms), **self.settings)
        assert cluster.is_local(C)
        self.play(cluster)
        return cluster.is_linearizable()


SCENARIOS: Final[dict[str, Scenario]] = {}
Play = Callable[[Leased], None]


def scenario(*protocols: str, lease_ms: int = 1_000, **settings: Any) -> Callable[[Play], Play]:
    """Register a scenario. Its mutants run under the first two of its protocols."""

    def register(play: Play) -> Play:
        SCENARIOS[play.__name__] = Scenario(play, protocols or ("epaxos", "raft"), lease_ms, settings)
        return play

    return register


# -- writes


@scenario(*PROTOCOLS)
def cut_off(s: Leased) -> None:
    s.deafen()
    s.done(s.set(A))
    s.get(C)


@scenario()
def read_by_a_third(s: Leased) -> None:
    """The write has no reply yet, and a quorum read at B must not reveal it."""
    s.deafen()
    s.set(A)
    s.wait(100)
    s.done(s.get(B))
    s.get(C)


@scenario()
def unseen_stop(s: Leased) -> None:
    s.deafen()
    s.change(None)
    s.wait(100)
    cut_off(s)


def _seen_only(s: Leased, write: Call) -> None:
    """C sends its Seen, and misses the decision."""
    s.wait(5)
    s.deafen()
    assert s.done(write).took_ms < 200


@scenario(*PROTOCOLS)
def seen_only(s: Leased) -> None:
    _seen_only(s, s.set(A))
    s.get(C)


@scenario()
def seen_flush(s: Leased) -> None:
    _seen_only(s, s.command(A, FLUSHALL))
    s.get(C)


@scenario("raft", lease_ms=8_000)
def replaced_entries(s: Leased) -> None:
    """C has seen entries of other keys, at the indices that the next leader fills anew."""
    s.drops = lambda source, peer, kind: source == A and peer == B
    s.nodes[A].hang_disk(True)
    s.nodes[C].hang_disk(True)
    for key in (b"k1", b"k2", b"k3"):
        s.set(A, key)
        s.wait(5)
    s.wait(30)
    s.drops = lambda source, peer, kind: C in (source, peer)
    s.kill(s.nodes[A], 1_000, forgets=True)
    s.done(s.set(B))
    s.get(C)


@scenario(lease_ms=4_000)
def only_reminded(s: Leased) -> None:
    """C never gets the batch. Its answer to the reminder ends the wait."""
    s.deafen("Unseen")
    assert s.done(s.set(A)).took_ms < 1_500
    s.get(C)


@scenario(lease_ms=4_000)
def reminded_in_vain(s: Leased) -> None:
    """B answers the reminder while it waits for C itself."""
    cut_off(s)


# -- the lease


@scenario("epaxos", lease_ms=4_000)
def restarted(s: Leased) -> None:
    """C sends its Seen, forgets the write in a crash, and gets a lease before the write is decided."""
    s.drops = lambda source, peer, kind: source == A and peer == B
    s.nodes[C].hang_disk(True)
    write = s.set(A)
    s.wait(30)
    s.drops = lambda source, peer, kind: source == A
    s.kill(s.nodes[C], 1_000, forgets=True)
    s.wait(1_100)
    s.deafen()
    s.done(write)
    s.get(C)


def _await_renewal(s: Leased) -> None:
    """Let time pass until C has sent a probe, and had the answer."""
    leases = s.nodes[C].engine.local_reads.current
    assert leases is not None
    later = s.nodes[C].clocks(s.now_us + 760_000)
    s.until(lambda: leases.lease.is_valid(later))


@scenario(clock_ppm=(120_000, 120_000, -120_000))
def drifting(s: Leased) -> None:
    s.until(lambda: s.sent[-1] in ("HighestSlots", "ReadIndex"))
    _await_renewal(s)
    cut_off(s)


@scenario()
def late_answer(s: Leased) -> None:
    """The answer to a probe takes most of a lease."""
    _await_renewal(s)
    for peer in (A, B):
        s.network.clog(peer, C, s.now_us + 900_000)
    s.wait(280)
    cut_off(s)


@scenario("epaxos")
def unanswered_probes(s: Leased) -> None:
    """Only the answers of a quorum cover the write."""
    cut_off(s)


@scenario()
def only_answers(s: Leased) -> None:
    """C gets the answers to its probes, and nothing about the write."""
    s.deafen(*PROBES)
    s.done(s.set(A))
    s.get(C)


def _sleep_through_a_write(s: Leased, *, stops_wall: bool) -> None:
    node, began_us = s.nodes[C], s.now_us
    s.deafen()
    node.pause(1 << 62)
    s.done(s.set(A))
    node.hold_back(s.now_us - began_us)
    node.jump((began_us - s.now_us) * stops_wall)
    s.get(C)
    node.resume()


@scenario()
def suspended(s: Leased) -> None:
    _sleep_through_a_write(s, stops_wall=False)


@scenario()
def wall_set_back(s: Leased) -> None:
    s.deafen()
    s.nodes[C].jump(-60_000_000)
    cut_off(s)


@scenario()
def paused_with_a_device(s: Leased) -> None:
    s.nodes[C].has_clock_device = True
    s.wait(600)
    assert s.is_local(C)
    _sleep_through_a_write(s, stops_wall=True)


# -- reads


@scenario()
def second_key_dirty(s: Leased) -> None:
    _seen_only(s, s.set(A))
    s.get(C, b"k2", b"k")


@scenario()
def key_not_held(s: Leased) -> None:
    s.deafen()
    s.done(s.set(A, b"xk"))
    s.get(C, b"xk")


@scenario()
def stop_not_durable(s: Leased) -> None:
    """C has executed the Stop, and its disk keeps it from the next epoch."""
    s.nodes[C].hang_disk(True)
    s.change(None)
    s.wait(150)
    s.done(s.set(A))
    s.get(C)


def _pipelined(s: Leased, first: Call, second: Call) -> None:
    """Record that the first command of a connection precedes the second."""
    s.done(first)
    s.done(second)
    first.returned, second.invoked = second.invoked - 1, second.invoked


@scenario()
def write_then_read(s: Leased) -> None:
    write = s.set(C, connection_id=CONNECTION)
    s.tick()
    s.tick()
    _pipelined(s, write, s.get(C, connection_id=CONNECTION))


def _data_then_version(s: Leased, data: Call, version: Call) -> None:
    """A client at C reads the data once the version is written. C has heard of neither."""
    s.done(version)
    data.returned = version.returned  # the earlier command of the connection has taken effect by then
    data.data = version.data
    s.get(C)
    s.wait(5)


@scenario("epaxos")
def version_in_a_later_batch(s: Leased) -> None:
    s.deafen()
    data = s.set(A, connection_id=CONNECTION)
    s.wait(5)
    _data_then_version(s, data, s.set(A, b"x", connection_id=CONNECTION))


@scenario("epaxos")
def data_that_still_waits(s: Leased) -> None:
    """The key of the data is contended, so its write stays in the queue for a moment."""
    s.deafen()
    s.set(A)
    s.wait(5)
    data = s.set(A, connection_id=CONNECTION)
    _data_then_version(s, data, s.set(A, b"x", connection_id=CONNECTION))


class _Writes:
    """The waiter of SETs that are submitted together."""

    def __init__(self, *calls: Call) -> None:
        self.calls = calls

    def reply(self, first: int, count: int, data: bytes) -> None:
        for call in self.calls[first : first + count]:
            call.reply(0, 1, b"+OK\r\n")

    def fail(self, first: int, count: int, error: Exception) -> None:
        raise error


def _around_the_data(s: Leased, site: int, submit: type[Submit] = Submit) -> list[Call]:
    """Submit a write, the contended data and its version together. Return the calls of the last two."""
    s.set(site)
    s.wait(5)
    keys = (b"x1", b"k", b"x2")
    forms = [Form((Entry(Op.SET, 0, key, b"new"),), "set", (Part(key, "set", b"new"),), False) for key in keys]
    calls = [Call(s, site, form) for form in forms]
    s.calls += calls
    packed = pack_commands(SECRET, [form.command for form in forms])
    s.nodes[site].put(submit(_Writes(*calls), CONNECTION, packed, len(calls), NEVER - 1))
    return calls[1:]


@scenario("epaxos")
def pipeline_around_its_data(s: Leased) -> None:
    s.deafen()
    _data_then_version(s, *_around_the_data(s, A))


@scenario("epaxos")
def proposals_around_their_data(s: Leased) -> None:
    """The commands of `propose_many` are answered singly, and are a pipeline all the same."""
    s.deafen()
    _data_then_version(s, *_around_the_data(s, A, SubmitSingly))


@scenario("epaxos", lease_ms=4_000)
def pipeline_across_two_tables(s: Leased) -> None:
    """B divides a pipeline around its contended data while that is not leased, and proposes it again once it is."""
    s.change(table(4_000, LeasedPrefix(b"other")))
    s.wait(1_500)
    s.drops = lambda source, peer, kind: B in (source, peer)
    calls = _around_the_data(s, B)
    epoch = s.latest.epoch
    s.change(table(4_000))
    s.until(lambda: s.latest.epoch > epoch)
    s.wait(100)
    s.until(lambda: s.is_local(C))
    s.deafen()
    _data_then_version(s, *calls)


def _write_before_the_next_quorum(s: Leased) -> None:
    """Begin a write that C has not seen yet, and that is decided before the next message of C arrives."""
    for peer in (A, B):
        s.network.clog(C, peer, s.now_us + 100_000)
    s.set(A)


@scenario()
def two_reads_of_a_connection(s: Leased) -> None:
    """The first read also has a key that is not leased."""
    _write_before_the_next_quorum(s)
    first = s.get(C, b"k", b"x", connection_id=CONNECTION)
    s.tick()
    s.tick()
    _pipelined(s, first, s.get(C, connection_id=CONNECTION))


class _Both:
    """The waiter of two commands that are submitted together."""

    def __init__(self, *calls: Call) -> None:
        self.calls = calls

    def reply(self, first: int, count: int, data: bytes) -> None:
        for call, reply in zip(self.calls[first : first + count], data.split(b"*")[1:], strict=True):
            call.reply(0, 1, b"*" + reply)

    def fail(self, first: int, count: int, error: Exception) -> None:
        raise error


@scenario()
def two_reads_of_a_submission(s: Leased) -> None:
    _write_before_the_next_quorum(s)
    calls = []
    for keys in ((b"k", b"x"), (b"k",)):
        calls.append(Call(s, C, Form(mget(keys), "mget", tuple(Part(key, "get") for key in keys), True)))
        s.tick()
        s.tick()
    s.calls += calls
    s.put(C, pack_commands(SECRET, [call.form.command for call in calls]), _Both(*calls), count=2)
    _pipelined(s, *calls)


@scenario("epaxos")
def retried_behind_a_read(s: Leased) -> None:
    """Two reads ask their quorums, which answer late. The key of the second becomes clean, and is written again."""
    s.drops = lambda source, peer, kind: kind == "ReadDepsOK"
    s.set(A)
    s.wait(15)
    s.get(C, b"x", connection_id=CONNECTION)
    s.wait(1)
    first = s.get(C, connection_id=CONNECTION)
    s.wait(200)
    assert s.status(C)["dirty_keys"] == 0
    overtakes = first.returned is not None
    s.heal()
    s.done(first)
    assert not overtakes, "a read was answered before an earlier command of its connection"


@scenario("epaxos")
def retried_without_a_lease(s: Leased) -> None:
    """A read asks its quorum in vain, after C has lost its lease."""
    s.deafen()
    s.done(s.set(A))
    s.get(C)
    s.wait(50)


@scenario()
def retried_while_dirty(s: Leased) -> None:
    """A read asks its quorum in vain, while C has a lease and misses the decision of a write."""
    _seen_only(s, s.set(A))
    s.get(C)
    s.wait(50)


@scenario()
def retried_with_another_key(s: Leased) -> None:
    """The prefix stands inside the key, which is not held."""
    key_not_held(s)
    s.wait(50)


# -- revocations


def _revoke(s: Leased) -> None:
    s.put(A, Revocation(C, SILENT).packed(A))


@scenario()
def unseen_revocation(s: Leased) -> None:
    s.deafen()
    _revoke(s)
    s.wait(100)
    cut_off(s)


@scenario()
def seen_revocation(s: Leased) -> None:
    _revoke(s)
    s.wait(200)
    cut_off(s)


@scenario(lease_ms=4_000)
def relayed_revocation(s: Leased) -> None:
    """A asks about the revocation. B has executed it, and waits for C like A."""
    s.deafen()
    _revoke(s)
    s.wait(1_100)
    s.done(s.set(A))
    s.get(C)


@scenario(lease_ms=4_000)
def reminded_of_a_revocation(s: Leased) -> None:
    """C answers the reminder without knowing that the batch revokes it."""
    s.deafen("Unseen")
    _revoke(s)
    s.until(lambda: s.status(A)["revoked"] and s.status(B)["revoked"], most_ms=1_500)
    cut_off(s)


@scenario()
def revoked_in_an_earlier_epoch(s: Leased) -> None:
    """A and B get late answers to reminders, from an epoch in which C was revoked."""
    late = UnseenOK(writes=b"", executed=b"", revoked=b"\0\0\1", linked=0b11, age_us=0)
    for site, peer in ((A, B), (B, A)):
        s.nodes[site].put(Receive(peer=peer, message=late, epoch=s.first_epoch - 1))
    cut_off(s)


@scenario()
def revoked_by_the_table(s: Leased) -> None:
    """A has no link to C when it proposes a Stop, so C begins the next epoch revoked."""
    s.flap(s.nodes[A], s.nodes[C], 0)
    s.change(table())
    s.wait(1_500)
    assert s.status(A)["revoked"] == {"C": "unlinked"}
    cut_off(s)


@pytest.mark.parametrize(
    ("name", "protocol"), [(name, each) for name in SCENARIOS for each in SCENARIOS[name].protocols]
)
def test_each_lease_scenario_is_linearizable(name: str, protocol: str) -> None:
    assert SCENARIOS[name].is_linearizable(protocol)


@pytest.mark.parametrize(
    ("name", "mutant", "protocol"),
    [
        pytest.param(name, mutant, protocol, id=f"{mutant.name}-{protocol}")
        for name, mutant in MUTANTS_BY_SCENARIO
        for protocol in SCENARIOS[name].protocols[:2]
    ],
)
def test_each_lease_mutant_breaks_its_scenario(
    name: str, mutant: Mutant, protocol: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutate(mutant, monkeypatch)
    if name == "retried_behind_a_read":
        with pytest.raises(AssertionError, match="before an earlier command"):
            SCENARIOS[name].is_linearizable(protocol)
    else:
        assert not SCENARIOS[name].is_linearizable(protocol)


def test_a_pause_that_stops_both_clocks_gives_a_stale_read_and_is_reported() -> None:
    """This is outside the assumptions, and the manual warns of it."""
    s = Leased()
    s.send_clocks()
    s.wait(2_000)
    assert not s.events("clocks_stood_still")
    for node in s.nodes[:C]:
        node.jump(500_000 * node.me)  # one peer's clock alone shows no pause
    s.wait(4_000)
    assert not s.events("clocks_stood_still")
    _sleep_through_a_write(s, stops_wall=True)
    assert not s.is_linearizable()
    s.wait(1_000)
    assert [node.notes["clocks_stood_still"] for node in s.nodes] == [0, 0, 1]
