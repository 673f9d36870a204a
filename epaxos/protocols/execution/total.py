"""The order of a protocol with one log: by index, 1, 2, 3, ….

Everything is ordered already, so keys do not matter here, and there is no compiled version.
"""

from collections.abc import Iterable, Sequence

from epaxos.command import Batch, Payload
from epaxos.ids import EPOCH, Frontier, InstanceId
from epaxos.packing import count_commands
from epaxos.protocols.execution.interface import SccIds
from epaxos.protocols.interface import Duty, Order


class TotalExecutor:
    """The executor of one epoch, for decisions whose order is a log index; see `interface.Executor`.

    Each SCC is one id, the `index_id` of its index.
    """

    def __init__(self, n: int) -> None:
        """The epoch has `n` voters. A frontier has a lane for each, although only the first is used."""
        self._unused = (0,) * (n - 1)
        self._index = 0
        """The highest executed index."""
        self._held: dict[int, InstanceId] = {}
        """Ids that are decided above a gap, by index."""

    def learn(self, id_: InstanceId, batch: Batch) -> None:
        """Do nothing: the keys of an undecided id do not matter in a log."""

    def decide(self, decisions: Sequence[tuple[InstanceId, Payload, Order]]) -> list[SccIds]:
        """See `Executor.decide`. Raises ValueError for an id that is not that of its index."""
        for id_, _, order in decisions:
            if id_ != (EPOCH, order, 0) or id_.slot < 1:
                raise ValueError(f"{id_} is decided at {order}, and is not the id of that index ({Duty.INDICES})")
            if id_.slot > self._index:
                self._held[id_.slot] = id_
        sccs: list[SccIds] = []
        while (next_ := self._held.pop(self._index + 1, None)) is not None:
            self._index += 1
            sccs.append([next_])
        return sccs

    def resume(self, frontier: Frontier) -> None:
        """See `Executor.resume`."""
        self._index = frontier.watermark[0]

    def restore(self, ids: Iterable[InstanceId]) -> None:
        """See `Executor.restore`. A log executes without gaps, so the highest id stands for all before it."""
        for id_ in ids:
            self._index = max(self._index, id_.slot)

    def executed(self) -> Frontier:
        """See `Executor.executed`."""
        return Frontier((self._index, *self._unused), frozenset())

    def missing(self) -> tuple[InstanceId, ...]:
        """Return nothing: a protocol with one log knows its gaps."""
        return ()

    def waiting(self) -> int:
        """See `Executor.waiting`."""
        return len(self._held)

    def reached(self, order: Order, batch: Batch) -> bool:
        """True if everything up to index `order` has executed. Index 0 is before all. Raises ValueError for any other
        value."""
        if not isinstance(order, int) or order < 0:
            raise ValueError(f"{order} is not a log index ({Duty.INDICES})")
        return order <= self._index

    def contended(self, packed: bytes) -> bytes:
        """Return a zero for each command: the log orders all commands, so none holds up another one of its batch."""
        return bytes(count_commands(packed))
