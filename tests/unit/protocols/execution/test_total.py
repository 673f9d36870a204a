"""The executor of a log: order is an index."""

import itertools
from typing import Any

import pytest

from epaxos.command import NOP, READ
from epaxos.ids import Frontier
from epaxos.protocols.execution.total import TotalExecutor
from epaxos.protocols.interface import index_id
from tests.unit.protocols.execution.graphs import batch, id_at, run, write

DECISIONS = [(index_id(index), payload, index) for index, payload in enumerate([write(1), write(1), NOP, write(2)], 1)]
ORDER = [[id_] for id_, _, _ in DECISIONS]


def test_the_total_order_executor_executes_by_log_index_regardless_of_decision_order() -> None:
    for decisions in itertools.permutations(DECISIONS):
        executor = TotalExecutor(2)
        assert list(itertools.chain(*(executor.decide([decision]) for decision in decisions))) == ORDER
        assert executor.waiting() == 0


def test_entries_after_a_gap_in_the_log_wait_for_the_missing_entry() -> None:
    executor = TotalExecutor(2)
    assert executor.decide(DECISIONS[1:]) == []
    assert (executor.waiting(), executor.missing(), executor.executed().watermark) == (3, (), (0, 0))
    assert executor.decide(DECISIONS[:1]) == ORDER
    assert executor.executed() == Frontier((4, 0), frozenset())


def test_the_total_order_executor_ignores_a_repeated_decision() -> None:
    executor = TotalExecutor(2)
    assert executor.decide([DECISIONS[1], DECISIONS[1]]) == []
    assert executor.decide([DECISIONS[1]]) == []
    assert executor.decide([DECISIONS[0], DECISIONS[0]]) == ORDER[:2]
    assert executor.decide(DECISIONS[:2]) == [] and executor.waiting() == 0


def test_the_total_order_executor_continues_after_a_snapshot_and_restored_ids() -> None:
    executor = TotalExecutor(2)
    executor.resume(Frontier((1, 0), frozenset()))
    executor.restore(ORDER[1])
    assert [executor.reached(index, write(99)) for index in range(4)] == [True, True, True, False]
    assert executor.decide(DECISIONS) == ORDER[2:]


def test_the_total_order_executor_reports_no_command_as_contended() -> None:
    executor = TotalExecutor(2)
    executor.learn(index_id(1), batch(((1, 0),)))
    executor.decide(DECISIONS[1:])
    assert executor.contended(run(((1, 0), (2, READ)), ((1, 0),))) == b"\0\0"


@pytest.mark.parametrize(
    ("id_", "order"), [(id_at(1, 1), 1), (index_id(2), 1), (index_id(0), 0), (index_id(1), (1, 1)), (index_id(1), "1")]
)
def test_the_total_order_executor_refuses_an_id_that_does_not_match_its_log_index(id_: Any, order: Any) -> None:
    with pytest.raises(ValueError, match="duty 7 of a protocol, Indices"):
        TotalExecutor(2).decide([(id_, write(1), order)])
