"""Keeps the order of a connection across batches: its commands on one key take effect as sent, reads included.

- A logged command waits in the queue while an earlier conflicting one is in an undecided batch, since that batch may
  be given up and proposed again later. After a pipelined `SET k 1` and `SET k 2`, the key would then be 1.
- It also waits until every earlier read of its keys is answered. That read may find an expired key and be proposed
  again. And the log gives two reads no order, so a write of another client may execute between them either way.
- An unlogged read does not wait in the queue for earlier reads, which would cost it a second round trip. It asks its
  quorum at once, and is *deferred* if the answers come first: it reads the state only after those reads. The state of a
  replica never goes back, so it finds nothing older. A stale read is deferred in the same way.
- A published message implies all that its connection did before. So it waits until every earlier command of its
  connection has executed, or shares a batch with it. Decided is not enough: an undecided command that conflicts with
  the earlier one may still be ordered before it, and after the commands of a receiver of the message.
- A logged command stays behind the earlier leased writes of its connection, whatever its keys (LW5). Without leases,
  a client that has seen the later command asks a quorum, and that has got the earlier write first. A leaseholder asks
  no quorum. So a client could read a new version number, and then the old data at a distant holder. The command shares
  the batch of those writes, or waits for the same holders, or waits in the queue until they have executed.

`Admission`, `InFlight` and `StaleReads` consult these rules. `engine/apply/replies.py` keeps the order within a batch.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from itertools import chain

from epaxos.command import HEADER
from epaxos.engine.batching.slices import READS, CommandSlice, ProposedBatch
from epaxos.engine.submission import NO_CLIENT
from epaxos.packing import as_exclusive, conflicting, firm_reads, read_mask


class Connections(dict[int, dict[ProposedBatch, list[CommandSlice]]]):
    """For each connection: its unanswered batches, each with the connection's slices in it, in order."""

    def __init__(self, queued: Mapping[int, Collection[CommandSlice]]) -> None:
        """`queued` has the slices of each connection that wait for a batch."""
        super().__init__()
        self._queued = queued

    def enter(self, proposed: ProposedBatch) -> None:
        """Add a batch that is proposed."""
        for slice_ in proposed.slices:
            if slice_.connection_id in self:
                self[slice_.connection_id].setdefault(proposed, []).append(slice_)
            else:
                self[slice_.connection_id] = {proposed: [slice_]}

    def leave(self, proposed: ProposedBatch) -> None:
        """Remove a batch that is answered."""
        for connection_id in {slice_.connection_id for slice_ in proposed.slices}:
            if len(self[connection_id]) == 1:
                del self[connection_id]
            else:
                del self[connection_id][proposed]

    def must_wait(self, slice_: CommandSlice, kind: int, ahead: Mapping[int, list[bytes]], *, publishes: bool) -> bool:
        """True if a slice may not join the next batch of this kind.

        `ahead` has the packed commands of its connection's earlier waiting slices, by where they go. `publishes` is
        true if the slice publishes a message.
        """
        for other, packed_parts in ahead.items():
            if other != kind and (publishes or overlaps(packed_parts, slice_.packed)):
                return True
        packed = slice_.packed if kind & READS else as_exclusive(slice_.packed)
        for proposed, slices in self.get(slice_.connection_id, {}).items():
            if proposed.kind & kind & READS:  # `deferred` orders two unlogged reads
                continue
            if slices[0].precedes(slice_) and (publishes or _blocks(proposed, slices, slice_, packed)):
                return True
        return False

    def awaited_holders(self, slice_: CommandSlice) -> int:
        """Return the leaseholders that the earlier unanswered batches of the slice's connection wait for (LW5)."""
        holders = 0
        for proposed, slices in self.get(slice_.connection_id, {}).items():
            if slices[0].order <= slice_.order:
                holders |= proposed.holders
        return holders

    def deferred(self, proposed: ProposedBatch) -> list[CommandSlice]:
        """Return the slices of a batch of reads that may not read the state yet."""
        found: list[CommandSlice] = []
        for slice_ in proposed.slices:
            if slice_.waiter is None or (
                len(self[slice_.connection_id]) == 1 and slice_.connection_id not in self._queued
            ):
                continue
            if self.is_behind(slice_, proposed) or (found and _follows(slice_, found)):
                found.append(slice_)
        return found

    def is_behind(self, slice_: CommandSlice, own: ProposedBatch | None = None) -> bool:
        """True if a client awaits an earlier command of this connection on a key of this slice, outside the batch
        `own`.
        """
        for proposed, slices in self.get(slice_.connection_id, {}).items():
            if proposed is not own and slices[0].order <= slice_.order and _follows(slice_, slices):
                return True
        return slice_.connection_id in self._queued and _follows(slice_, self._queued[slice_.connection_id])

    def has_earlier(self, slice_: CommandSlice) -> bool:
        """True if an earlier command of this connection waits or is in flight, whatever its keys."""
        firsts = (slices[0] for slices in self.get(slice_.connection_id, {}).values())
        return any(each.precedes(slice_) for each in chain(firsts, self._queued.get(slice_.connection_id, ())))


def overlaps(packed_parts: Iterable[bytes], packed: bytes) -> bool:
    """True if one of `packed_parts` conflicts with `packed`, or reads a key that `packed` reads."""
    exclusive = as_exclusive(packed)
    return any(conflicting(each, exclusive) for each in packed_parts)


def _follows(slice_: CommandSlice, others: Iterable[CommandSlice]) -> bool:
    earlier = (each for each in others if each.connection_id == slice_.connection_id and each.precedes(slice_))
    return overlaps((each.packed for each in earlier if each.waiter not in (None, NO_CLIENT)), slice_.packed)


def _blocks(proposed: ProposedBatch, slices: list[CommandSlice], slice_: CommandSlice, packed: bytes) -> bool:
    if len(slices) > 1 and not conflicting(proposed.batch.data, packed, HEADER.size):  # one call instead of many
        return False
    return any(
        not proposed.decided or any(read_mask(before.packed))
        for before in slices
        if conflicting(before.packed, packed) and before.precedes(slice_)
    )


def firm(slices: list[CommandSlice]) -> list[bytes]:
    """Return each slice's packed commands, such that no write overtakes an earlier read of its connection."""
    written: dict[int, set[int]] = {}
    packed_parts = [
        firm_reads(slice_.packed, written.setdefault(slice_.connection_id, set())) for slice_ in reversed(slices)
    ]
    return packed_parts[::-1]
