"""Checks whether a history is linearizable: Wing and Gong's search with Lowe's memory of configurations.

The history of one object is a set of operations with the times of their invocation and return. An operation of unknown
outcome has no return: it may take effect at any time after its invocation, or never. The search takes operations that
were invoked and not yet taken, as long as no other one has returned in the meantime. It remembers what was taken and
the state it led to, so that it visits no configuration twice.

The search is exponential in the worst case. Callers keep the operations on one object to a few hundred, and give hints
or a likely order, which is tried first. After a number of steps the search gives up.
"""

import enum
from collections.abc import Callable, Hashable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple

STEPS_MAX: Final = 200_000
"""The most steps of one search. Far below, complex histories stay undecided; far above, one of them takes minutes."""


class Operation(NamedTuple):
    """One operation on one object."""

    invoked: int
    returned: int | None
    """None if the outcome is unknown. `result` has no meaning then."""
    action: Hashable
    result: Hashable = None
    pure: bool = False
    """True if it never changes the state, whatever the state is."""
    place: int | None = None
    """Its place in an order that a replica reports, if any. That order is tried first, and never trusted."""


class Verdict(enum.Enum):
    """The result of the search for a linearization."""

    LINEARIZABLE = "linearizable"
    BROKEN = "broken"
    UNDECIDED = "undecided"
    """The search gave up."""


Step = Callable[[Any, Operation], tuple[bool, Any]]
"""(state, operation) -> (True if its result is possible in this state, the state afterwards). States are hashable.

For an operation that did not return, every result is possible.
"""


def _always(state: Any) -> bool:
    return True


class Hints(NamedTuple):
    """Facts about an object beyond its steps. True hints make the search shorter and never change its verdict."""

    viable: Callable[[Any], bool] = _always
    """May return False for a state that no linearization passes through."""
    needed: Mapping[Hashable, int] = MappingProxyType({})
    """For states that never come back once they were left: the operations that fit in no other state, as bits by
    position."""


NO_HINTS: Final = Hints()


def check(
    operations: Sequence[Operation],
    initial: Hashable,
    step: Step,
    hints: Hints = NO_HINTS,
    steps_max: int = STEPS_MAX,
) -> Verdict:
    """Judge the history of one object that starts as `initial`.

    Times must differ from each other. An operation precedes another if it returned before the other was invoked.
    """
    if follows(operations, initial, step):
        return Verdict.LINEARIZABLE
    return _Search(operations, step, hints, steps_max).run(initial)


def follows(operations: Sequence[Operation], initial: Hashable, step: Step) -> bool:
    """True if the reported order is a linearization. Operations that never change the state go wherever they fit.

    A change takes effect as late as it can: when it returns, or when something after it does. If any moments explain
    the history in this order, these do.
    """
    changes = [(op.place, index) for index, op in enumerate(operations) if op.place is not None and not op.pure]
    turns = iter(sorted(changes))
    events = [(op.invoked, index, False) for index, op in enumerate(operations)]
    events += [(op.returned, index, True) for index, op in enumerate(operations) if op.returned is not None]
    state, begun, waiting = initial, set[int](), set[int]()
    for _, index, returns in sorted(events):
        if not returns:
            begun.add(index)
            if operations[index].returned is not None and not _fits(operations[index], state, step):
                waiting.add(index)
        while returns and index in waiting:  # it has returned, so those in front of it have taken effect
            _, turn = next(turns, (None, None))
            if turn is None or turn not in begun:
                return False
            fits, state = step(state, operations[turn])
            if not fits:
                return False
            waiting = {each for each in waiting if each != turn and not _fits(operations[each], state, step)}
    return True


def _fits(operation: Operation, state: Hashable, step: Step) -> bool:
    return operation.pure and step(state, operation)[0]


class _Search:
    """The events of a history in a doubly linked list, from which taken operations are lifted."""

    def __init__(self, operations: Sequence[Operation], step: Step, hints: Hints, steps_max: int) -> None:
        self._operations = operations
        self._step = step
        self._viable = hints.viable
        self._needed = hints.needed
        self._steps_max = steps_max
        events: list[tuple[int, int, bool]] = []
        for index, op in enumerate(operations):
            if op.returned is not None:
                events.append((op.returned, index, False))
            if op.returned is not None or not op.pure:
                events.append((op.invoked, index, True))
        events.sort()
        size = len(events)
        # event 0 is the head of the list, event size+1 its end
        self._of = [-1] + [index for _, index, _ in events] + [-1]
        self._is_call = [False] + [call for _, _, call in events] + [False]
        self._next = list(range(1, size + 2)) + [0]
        self._prev = [0] + list(range(size + 1))
        self._return_at = [0] * len(operations)
        for at, (_, index, call) in enumerate(events, 1):
            if not call:
                self._return_at[index] = at
        self._end = size + 1

    def _lift(self, call: int) -> None:
        back = self._return_at[self._of[call]]
        for at in (call, back) if back else (call,):
            before, after = self._prev[at], self._next[at]
            self._next[before], self._prev[after] = after, before

    def _unlift(self, call: int) -> None:
        back = self._return_at[self._of[call]]
        for at in (back, call) if back else (call,):
            self._next[self._prev[at]] = at
            self._prev[self._next[at]] = at

    def _may_go(self, state: Hashable, after: Hashable, taken: int) -> bool:
        """True if nothing is lost by going from `state` to `after` with these operations taken."""
        return after == state or (not self._needed.get(state, 0) & ~taken and self._viable(after))

    def run(self, initial: Hashable) -> Verdict:
        """Search until nothing that returned is left, or every way is a dead end."""
        unreturned = sum(1 for op in self._operations if op.returned is not None)
        taken, state = 0, initial
        seen = {(taken, state)}
        # (event of the call, state before it, True if it was certain to be right)
        path: list[tuple[int, Hashable, bool]] = []
        at = self._next[0]
        for _ in range(self._steps_max):
            if not unreturned:
                return Verdict.LINEARIZABLE
            if at != self._end and self._is_call[at]:
                op = self._operations[self._of[at]]
                fits, after = self._step(state, op)
                mark = taken | 1 << self._of[at]
                if fits and (mark, after) not in seen and self._may_go(state, after, mark):
                    seen.add((mark, after))
                    path.append((at, state, op.pure))
                    taken, state = mark, after
                    unreturned -= op.returned is not None
                    self._lift(at)
                    at = self._next[0]
                else:
                    at = self._next[at]
                continue
            # Something returned that cannot have taken effect yet. Undo up to the last real choice. A pure operation
            # that fits is not one: if the rest can be completed at all, then also with it in this place.
            while True:
                if not path:
                    return Verdict.BROKEN
                call, state, certain = path.pop()
                taken &= ~(1 << self._of[call])
                unreturned += self._operations[self._of[call]].returned is not None
                self._unlift(call)
                if not certain:
                    break
            at = self._next[call]
        return Verdict.UNDECIDED
