"""The interface of an executor, which turns decisions into one order of SCCs for the engine.

An executor is pure and never waits. It knows ids, the keys they touch and their order, not how they were decided. The
order of conflicting commands depends on the decisions alone, never on their order of arrival. Ids of one SCC run in
the order of `InstanceId`.
"""

from collections.abc import Iterable, Sequence
from typing import Final, Protocol as Interface

from epaxos.command import Batch, Payload
from epaxos.ids import Frontier, InstanceId
from epaxos.protocols.interface import Order

SccIds = list[InstanceId]
"""The unit of execution, of applied records and of restarts: a whole strongly connected component."""

GAPS_MAX: Final = 1024
"""The most unknown ids of a lane, the lowest first, that an executor reports at a time. With a smaller number a replica
that was away learns the lane in more rounds; with a larger one every round makes a longer list."""


class Executor(Interface):
    """`GraphExecutor(n)` orders by dependencies, `TotalExecutor(n)` by index."""

    def learn(self, id_: InstanceId, batch: Batch) -> None:
        """Learn the keys of the undecided `id_`. Idempotent, and ignored once `id_` is decided or executed.

        Ids that this unblocks come out of the next `decide`, which may be empty.
        """

    def decide(self, decisions: Sequence[tuple[InstanceId, Payload, Order]]) -> list[SccIds]:
        """Take decisions. Return the SCCs that may execute now, in order; they count as executed.

        A repeated decision is ignored, also for an executed id. Raises ValueError for an order of the wrong shape.
        """

    def resume(self, frontier: Frontier) -> None:
        """Mark everything in `frontier` as executed in an earlier incarnation. Only before the first `restore` or
        `decide`.

        Afterwards all is as if each of its ids had been restored, but its watermark costs nothing, however high.
        """

    def restore(self, ids: Iterable[InstanceId]) -> None:
        """Mark ids as executed in an earlier incarnation. Only before the first `decide`."""

    def executed(self) -> Frontier:
        """Return the ids that were returned as executed, or restored."""

    def missing(self) -> tuple[InstanceId, ...]:
        """Return the unknown and undecided ids that decided ones depend on directly. Sorted."""

    def waiting(self) -> int:
        """Return the number of ids that are decided and not executed."""

    def reached(self, order: Order, batch: Batch) -> bool:
        """True if everything up to `order` that conflicts with `batch` is known and has executed."""

    def contended(self, packed: bytes) -> bytes:
        """Return one byte for each command of `packed`: 1 if one of its keys has a known, unexecuted, conflicting
        predecessor."""
