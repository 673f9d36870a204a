"""Commands that conflict execute in the same order in every life of every replica (I13)."""

from __future__ import annotations

from collections import defaultdict

from epaxos.testing.checkers.record import Applied, Life, Record, Ref
from epaxos.testing.invariants.base import Invariant


class EqualOrder(Invariant):
    """Each key gets the same sequence of writes, and each read comes behind the same number of them."""

    name = "equal_order"
    reason = "It is what replication means; and a restart that replays another order has changed acknowledged history."

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._writes: dict[bytes, list[Ref]] = defaultdict(list)
        self._reads: dict[tuple[bytes, Ref], tuple[int, Life]] = {}
        self._done: dict[Life, dict[bytes, int]] = defaultdict(lambda: defaultdict(int))
        """The number of writes of each key that a life has executed."""

    def replaced(self, life: Life) -> None:
        self._done.pop(life, None)

    def applied(self, life: Life, applied: Applied) -> None:
        done = self._done[life]
        for ref, touches in zip(applied.refs, applied.touches, strict=True):
            for key, writes in touches:
                if writes:
                    self._write(life, key, ref, done[key])
                    done[key] += 1
                else:
                    self._read(life, key, ref, done[key])

    def _write(self, life: Life, key: bytes, ref: Ref, position: int) -> None:
        order = self._writes[key]
        if position == len(order):
            order.append(ref)
        elif order[position] != ref:
            raise self.no(f"write {position} of {key!r} is {ref} in {life}, but {order[position]} elsewhere")

    def _read(self, life: Life, key: bytes, ref: Ref, position: int) -> None:
        elsewhere, where = self._reads.setdefault((key, ref), (position, life))
        if elsewhere != position:
            raise self.no(f"{ref} reads {key!r} behind {position} writes in {life}, but {elsewhere} in {where}")
