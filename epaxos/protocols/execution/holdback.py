"""An executor that takes SCCs back, so that execution can wait between two of them (`Applier.must_wait`).

Holding back decisions would not do. One decision may unblock any number of SCCs, which the executor returns together.
"""

from collections.abc import Iterable, Sequence
from itertools import chain

from epaxos.command import Batch, Payload
from epaxos.ids import Frontier, InstanceId
from epaxos.packing import count_commands
from epaxos.protocols.execution.interface import Executor, SccIds
from epaxos.protocols.interface import Order


class Holdback:
    """An `Executor` around another. To all who ask, the `held` SCCs are decided and have not executed.

    Say that `SET k new` is held here, and another replica has answered it. If it counted as executed, a read of k would
    be served from a state that lacks it. And a snapshot or a peer's pull would skip it for good.
    """

    def __init__(self, inner: Executor) -> None:
        self._inner = inner
        self.held: list[SccIds] = []
        """The SCCs that `decide` has returned and the caller has given back. The next `decide` returns them first."""

    def learn(self, id_: InstanceId, batch: Batch) -> None:
        self._inner.learn(id_, batch)

    def decide(self, decisions: Sequence[tuple[InstanceId, Payload, Order]]) -> list[SccIds]:
        held, self.held = self.held, []
        return held + self._inner.decide(decisions)

    def resume(self, frontier: Frontier) -> None:
        self._inner.resume(frontier)

    def restore(self, ids: Iterable[InstanceId]) -> None:
        self._inner.restore(ids)

    def executed(self) -> Frontier:
        return self._inner.executed().without(chain.from_iterable(self.held))

    def missing(self) -> tuple[InstanceId, ...]:
        return self._inner.missing()

    def waiting(self) -> int:
        return self._inner.waiting() + sum(map(len, self.held))

    def reached(self, order: Order, batch: Batch) -> bool:
        return not self.held and self._inner.reached(order, batch)

    def contended(self, packed: bytes) -> bytes:
        """As `Executor.contended`. The inner executor has forgotten the keys of held SCCs, so every key counts."""
        return b"\1" * count_commands(packed) if self.held else self._inner.contended(packed)
