"""The order of a protocol with one log: by index, 1, 2, 3, ….

Everything is ordered already, so keys do not matter here, and there is no compiled version.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from epaxos.command import Batch, Payload
from epaxos.execution.interface import SccIds
from epaxos.ids import Frontier, InstanceId, Watermarks
from epaxos.packing import count_commands
from epaxos.protocols.interface import Order


class TotalExecutor:
    """The executor of one epoch with `n` lanes, for decisions whose order is a log index; see `interface.Executor`.

    Each SCC is one id. Restored ids stand for the first indices.
    """

    def __init__(self, n: int) -> None:
        """`n` lanes, at least one: members that may give ids to what the log orders."""
        self._executed = Watermarks(n)
        self._index = 0
        """The number of executed ids, which is the highest executed index."""
        self._held: dict[int, InstanceId] = {}
        """Ids that are decided above a gap, by index."""
        self._indices: dict[InstanceId, int] = {}
        """The indices of `_held`, by id."""
        self._begun = False

    def learn(self, id_: InstanceId, batch: Batch) -> None:
        """Check the id. The keys of an undecided id do not matter in a log. Raises ValueError as for a decision."""
        self._executed.place(id_)

    def decide(self, decisions: Sequence[tuple[InstanceId, Payload, Order]]) -> list[SccIds]:
        """See `Executor.decide`.

        Raises ValueError for an index that is not a positive integer or that belongs to another id, before it takes any
        decision.
        """
        ids: dict[int, InstanceId] = {}
        indices: dict[InstanceId, int] = {}
        for id_, _, order in decisions:
            lane, slot = self._executed.place(id_)
            if not isinstance(order, int) or order < 1:
                raise ValueError(f"{order} is not a log index")
            if self._executed.has(lane, slot):
                continue
            occupant = self._held.get(order) or ids.setdefault(order, id_)
            index = self._indices.get(id_) or indices.setdefault(id_, order)
            if order <= self._index or occupant != id_ or index != order:
                raise ValueError(f"{id_} is decided at index {order}, and one of the two otherwise")
        self._begun = True
        self._held |= ids
        self._indices |= indices
        sccs: list[SccIds] = []
        while (next_ := self._held.pop(self._index + 1, None)) is not None:
            del self._indices[next_]
            self._executed.add(next_.lane, next_.slot)
            self._index += 1
            sccs.append([next_])
        return sccs

    def resume(self, frontier: Frontier) -> None:
        """See `Executor.resume`. Raises ValueError when it comes too late, and for a frontier of other lanes."""
        if self._begun or self._index:
            raise ValueError("resumed after the first restored id or decision")
        self._executed.restore(frontier)
        self._index = self._executed.count()

    def restore(self, ids: Iterable[InstanceId]) -> None:
        """See `Executor.restore`. ValueError after the first `decide`."""
        if self._begun:
            raise ValueError("restored after the first decision")
        for id_ in ids:
            lane, slot = self._executed.place(id_)
            if not self._executed.has(lane, slot):
                self._executed.add(lane, slot)
                self._index += 1

    def executed(self) -> Frontier:
        """See `Executor.executed`."""
        return self._executed.frontier()

    def missing(self) -> tuple[InstanceId, ...]:
        """Return nothing: a gap is an index, and its id is not known before it is decided."""
        return ()

    def waiting(self) -> int:
        """See `Executor.waiting`."""
        return len(self._held)

    def reached(self, order: Order, batch: Batch) -> bool:
        """True if everything up to index `order` has executed. Index 0 is before all. Raises ValueError for any other
        value."""
        if not isinstance(order, int) or order < 0:
            raise ValueError(f"{order} is not a log index")
        return order <= self._index

    def contended(self, packed: bytes) -> bytes:
        """Return a zero for each command: the log orders all commands, so none holds up another one of its batch."""
        return bytes(count_commands(packed))
