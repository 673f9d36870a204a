"""A read that finds an expired key gets no reply. `Replies` queues it again, as a write that removes the key.

Say that k expires at 12:00:00, and A's clock is a little ahead of B's. If A just replied that k is gone, the client's
next read, at B, could show k again.
"""

from collections.abc import Iterable

from epaxos.command import HEADER, Batch
from epaxos.machines.interface import Expiry, Unanswered
from epaxos.packing import cut_packed, may_overtake


def needs_single_replies(expiry: Expiry, batch: Batch) -> bool:
    """True if a read of this batch may have to wait with an earlier read that finds an expired key.

    Holding it back needs a separate reply for each command, which is slower. That is needless if each read has only one
    key, since then all reads of a key find it expired, or none does.
    """
    return expiry.has_expires() and may_overtake(batch.data, HEADER.size)


def fill_stale(expiry: Expiry, batch: Batch, replies: bytes, unanswered: Iterable[Unanswered]) -> bytes:
    """Insert the missing replies of stale reads. Those must work without a quorum, so expired keys count as absent."""
    parts: list[bytes] = []
    start = 0
    for missed in unanswered:
        packed = cut_packed(batch.data, missed.at, 1, HEADER.size)
        parts += replies[start : missed.offset], expiry.read_unexpired(batch.with_commands(packed))
        start = missed.offset
    return b"".join((*parts, replies[start:]))
