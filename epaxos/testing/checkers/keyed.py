"""Histories of commands on several keys, judged key by key.

Linearizability is local (Herlihy and Wing): a history is linearizable exactly if the history of each key is. A command
on several keys has a part in each key's history. Other checkers judge whether its parts took effect together.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from epaxos.testing.checkers.cycles import Anomaly
from epaxos.testing.checkers.kv_model import KvModel, hints, unseen
from epaxos.testing.checkers.linearizability import Operation, Verdict, check, follows
from epaxos.testing.checkers.record import Part

_MODEL = KvModel()


class Observed(NamedTuple):
    """One command as its client saw it. Times are of any unit, and no two of a history are equal."""

    name: str
    invoked: int
    returned: int | None
    """None if the outcome is unknown."""
    parts: Sequence[Part]
    results: Sequence[bytes | None]
    """The reply to each part, as far as the reply tells."""
    pure: bool
    place: int | None = None
    """Its place in the order of execution, if a replica reports one. That order is tried first."""


@dataclass(frozen=True, slots=True)
class Judgement:
    """The checker's findings about a history."""

    keys: int
    broken: Mapping[bytes, Sequence[Operation]] = field(default_factory=dict)
    """For each key whose history is not linearizable, its shortest beginning that is not, by the time of return."""
    undecided: Sequence[bytes] = ()
    """Keys whose history was too complex to judge."""
    anomaly: Anomaly | None = None
    """An anomaly among commands on several keys that no order explains. None if none was found or looked for."""

    @property
    def sound(self) -> bool:
        """True if nothing was found."""
        return not self.broken and self.anomaly is None


def judge(history: Iterable[Observed]) -> Judgement:
    """Judge whether the history of every key is linearizable. Leave out commands that were certainly not applied."""
    histories: dict[bytes, list[Operation]] = defaultdict(list)
    for one in history:
        for part, result in zip(one.parts, one.results, strict=True):
            histories[part.key].append(Operation(one.invoked, one.returned, part, result, one.pure, one.place))
    verdicts = {key: judge_key(operations) for key, operations in histories.items()}
    return Judgement(
        keys=len(histories),
        broken={key: shortest(histories[key]) for key, verdict in verdicts.items() if verdict is Verdict.BROKEN},
        undecided=[key for key, verdict in verdicts.items() if verdict is Verdict.UNDECIDED],
    )


def judge_key(history: Sequence[Operation]) -> Verdict:
    """Judge the history of one key, whose values are unique. The action of each operation is its `Part`."""
    if follows(history, None, _step):
        return Verdict.LINEARIZABLE
    unnoticed = unseen(history)
    useful = [op for position, op in enumerate(history) if position not in unnoticed]
    return check(useful, None, _step, hints(useful))


def shortest(history: Sequence[Operation]) -> list[Operation]:
    """Return the shortest beginning of a broken history that is broken. Its last operation is the one too many.

    An operation in flight at the end of a beginning has an unknown outcome there. So every beginning of a linearizable
    history is linearizable, and the search may halve.
    """
    returns = sorted(op.returned for op in history if op.returned is not None)
    low, high = 0, len(returns) - 1
    while low < high:
        middle = (low + high) // 2
        if judge_key(_until(history, returns[middle])) is Verdict.BROKEN:
            high = middle
        else:
            low = middle + 1
    return sorted(_until(history, returns[low]), key=lambda op: op.invoked if op.returned is None else op.returned)


def _until(history: Sequence[Operation], end: int) -> list[Operation]:
    begun = [op for op in history if op.invoked < end]
    return [
        op if op.returned is None or op.returned <= end else op._replace(returned=None, result=None) for op in begun
    ]


def _step(state: Any, operation: Operation) -> tuple[bool, Hashable]:
    assert isinstance(operation.action, Part)
    reply, after = _MODEL.step(state, operation.action)
    return operation.result is None or operation.result == reply, after
