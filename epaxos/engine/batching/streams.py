"""Keeps the order of a connection across batches: its commands on one key take effect as sent, reads included.

- A logged command waits in the queue while an earlier conflicting one is in an undecided batch, since that batch may
  be given up and proposed again later.
- It also waits until every earlier read of its keys is answered. That read may find an expired key and be proposed
  again. And the log gives two reads no order, so a write of another client may execute between them either way.
- An unlogged read does not wait in the queue for earlier reads, which would cost it a second round trip. It asks its
  quorum at once, and is *deferred* if the answers come first: it reads the state only after those reads. The state of a
  replica never goes back, so it finds nothing older. A stale read is deferred in the same way.
- A published message implies all that its connection did before. So it waits until every earlier command of its
  connection has executed, or shares a batch with it. Decided is not enough: an undecided command that conflicts with
  the earlier one may still be ordered before it, and after the commands of a receiver of the message.

`Admission`, `InFlight` and `StaleReads` consult these rules. `engine/apply/replies.py` keeps the order within a batch.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from epaxos.command import HEADER
from epaxos.engine.batching.slices import READS, CommandSlice, ProposedBatch
from epaxos.engine.submission import NO_CLIENT
from epaxos.packing import conflicting, exclusive_run, firm_reads, read_mask


class Streams(dict[int, dict[ProposedBatch, list[CommandSlice]]]):
    """For each connection: its unanswered batches, each with the connection's slices in it, in order."""

    def __init__(self, queued: Mapping[int, Collection[CommandSlice]]) -> None:
        """`queued` has the slices of each connection that wait for a batch."""
        super().__init__()
        self._queued = queued

    def enter(self, proposed: ProposedBatch) -> None:
        """Add a batch that is proposed."""
        for piece in proposed.pieces:
            if piece.stream in self:
                self[piece.stream].setdefault(proposed, []).append(piece)
            else:
                self[piece.stream] = {proposed: [piece]}

    def leave(self, proposed: ProposedBatch) -> None:
        """Remove a batch that is answered."""
        for stream in {piece.stream for piece in proposed.pieces}:
            if len(self[stream]) == 1:
                del self[stream]
            else:
                del self[stream][proposed]

    def must_wait(self, piece: CommandSlice, kind: int, ahead: Mapping[int, list[bytes]], *, tells: bool) -> bool:
        """True if a slice may not join the next batch of this kind.

        `ahead` has the packed commands of its connection's earlier waiting slices, by where they go. `tells` is true if
        the slice publishes a message.
        """
        for other, runs in ahead.items():
            if other != kind and (tells or overlaps(runs, piece.run)):
                return True
        run = piece.run if kind & READS else exclusive_run(piece.run)
        for proposed, pieces in self.get(piece.stream, {}).items():
            if proposed.kind & kind & READS:  # `deferred` orders two unlogged reads
                continue
            if pieces[0].precedes(piece) and (tells or _blocks(proposed, pieces, piece, run)):
                return True
        return False

    def deferred(self, proposed: ProposedBatch) -> list[CommandSlice]:
        """Return the slices of a batch of reads that may not read the state yet."""
        found: list[CommandSlice] = []
        for piece in proposed.pieces:
            if piece.waiter is None or (len(self[piece.stream]) == 1 and piece.stream not in self._queued):
                continue
            if self.is_behind(piece, proposed) or (found and _follows(piece, found)):
                found.append(piece)
        return found

    def is_behind(self, piece: CommandSlice, own: ProposedBatch | None = None) -> bool:
        """True if a client awaits an earlier command of this connection on a key of this slice, outside the batch
        `own`.
        """
        for proposed, pieces in self.get(piece.stream, {}).items():
            if proposed is not own and pieces[0].order <= piece.order and _follows(piece, pieces):
                return True
        return piece.stream in self._queued and _follows(piece, self._queued[piece.stream])

    def has_earlier(self, piece: CommandSlice) -> bool:
        """True if an earlier command of this connection waits or is in flight, whatever its keys."""
        firsts = [pieces[0] for pieces in self.get(piece.stream, {}).values()]
        return any(each.precedes(piece) for each in (*firsts, *self._queued.get(piece.stream, ())))


def overlaps(runs: Iterable[bytes], run: bytes) -> bool:
    """True if one of `runs` conflicts with `run`, or reads a key that `run` reads."""
    exclusive = exclusive_run(run)
    return any(conflicting(each, exclusive) for each in runs)


def _follows(piece: CommandSlice, others: Iterable[CommandSlice]) -> bool:
    earlier = (each for each in others if each.stream == piece.stream and each.precedes(piece))
    return overlaps((each.run for each in earlier if each.waiter not in (None, NO_CLIENT)), piece.run)


def _blocks(proposed: ProposedBatch, pieces: list[CommandSlice], piece: CommandSlice, run: bytes) -> bool:
    if len(pieces) > 1 and not conflicting(proposed.batch.data, run, HEADER.size):  # one call instead of many
        return False
    return any(
        not proposed.decided or any(read_mask(before.run))
        for before in pieces
        if conflicting(before.run, run) and before.precedes(piece)
    )


def firm(pieces: list[CommandSlice]) -> list[bytes]:
    """Return each slice's packed commands, such that no write overtakes an earlier read of its connection."""
    written: dict[int, set[int]] = {}
    runs = [firm_reads(piece.run, written.setdefault(piece.stream, set())) for piece in reversed(pieces)]
    return runs[::-1]
