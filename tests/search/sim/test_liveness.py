"""The simulator notices a cluster that waits for a silent replica, a wasteful catch-up, and a lasting overload."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import count, islice
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

from epaxos.engine.epochs.configuration import Configuration
from epaxos.ids import InstanceId
from epaxos.messages import Message
from epaxos.protocols.epaxos.echo import Echoes
from epaxos.protocols.leader.flow import Window
from epaxos.protocols.leader.synced_log import History
from epaxos.protocols.raft.elect import Elect
from epaxos.testing.invariants import ALL, OUTSIDE
from epaxos.testing.sim import faults
from epaxos.testing.sim.cluster import SimCluster
from epaxos.testing.sim.damage import Damage
from epaxos.testing.sim.loads.registry import LOADS
from epaxos.testing.sim.network import Network, size_bytes
from epaxos.testing.sim.random_streams import RandomStreams
from epaxos.testing.sim.seeds import SeedResult, run_seed
from epaxos.testing.tolerated import Tolerated

BURST_SEED = 14
"""Its overload is a burst of large values at all sites, half of them on a hot key."""
NARROW_SEED = 13147
"""One of its followers lacks nearly the whole log, and gets one entry in each round trip of almost half a second."""
REORDERING_SEED = 2594
"""A follower restarts with an empty log, and messages overtake each other."""
WAITING_SEED = 2147
"""Damage needs the operator, who comes after 12 000 heartbeats."""
PINNED_SEED = 197
"""It changes to EPaxos, and waits a minute for a pin."""
SPARSE_SEED = 3421
"""Each of its seven sites writes less than the mean while the traffic is measured."""
SLOW_PATH_SEED = 920981
"""The votes of the slow path would keep the links of its seven sites full."""
SMALL_COPIES_SEED = 11701818
"""Copies of its small batches would take all spare capacity of its links after a burst."""
LATE_PARTITION_SEED = 12300156
"""A partition is due to end after all faults are healed, on a link of the replica that stays cut off."""
FROZEN_LEADER_SEED = 11801746
"""All three voters are damaged, and their leader is silent."""

pytestmark = pytest.mark.slow


def seeds_with_only(kind: str, protocol: str) -> Iterator[SeedResult]:
    seeds = (seed for seed in count() if kind in faults.draw(RandomStreams(seed), 3).kinds)
    return (run_seed(seed, protocol=protocol, n=3, without=faults.KINDS.keys() - {kind}) for seed in islice(seeds, 20))


def test_a_simulated_narrow_link_queues_messages_and_drops_them_when_the_queue_is_full() -> None:
    calm = faults.draw(RandomStreams(0), 2, frozenset(faults.KINDS))
    swarm = replace(calm, delay_us=((0, 7), (7, 0)), jitter=0.0, bytes_per_s=1_000_000, queue_bytes=150)
    network = Network(2, swarm, Random(0))
    assert [network.arrivals(0, 1, 0, "any", 100) for _ in range(3)] == [(107,), (207,), ()]
    assert network.arrivals(1, 0, 0, "any", 100) == (107,)
    network.heal()
    assert network.arrivals(0, 1, 0, "any", 100) == (307,)


def test_targeted_loss_drops_one_type_of_message_on_one_link_until_the_faults_end() -> None:
    calm = faults.draw(RandomStreams(0), 2, frozenset(faults.KINDS))
    network = Network(2, replace(calm, targeted_loss={("Commit", 0, 1): 1.0}), Random(0))
    assert not network.arrivals(0, 1, 0, "Commit", 0)
    assert network.arrivals(0, 1, 0, "Accept", 0)
    assert network.arrivals(1, 0, 0, "Commit", 0)
    network.heal()
    assert network.arrivals(0, 1, 0, "Commit", 0)


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
def test_a_simulated_replica_fetches_a_large_snapshot_without_violations(protocol: str) -> None:
    fetched = next(result for result in seeds_with_only(faults.LARGE_STATE, protocol) if result.installed)
    assert fetched.violations == ()


def test_the_simulator_catches_followers_that_keep_trusting_a_frozen_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    due = Elect.due
    monkeypatch.setattr(Elect, "due", lambda self: due(self) if self.state.leader is None else None)
    found = next(each for result in seeds_with_only(faults.FREEZE, "raft") for each in result.violations)
    assert found.startswith("availability: ")


@pytest.mark.parametrize(("copies", "words"), [(0, "never caught up"), (6, "bytes to catch up")])
def test_the_simulator_catches_a_snapshot_that_is_sent_never_or_many_times(
    monkeypatch: pytest.MonkeyPatch, copies: int, words: str
) -> None:
    send = SimCluster.send

    def repeat(self: SimCluster, source: Any, peers: tuple[int, ...], message: Message) -> None:
        send(self, source, peers * (copies if size_bytes(message) > 10_000 else 1), message)

    monkeypatch.setattr(SimCluster, "send", repeat)
    found = next(each for result in seeds_with_only(faults.LARGE_STATE, "epaxos") for each in result.violations)
    assert found.startswith("catch_up: ") and words in found


def test_the_simulator_loses_no_fetched_snapshot_after_the_faults_have_ended() -> None:
    kinds = {faults.LOST_WRITES, faults.LARGE_STATE}
    seeds = (seed for seed in count() if kinds <= set(faults.draw(RandomStreams(seed), 3).kinds))
    runs = (run_seed(seed, protocol="raft", n=3) for seed in islice(seeds, 20))
    assert next(result for result in runs if result.installed or result.violations).violations == ()


def test_a_simulated_cluster_without_any_commands_becomes_quiescent() -> None:
    result = run_seed(1, protocol="paxos", n=3, without=faults.KINDS, commands=0)
    assert result.instances == 0 and result.violations == ()


def test_the_simulator_allows_time_for_a_one_entry_window_but_catches_a_closed_window(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert run_seed(NARROW_SEED, protocol="raft", n=3).violations == ()
    monkeypatch.setattr(Window, "is_open", lambda self: False)
    assert run_seed(NARROW_SEED, protocol="raft", n=3).violations[0].startswith("convergence: ")


def test_the_simulator_catches_endless_resending(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("epaxos.testing.sim.world.EVENTS_MAX", 3_000)  # a new leader ends this resending in time
    assert run_seed(REORDERING_SEED, protocol="vr", n=3).violations == ()
    monkeypatch.setattr(History, "may_report_gap", lambda self: True)
    assert "never stops sending" in run_seed(REORDERING_SEED, protocol="vr", n=3).violations[0]


def test_the_simulator_does_not_count_heartbeats_as_endless_resending() -> None:
    assert run_seed(WAITING_SEED, protocol="raft", n=3).violations == ()


def test_the_simulator_does_not_count_probes_as_endless_resending() -> None:
    assert run_seed(PINNED_SEED, protocol="vr", n=5).violations == ()


def test_the_operator_also_pauses_the_next_leader_if_that_is_damaged() -> None:
    """Two of four voters are damaged, and lead one after the other. Too few seeds come to that to pin one."""
    nodes = [Mock(me=me, withheld={b"record"}, **{"engine.epoch": 0}) for me in range(4)]
    epoch = Mock(lanes=range(4), configuration=Configuration.founding("paxos", "ABCD"))
    cluster = Mock(
        nodes=nodes, epochs={0: epoch}, now_us=0, rngs=RandomStreams(0), **{"latest.epoch": 0, "swarm.kinds": ()}
    )
    damage = Damage(cluster)
    outcomes = []
    for leader in 0, 1, 0:
        for node in nodes:
            node.unrepaired.return_value = node.me < 2
            node.engine.protocol.status.return_value = {"role": "leader" if node.me == leader else "follower"}
        outcomes.append(damage.intervene(()))
    assert outcomes == [Tolerated.PAUSED, Tolerated.PAUSED, None]
    assert [node.pause.call_count for node in nodes] == [1, 1, 0, 0]


def test_the_operator_does_not_pause_a_damaged_leader_that_is_silent_already() -> None:
    result = run_seed(FROZEN_LEADER_SEED, protocol="raft", n=3, play=LOADS["locks"]())
    assert Tolerated.PAUSED.label not in result.excused
    assert (result.violations, result.excused[Tolerated.NO_SOUND_QUORUM.label]) == ((), 1)


def test_the_end_of_a_partition_does_not_reconnect_a_silent_replica() -> None:
    assert run_seed(LATE_PARTITION_SEED, protocol="vr", n=3, play=LOADS["locks"]()).violations == ()


@pytest.mark.parametrize(("damaged", "outcome"), [({b"decision"}, Tolerated.NO_SOUND_QUORUM), (set(), None)])
def test_the_operator_acts_if_no_running_voter_can_read_a_whole_command(
    monkeypatch: pytest.MonkeyPatch, damaged: set[bytes], outcome: Tolerated | None
) -> None:
    """A command's batch is damaged at one voter, and perhaps its decision at the next. The third voter is silent."""
    id_ = InstanceId(epoch=0, lane=0, slot=1)
    nodes = [Mock(me=me, withheld=keys, flaws=keys) for me, keys in enumerate([{b"batch"}, damaged, set()])]
    for node in nodes:
        node.engine.epoch = id_.epoch
        node.unrepaired.return_value = list(node.flaws)
        node.executor.executed.return_value = {id_}
    epoch = Mock(lanes=(0, 1, 2), **{"configuration.protocol": "epaxos"})
    cluster = Mock(nodes=nodes, epochs={0: epoch}, rngs=RandomStreams(0), **{"latest.epoch": 0, "swarm.kinds": ()})
    monkeypatch.setattr(Damage, "_id_of", lambda *_: id_)
    monkeypatch.setattr(Damage, "_has_quorums", lambda *_: False)
    assert Damage(cluster).intervene(nodes[2:]) is outcome


def test_a_throttled_simulated_link_sends_slowly_until_the_throttle_ends() -> None:
    calm = faults.draw(RandomStreams(0), 2, frozenset(faults.KINDS))
    network = Network(2, replace(calm, delay_us=((0, 7), (7, 0)), jitter=0.0, bytes_per_s=1_000_000), Random(0))
    network.throttle(0, 1, 1_500)
    assert [network.arrivals(0, 1, 0, "any", 100) for _ in range(3)] == [(1_007,), (1_557,), (1_657,)]


def test_the_overload_workload_passes_with_a_burst_of_large_values() -> None:
    assert run_seed(BURST_SEED, n=3, play=LOADS["overload"]()).violations == ()


def test_the_overload_workload_passes_when_its_load_is_sparse_at_first() -> None:
    assert run_seed(SPARSE_SEED, n=7, play=LOADS["overload"]()).violations == ()


@pytest.mark.slow
def test_copies_of_small_batches_do_not_keep_narrow_links_full() -> None:
    assert run_seed(SMALL_COPIES_SEED, n=3, play=LOADS["overload"]()).violations == ()


def test_short_queues_do_not_keep_seven_sites_on_the_slow_path() -> None:
    result = run_seed(SLOW_PATH_SEED, n=7, play=LOADS["overload"]())
    assert result.violations == () and result.notes["fast_commit"] > result.notes["slow_commit"]


@pytest.mark.slow
@pytest.mark.parametrize(("invariants", "name"), [(ALL, "single_copy"), (OUTSIDE, "back_to_normal")])
def test_the_simulator_catches_messages_that_are_resent_before_the_link_has_drained(
    monkeypatch: pytest.MonkeyPatch, invariants: Any, name: str
) -> None:
    monkeypatch.setattr(Echoes, "has_cleared", lambda self, peer, sent_us: True)
    (found,) = run_seed(BURST_SEED, n=3, play=LOADS["overload"]()._replace(invariants=invariants)).violations
    assert found.startswith(f"{name}: ")
