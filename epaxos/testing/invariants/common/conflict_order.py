"""Commands that conflict execute in the same order in every incarnation of every replica (I13).

The others may execute in any order, so their order must make no difference (I25).
"""

from collections import defaultdict
from collections.abc import Sequence

from epaxos.testing.checkers.commutation import difference
from epaxos.testing.checkers.record import Applied, Incarnation, Record, Ref
from epaxos.testing.invariants.base import FinalState, Invariant


class EqualOrder(Invariant):
    """Each key gets the same sequence of writes, and each read comes after the same number of them."""

    name = "equal_order"
    reason = "It is what replication means; and a restart that replays another order has changed acknowledged history."

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._writes: dict[bytes, list[Ref]] = defaultdict(list)
        self._reads: dict[tuple[bytes, Ref], tuple[int, Incarnation]] = {}
        self._done: dict[Incarnation, dict[bytes, int]] = defaultdict(lambda: defaultdict(int))
        """The number of writes of each key that an incarnation has executed."""

    def replaced(self, incarnation: Incarnation) -> None:
        self._done.pop(incarnation, None)

    def applied(self, incarnation: Incarnation, applied: Applied) -> None:
        done = self._done[incarnation]
        for ref, touches in zip(applied.refs, applied.touches, strict=True):
            for key, writes in touches:
                if writes:
                    self._write(incarnation, key, ref, done[key])
                    done[key] += 1
                else:
                    self._read(incarnation, key, ref, done[key])

    def _write(self, incarnation: Incarnation, key: bytes, ref: Ref, position: int) -> None:
        order = self._writes[key]
        if position == len(order):
            order.append(ref)
        elif order[position] != ref:
            raise self.no(f"write {position} of {key!r} is {ref} in {incarnation}, but {order[position]} elsewhere")

    def _read(self, incarnation: Incarnation, key: bytes, ref: Ref, position: int) -> None:
        elsewhere, where = self._reads.setdefault((key, ref), (position, incarnation))
        if elsewhere != position:
            raise self.no(f"{ref} reads {key!r} behind {position} writes in {incarnation}, but {elsewhere} in {where}")


class Commutation(Invariant):
    """Runs one replica's log on two new machines, and swaps the neighbours that do not conflict on the second."""

    name = "commutation"
    reason = "Replicas execute commands without a conflict in different orders, and only by chance in a harmful one."
    inside = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._due = 2
        """The length of a log that is judged next. It doubles, so all this costs two runs of the whole log."""

    def applied(self, incarnation: Incarnation, applied: Applied) -> None:
        if len(log := self.record.logs.get(incarnation, ())) >= self._due:
            self._due *= 2
            self._check(log)

    def finished(self, final: FinalState) -> None:
        self._check(max(self.record.logs.values(), key=len, default=()))

    def _check(self, log: Sequence[Applied]) -> None:
        make_machine, batches = self.record.make_machine, [applied.batch for applied in log]
        if make_machine is not None and (found := difference(make_machine, batches, reach=len(batches))):
            raise self.no(found)
