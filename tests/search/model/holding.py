"""A replica of the explorations in scopes with a checkpoint: it garbage-collects what a majority holds.

It does not execute. Whether the checkpoint has executed follows from the decisions, and the replica then holds the
state: nothing is written, since no replica crashes in these scopes.
"""

from functools import cache

from epaxos._ext.scc import GraphExecutor
from epaxos.command import Batch, Payload
from epaxos.engine.epochs.position import is_checkpoint, low_watermark_of
from epaxos.ids import InstanceId, ReplicaId, Vector
from epaxos.messages import Kept
from epaxos.protocols.epaxos.instance import Phase
from epaxos.protocols.interface import Checkpoint, GarbageCollect
from epaxos.quorums import quorums
from tests.search.model.site import NOW, Deliver, Event, Said, Site

KEPT = Kept(number=1, digest=0, deleted=0)
"""The message that a replica sends once it has executed the checkpoint."""


class HoldingSite(Site):
    """One replica in a scope with one checkpoint."""

    __slots__ = ("copies", "low_watermark")

    def __init__(self, me: ReplicaId, n: int) -> None:
        self.low_watermark: Vector | None = None
        """The low watermark of the checkpoint, once it has executed here."""
        self.copies: frozenset[ReplicaId] = frozenset()
        """The replicas that have executed it, as far as this one knows. It stays empty after garbage collection."""
        super().__init__(me, n, slow_disk=False, mortal=False, asked=True)

    def digest(self) -> bytes:
        return super().digest() + bytes(sorted(self.copies))

    def on_event(self, event: Event) -> list[Said]:
        if isinstance(event, Deliver) and event.message == KEPT:
            said = self._on_held(event.source)
        else:
            said = super().on_event(event)
        if self.low_watermark is None and (low_watermark := self._low_watermark()) is not None:
            self.low_watermark = low_watermark
            said += self._carry_out(self.protocol.step(NOW, Checkpoint(low_watermark=low_watermark)))
            said += [(peer, KEPT) for peer in range(self.n) if peer != self.me]
            said += self._on_held(self.me)
        return said

    def _low_watermark(self) -> Vector | None:
        decided = self.protocol.state.live.values()
        return _executed(
            self.n, frozenset((each.id, each.payload, each.dep) for each in decided if each.phase is Phase.COM)
        )

    def _on_held(self, replica: ReplicaId) -> list[Said]:
        """Note that a replica holds the state. Once a majority does, garbage-collect up to the low watermark."""
        if self.protocol.state.collected == self.low_watermark:
            return []
        self.copies |= {replica}
        if self.low_watermark is None or len(self.copies) < quorums(self.n).majority:
            return []
        self.copies = frozenset()
        return self._carry_out(self.protocol.step(NOW, GarbageCollect(low_watermark=self.low_watermark)))


@cache
def _executed(n: int, decided: frozenset[tuple[InstanceId, Payload, Vector]]) -> Vector | None:
    """Return the low watermark of the checkpoint if it executes with these decisions."""
    sccs = GraphExecutor(n).decide(sorted(decided))
    ran = {id_ for scc in sccs for id_ in scc}
    for id_, payload, dep in decided:
        if id_ in ran and isinstance(payload, Batch) and is_checkpoint(payload):
            low_watermark = low_watermark_of(dep, None)
            assert isinstance(low_watermark, tuple)
            return low_watermark
    return None
