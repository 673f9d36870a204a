"""The graph executor, both versions: against the definition, against each other, and where naive ones break."""

import itertools
import random
from typing import Any

import pytest
from hypothesis import given, settings, strategies as st

from epaxos.command import HEADER, NOP, READ, WHOLE, Batch
from epaxos.errors import ProtocolError
from epaxos.ids import MAX_SLOT, Frontier, InstanceId, zero
from epaxos.packing import footprint, pack_barrier
from epaxos.protocols.execution.interface import GAPS_MAX, SccIds
from tests.support.cases import examples
from tests.unit.protocols.execution.graphs import (
    A1,
    A2,
    B1,
    B2,
    C1,
    C2,
    NAME,
    SLOTS,
    VERSIONS,
    Scenario,
    arranged,
    batch,
    both,
    chain,
    component,
    id_at,
    read,
    run,
    scenario,
    some_batch,
    some_deps,
    some_touches,
    write,
)
from tests.unit.protocols.execution.oracle import Oracle, order_of

# ----------------------------------------------------------------------------------------------- against the definition


def play(
    executor: Any, case: Scenario, call: list[tuple[str, InstanceId]], oracle: Oracle | None = None
) -> list[SccIds]:
    """One call of a scenario: first what is learned, then what is decided."""
    for kind, id_ in call:
        payload = case.payloads[id_]
        if kind == "learn":
            assert isinstance(payload, Batch)
            executor.learn(id_, payload)
            if oracle:
                oracle.learn(id_, payload)
        elif oracle:
            oracle.decide(*case.decision(id_))
    sccs: list[SccIds] = executor.decide([case.decision(id_) for kind, id_ in call if kind == "decide"])
    return sccs


def check(executor: Any, oracle: Oracle, sccs: list[SccIds], rng: random.Random, keys: int) -> None:
    """Everything an executor says is what follows from what it was told."""
    executable = oracle.executable()
    assert {tuple(scc) for scc in sccs} == oracle.sccs()
    assert executor.waiting() == len(oracle.decided) - len(executable)
    assert {id_ for id_ in oracle.known.keys() | oracle.decided.keys() if id_ in executor.executed()} == executable
    assert executor.missing() == tuple(sorted(oracle.missing()))
    commands = run(*(some_touches(rng, keys) for _ in range(4)))
    assert executor.contended(commands) == oracle.contended(commands)
    order = tuple(rng.randrange(SLOTS + 2) for _ in range(oracle.n))
    some = some_batch(rng, keys)
    assert executor.reached(order, some) == oracle.reached(order, some)


@both
@settings(max_examples=examples(150), deadline=None)
@given(seed=st.integers(0, 1 << 32))
def test_the_graph_executor_agrees_with_a_brute_force_oracle_after_every_call(version: Any, seed: int) -> None:
    case, rng = scenario(seed), random.Random(seed)
    executor, oracle, sccs = version(case.n), Oracle(case.n), list[SccIds]()
    for call in case.calls:
        sccs += play(executor, case, call, oracle)
        check(executor, oracle, sccs, rng, case.keys)
    places = order_of(sccs)
    group_of = {id_: at for at, scc in enumerate(sccs) for id_ in scc}
    for id_ in places:
        assert all(group_of[other] <= group_of[id_] for other in oracle.edges(id_))


@pytest.mark.parametrize("seed", range(0, 300, 100))
def test_compiled_and_pure_executors_return_the_same_sccs_in_the_same_order(seed: int) -> None:
    for each in range(seed, seed + 100):
        case = scenario(each)
        executors = [version(case.n) for version in VERSIONS.values()]
        for call in case.calls:
            returned = [play(executor, case, call) for executor in executors]
            assert all(sccs == returned[0] for sccs in returned)
            assert len({executor.missing() for executor in executors}) == 1


@both
@settings(max_examples=examples(100), deadline=None)
@given(seed=st.integers(0, 1 << 32), shuffles=st.lists(st.integers(0, 1 << 32), min_size=4, max_size=4))
def test_conflicting_instances_execute_in_the_same_order_regardless_of_arrival_order(
    version: Any, seed: int, shuffles: list[int]
) -> None:
    case = scenario(seed, whole=True)
    oracle = Oracle(case.n)
    for id_ in case.payloads:
        oracle.decide(*case.decision(id_))
    pairs, seen = list(oracle.conflicting_pairs()), set()
    for shuffle in shuffles:
        rng = random.Random(shuffle)
        events = [event for call in case.calls for event in call]
        rng.shuffle(events)
        executor = version(case.n)
        places = order_of(scc for event in events for scc in play(executor, case, [event]))
        assert places.keys() == case.payloads.keys()
        seen.add(tuple(places[a] < places[b] for a, b in pairs))
        assert_nothing_left(executor, case.n)
    assert len(seen) == 1


@both
@pytest.mark.parametrize("seed", range(12))
def test_every_arrival_order_of_five_instances_gives_the_same_execution_order(version: Any, seed: int) -> None:
    rng = random.Random(seed)
    ids = [A1, B1, C1, A2, B2]
    batches = {id_: some_batch(rng, 2) for id_ in ids}
    deps = some_deps(rng, 3, {id_: footprint(payload.data, HEADER.size) for id_, payload in batches.items()}, 0.2)
    deps = {id_: (min(a, 2), min(b, 2), min(c, 1)) for id_, (a, b, c) in deps.items()}
    oracle = Oracle(3)
    for id_ in ids:
        oracle.decide(id_, batches[id_], deps[id_])
    pairs, seen = list(oracle.conflicting_pairs()), set()
    for order in itertools.permutations(ids):
        executor = version(3)
        places = order_of(scc for id_ in order for scc in executor.decide([(id_, batches[id_], deps[id_])]))
        assert len(places) == len(ids)
        seen.add(tuple(places[a] < places[b] for a, b in pairs))
    assert len(seen) == 1


def assert_nothing_left(executor: Any, n: int) -> None:
    """Nothing is known any more but what has executed."""
    assert executor.waiting() == 0
    assert executor.missing() == ()
    whole = batch(((0, WHOLE),))
    assert executor.contended(whole.packed) == b"\0"
    assert executor.reached(executor.executed().watermark, whole)
    assert executor.executed().beyond == frozenset()


# -------------------------------------------------------------------------------------------- scenarios from the design


@both
def test_s21_two_conflicting_commands_stay_ordered_when_the_instance_between_them_is_a_nop(version: Any) -> None:
    executor = version(3)
    assert executor.decide([(C1, write(7), (1, 1, 0))]) == []
    assert executor.missing() == (A1, B1)
    assert executor.decide([(B1, NOP, zero(3))]) == [[B1]]
    assert executor.decide([(A1, write(7), zero(3))]) == [[A1], [C1]]


@both
@pytest.mark.parametrize("start", range(4))
def test_s22_a_cycle_executes_in_id_order_regardless_of_which_instance_is_decided_first(
    version: Any, start: int
) -> None:
    a, b, c, d = ids = [id_at(lane, 1) for lane in range(4)]
    deps = {a: (0, 0, 1, 1), b: (1, 0, 1, 1), c: (0, 1, 0, 1), d: (1, 1, 1, 0)}
    order = ids[start:] + ids[:start]
    executor = version(4)
    assert [executor.decide([(id_, write(7), deps[id_])]) for id_ in order] == [[], [], [], [[a, b, c, d]]]


@both
def test_s23_a_proposal_window_keeps_sccs_small_and_every_command_executes(version: Any) -> None:
    """Each new command enters the dependencies of the one before it, which is decided only then."""
    n, window, rounds = 3, 4, 50
    executor, sccs = version(n), list[SccIds]()
    submitted, executed = [0] * n, [0] * n
    open_: InstanceId | None = None
    for turn in itertools.cycle(range(n)):
        new = None
        if submitted[turn] < min(rounds, executed[turn] + window):
            submitted[turn] += 1
            new = id_at(turn, submitted[turn])
        if open_ is not None:
            deps = tuple(open_.slot - 1 if lane == open_.lane else slot for lane, slot in enumerate(submitted))
            sccs += (ran := executor.decide([(open_, write(7), deps)]))
            for id_ in itertools.chain(*ran):
                executed[id_.lane] += 1
        open_ = new
        if min(executed) == rounds:
            break
    assert 1 < max(map(len, sccs)) <= n * window
    assert len(order_of(sccs)) == n * rounds


@both
def test_s39_restoring_whole_executed_sccs_preserves_the_order_of_the_remaining_instances(version: Any) -> None:
    x, y, z, later = A1, C1, B1, A2
    decisions = [
        (x, write(1, 3), (0, 1, 0)),
        (y, write(1, 2), (1, 0, 0)),
        (z, write(2, 3), (0, 0, 1)),
        (later, write(1), (1, 1, 1)),
    ]
    sccs = version(3).decide(decisions)
    assert sccs == [[x, z, y], [later]]
    for cut in range(len(sccs) + 1):
        executor = version(3)
        executor.restore(id_ for scc in sccs[:cut] for id_ in scc)
        assert executor.decide(decisions) == sccs[cut:]


@both
@settings(max_examples=examples(50), deadline=None)
@given(seed=st.integers(0, 1 << 32), data=st.data())
def test_a_restart_between_sccs_does_not_change_the_execution_order(
    version: Any, seed: int, data: st.DataObject
) -> None:
    case = scenario(seed, whole=True)
    decisions = [case.decision(id_) for id_ in sorted(case.payloads)]
    sccs = version(case.n).decide(decisions)
    cut = data.draw(st.integers(0, len(sccs)))
    again = data.draw(st.permutations(decisions))
    executor = version(case.n)
    executor.restore([id_ for scc in sccs[:cut] for id_ in scc])
    rest = executor.decide(again)
    assert sorted(rest) == sorted(sccs[cut:])
    oracle = Oracle(case.n)
    for decision in decisions:
        oracle.decide(*decision)
    before, after = order_of(sccs), order_of(sccs[:cut] + rest)
    assert all((before[a] < before[b]) == (after[a] < after[b]) for a, b in oracle.conflicting_pairs())


@both
@pytest.mark.parametrize("seed", range(100))
def test_resuming_the_executor_from_a_snapshot_equals_restoring_each_executed_instance(version: Any, seed: int) -> None:
    case, rng = scenario(seed), random.Random(seed)
    before = [id_ for id_ in case.payloads if rng.random() < 0.5]
    early = [(id_, payload) for id_, payload in case.payloads.items() if payload is not NOP and rng.random() < 0.3]
    restored, resumed = version(case.n), version(case.n)
    for executor in (restored, resumed):
        for id_, payload in early:
            executor.learn(id_, payload)
    restored.restore(before)
    resumed.resume(restored.executed())
    for call in [[], *case.calls]:
        assert play(resumed, case, call) == play(restored, case, call)
        assert resumed.executed() == restored.executed()
        assert resumed.missing() == restored.missing()
        assert resumed.waiting() == restored.waiting()
        commands = run(*(some_touches(rng, case.keys) for _ in range(4)))
        assert resumed.contended(commands) == restored.contended(commands)


@both
def test_the_executor_resumes_from_a_snapshot_at_a_very_high_slot_without_visiting_each_slot(version: Any) -> None:
    executor, high = version(2), MAX_SLOT - 2
    executor.resume(Frontier((high, 0), frozenset({id_at(0, high + 2)})))
    assert executor.reached((high, 0), write(7))
    assert executor.decide([(B1, write(7), (high + 2, 0))]) == []
    assert executor.missing() == (id_at(0, high + 1),)
    assert executor.decide([(id_at(0, high + 1), NOP, zero(2))]) == [[id_at(0, high + 1)], [B1]]
    assert executor.executed() == Frontier((high + 2, 1), frozenset())


# -------------------------------------------------------------------------------------------------------------- waiting


@both
def test_execution_does_not_wait_for_a_known_dependency_that_does_not_conflict(version: Any) -> None:
    executor = version(2)
    executor.learn(A1, write(1))
    assert executor.decide([(B1, write(2), (1, 0))]) == [[B1]]


@both
def test_instances_execute_at_the_next_decision_once_their_dependency_is_learned_not_to_conflict(version: Any) -> None:
    executor = version(2)
    assert executor.decide([(B1, write(2), (1, 0))]) == []
    assert executor.missing() == (A1,)
    executor.learn(A1, write(1))
    assert executor.missing() == ()
    assert executor.waiting() == 1
    assert executor.decide([]) == [[B1]]


@both
def test_the_executor_keeps_waiting_for_a_dependency_that_turns_out_to_conflict_until_it_is_decided(
    version: Any,
) -> None:
    executor = version(2)
    assert executor.decide([(B1, write(2), (1, 0))]) == []
    executor.learn(A1, write(2))
    assert executor.missing() == (A1,)
    assert executor.decide([]) == []
    assert executor.decide([(A1, NOP, zero(2))]) == [[A1], [B1]]


@both
def test_the_executor_reports_all_direct_dependencies_that_block_execution_as_missing(version: Any) -> None:
    executor = version(3)
    executor.learn(A1, write(7))
    executor.learn(A2, write(8))
    executor.learn(id_at(0, 3), read(7))
    assert executor.decide([(B1, write(7), (4, 0, 2))]) == []
    assert executor.missing() == (A1, C1, C2, id_at(0, 3), id_at(0, 4))


@both
def test_the_executor_reports_a_bounded_number_of_missing_instances_per_replica_lowest_first(version: Any) -> None:
    executor, far = version(2), 3 * GAPS_MAX
    assert executor.decide([(B1, write(7), (far, 0))]) == []
    assert executor.missing() == tuple(id_at(0, slot) for slot in range(1, GAPS_MAX + 1))
    executor.decide([(id_at(0, slot), NOP, zero(2)) for slot in range(1, 11)])
    assert executor.missing() == tuple(id_at(0, slot) for slot in range(11, GAPS_MAX + 11))


@both
def test_a_dependency_cycle_that_waits_for_an_unknown_instance_executes_once_it_is_decided(version: Any) -> None:
    """Both wait for the same unknown id, each parked through the other."""
    executor = version(3)
    assert executor.decide([(A1, write(1), (0, 1, 0))]) == []
    assert executor.decide([(B1, write(1, 2), (1, 0, 1))]) == []
    executor.learn(C1, write(2))
    assert executor.decide([]) == []
    assert executor.decide([(C1, write(2), (0, 1, 0))]) == [[A1, B1, C1]]


@both
def test_an_executed_scc_that_the_same_traversal_meets_again_is_not_executed_twice(version: Any) -> None:
    """The walk from A2 executes {A1, B1}, which saw each other on its stack; then C1 comes upon them once more."""
    decisions = [
        (A2, write(7), (1, 1, 1)),
        (C1, write(7), (1, 1, 0)),
        (A1, write(7), (0, 1, 0)),
        (B1, write(7), (1, 0, 0)),
    ]
    assert version(3).decide(decisions) == [[A1, B1], [C1], [A2]]


@both
def test_a_read_does_not_wait_for_other_reads_but_a_write_does(version: Any) -> None:
    executor = version(3)
    executor.learn(A1, read(7))
    assert executor.decide([(B1, read(7), (1, 0, 0))]) == [[B1]]
    assert executor.decide([(C1, write(7), (1, 1, 0))]) == []
    assert executor.missing() == (A1,)
    assert executor.decide([(A1, read(7), zero(3))]) == [[A1], [C1]]


@both
@pytest.mark.parametrize(
    ("flags", "other", "conflict"),
    [
        (WHOLE, write(1), True),
        (WHOLE, read(1), True),
        (WHOLE | READ, write(1), True),
        (WHOLE | READ, read(1), False),
        (WHOLE | READ, batch(((0, WHOLE | READ),)), False),
        (WHOLE | READ, Batch.of(NAME, pack_barrier()), True),
    ],
)
def test_a_command_on_the_whole_state_conflicts_with_keyed_commands_in_either_order(
    version: Any, flags: int, other: Batch, conflict: bool
) -> None:
    whole = batch(((0, flags),))
    for first, second in ((whole, other), (other, whole)):
        executor = version(2)
        executor.learn(A1, first)
        assert executor.contended(second.packed) == bytes([conflict])
        assert executor.reached((1, 0), second) is not conflict
        assert executor.decide([(B1, second, (1, 0))]) == ([] if conflict else [[B1]])
        assert executor.decide([(A1, first, zero(2))]) == ([[A1], [B1]] if conflict else [[A1]])
        assert_nothing_left(executor, 2)


@both
def test_the_graph_executor_ignores_a_repeated_decision(version: Any) -> None:
    executor = version(2)
    assert executor.decide([(B1, write(7), (1, 0)), (B1, write(7), (1, 0))]) == []
    assert executor.decide([(B1, write(7), (1, 0))]) == []
    assert executor.waiting() == 1
    assert executor.decide([(A1, write(7), zero(2))]) == [[A1], [B1]]
    executor.learn(A1, write(7))
    assert executor.decide([(A1, write(7), zero(2)), (B1, write(7), (1, 0))]) == []
    assert_nothing_left(executor, 2)


@both
def test_the_executor_stores_executed_instances_as_a_contiguous_prefix_plus_exceptions(version: Any) -> None:
    executor = version(2)
    executor.decide([(A2, write(1), zero(2)), (B1, write(2), zero(2)), (id_at(0, 4), NOP, zero(2))])
    assert executor.executed().watermark == (0, 1)
    assert executor.executed().beyond == {A2, id_at(0, 4)}
    executor.decide([(A1, write(1), zero(2))])
    assert executor.executed().watermark == (2, 1)
    assert executor.executed().beyond == {id_at(0, 4)}


@both
def test_the_executor_flags_each_command_that_conflicts_with_an_unexecuted_instance(version: Any) -> None:
    executor = version(2)
    executor.learn(A1, batch(((1, 0),), ((2, READ), (3, 0))))
    commands = run(((1, READ),), ((9, 0),), ((2, READ),), ((2, 0),), ((9, 0), (3, READ)), ((0, WHOLE | READ),))
    assert executor.contended(commands) == bytes([1, 0, 0, 1, 1, 1])


@both
def test_a_key_named_twice_in_a_batch_counts_as_written_if_either_command_writes_it(version: Any) -> None:
    executor = version(2)
    twice = batch(((5, READ),), ((5, 0),), ((5, READ),))
    executor.learn(A1, read(5))
    executor.learn(A2, twice)
    assert executor.contended(run(((5, READ),))) == b"\1"
    assert executor.decide([(A1, read(5), zero(2))]) == [[A1]]
    assert executor.decide([(A2, twice, (1, 0))]) == [[A2]]
    assert_nothing_left(executor, 2)


# -------------------------------------------------------------------------------------------------------- what is wrong


@both
@pytest.mark.parametrize("order", [(0,), (0, 0, 0), (0, -1), (0, MAX_SLOT + 1), (0, 1 << 64), 1, ()])
def test_the_executor_refuses_a_malformed_dependency_vector_before_it_changes_any_state(
    version: Any, order: Any
) -> None:
    executor = version(2)
    with pytest.raises(ValueError, match="not a vector of 2"):
        executor.decide([(A1, write(7), zero(2)), (B1, write(7), order)])
    with pytest.raises(ValueError, match="not a vector of 2"):
        executor.decide([(A1, NOP, order)])
    with pytest.raises(ValueError, match="not a vector of 2"):
        executor.reached(order, write(7))
    assert executor.decide([(A1, write(7), zero(2))]) == [[A1]]


@both
@pytest.mark.parametrize("id_", [id_at(2, 1), id_at(-1, 1), id_at(0, 0), id_at(0, 1 << 64), InstanceId(1, 1, 0)])
def test_the_executor_refuses_an_instance_id_that_is_out_of_range(version: Any, id_: InstanceId) -> None:
    executor = version(2)
    executor.learn(B1, write(7))
    with pytest.raises(ValueError, match=r"no place|not of epoch 0"):
        executor.learn(id_, write(7))
    with pytest.raises(ValueError, match=r"no place|not of epoch 0"):
        executor.decide([(id_, NOP, zero(2))])


@both
def test_the_executor_accepts_instance_ids_of_an_epoch_other_than_0(version: Any) -> None:
    executor = version(2)
    first, second = InstanceId(3, 1, 0), InstanceId(3, 1, 1)
    assert executor.decide([(second, write(7), (1, 0))]) == []
    assert executor.missing() == (first,)
    assert executor.decide([(first, write(7), zero(2))]) == [[first], [second]]


@both
def test_the_executor_refuses_to_restore_executed_instances_after_its_first_decision(version: Any) -> None:
    executor = version(2)
    executor.restore([A1, A1])
    executor.decide([])
    with pytest.raises(ValueError, match="after the first decision"):
        executor.restore([A2])


@both
def test_the_executor_refuses_to_resume_from_a_snapshot_after_a_restore_or_a_decision(version: Any) -> None:
    for begin in (lambda executor: executor.restore([A2]), lambda executor: executor.decide([])):
        executor = version(2)
        begin(executor)
        with pytest.raises(ValueError, match="after the first restored id or decision"):
            executor.resume(Frontier((1, 1), frozenset()))


@both
@pytest.mark.parametrize(
    ("frontier", "match"),
    [
        (Frontier((1,), frozenset()), "not a vector of 2"),
        (Frontier((1, -1), frozenset()), "not a vector of 2"),
        (Frontier((1, MAX_SLOT + 1), frozenset()), "not a vector of 2"),
        (Frontier((1, 1), frozenset({id_at(2, 3)})), "no place"),
    ],
)
def test_the_executor_refuses_a_snapshot_position_for_other_replicas_and_changes_nothing(
    version: Any, frontier: Frontier, match: str
) -> None:
    executor = version(2)
    with pytest.raises(ValueError, match=match):
        executor.resume(frontier)
    assert executor.executed() == Frontier((0, 0), frozenset())


@both
def test_the_executor_refuses_malformed_packed_commands(version: Any) -> None:
    executor = version(2)
    cut = run(((1, 0),), ((2, 0),))[:-1]
    with pytest.raises(ProtocolError):
        executor.contended(cut)
    with pytest.raises(ProtocolError):
        executor.learn(A1, Batch.of(NAME, cut))


@both
def test_the_executor_refuses_zero_lanes(version: Any) -> None:
    with pytest.raises(ValueError, match="0 lanes"):
        version(0)


# --------------------------------------------------------------------------------------------------------- large graphs


def run_chain(version: Any, kind: str, length: int, n: int, arrival: str, learned: bool) -> None:
    decisions = chain(kind, length, n)
    executor, sccs = version(n), list[SccIds]()
    if learned:
        for id_, payload, _ in decisions:
            executor.learn(id_, payload)
    for decision in arranged(arrival, decisions):
        sccs += executor.decide([decision])
    assert sccs == [[id_] for id_, _, _ in decisions]
    assert_nothing_left(executor, n)


ARRIVALS = ["forward", "backward", "shuffled"]
DEEP = 1_200
"""Deeper than Python lets functions call each other."""
LONG = 50_000
"""Deeper than any recursion, and so long that work which grows with the square of the length does not end."""


@pytest.mark.parametrize("learned", [False, True], ids=["unknown before", "learned before"])
@pytest.mark.parametrize("arrival", ARRIVALS)
@pytest.mark.parametrize("kind", ["hot", "links"])
@pytest.mark.parametrize("n", [1, 5])
@both
@pytest.mark.thorough
def test_a_dependency_chain_executes_in_order_regardless_of_arrival_order(
    version: Any, n: int, kind: str, arrival: str, learned: bool
) -> None:
    run_chain(version, kind, DEEP, n, arrival, learned)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["hot", "links"])
@both
def test_a_long_dependency_chain_executes_in_order(version: Any, kind: str) -> None:
    """Backward: the last id to arrive sets all of them free, in one walk."""
    run_chain(version, kind, LONG, 5, "backward", learned=False)


def run_component(version: Any, kind: str, size: int, arrival: str) -> None:
    decisions = component(kind, size, 5)
    executor, sccs = version(5), list[SccIds]()
    for decision in arranged(arrival, decisions):
        sccs += executor.decide([decision])
    assert sccs == [[id_ for id_, _, _ in decisions]]
    assert_nothing_left(executor, 5)


@both
@pytest.mark.parametrize("arrival", ARRIVALS)
@pytest.mark.parametrize("kind", ["hot", "ring"])
def test_a_dependency_cycle_executes_as_one_scc_regardless_of_arrival_order(
    version: Any, kind: str, arrival: str
) -> None:
    run_component(version, kind, DEEP, arrival)


@pytest.mark.slow
@both
@pytest.mark.parametrize("kind", ["hot", "ring"])
def test_a_dependency_cycle_of_20_000_instances_executes_as_one_scc(version: Any, kind: str) -> None:
    run_component(version, kind, 20_000, "shuffled")


@both
def test_the_executor_tracks_the_keys_of_a_large_batch_and_releases_them_after_execution(version: Any) -> None:
    """The keys of a blocked batch are known, and forgotten once it has executed."""
    executor, many = version(2), 5_000
    big = batch(*(((key, 0),) for key in range(many)))
    executor.learn(A1, big)
    assert executor.decide([(B1, write(many + 1), (1, 0))]) == [[B1]]
    assert executor.contended(big.packed) == bytes([1]) * many
    assert executor.decide([(B2, big, (1, 1))]) == []
    assert executor.missing() == (A1,)
    assert executor.decide([(A1, big, zero(2))]) == [[A1], [B2]]
    assert executor.contended(big.packed) == bytes(many)
    assert_nothing_left(executor, 2)


@both
def test_the_executor_keeps_the_keys_that_are_left_when_its_table_shrinks(version: Any) -> None:
    executor, few = version(2), range(100_000, 100_020)
    executor.learn(B1, write(*few))
    executor.learn(A1, write(*range(10_000)))
    assert executor.decide([(A1, write(*range(10_000)), (0, 1))]) == [[A1]]
    assert executor.contended(run(*(((key, READ),) for key in (0, *few)))) == b"\0" + b"\1" * len(few)
