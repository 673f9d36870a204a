"""Decides whether a slice fits in memory, when its turn for a batch has come.

No replica can refuse a proposed command. A command that does not fit would crash all replicas, and would crash them
again at each restart. The estimate is made as late as possible, since the commands before a slice change both the state
and the free memory.

A slice that may need `LARGE_BYTES` is *large*. Together, the large slices in flight may need at most this replica's
*share* of the spare memory. Further large slices wait. A command that needs more than the share is proposed while no
other large slice is in flight, or is rejected.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Final

from epaxos.engine.batching.in_flight import InFlight
from epaxos.engine.batching.queue import Queue
from epaxos.engine.batching.slices import CommandSlice
from epaxos.engine.submission import Cleanup
from epaxos.errors import Rejected
from epaxos.packing import cut_packed, keys_read, read_mask

LARGE_BYTES: Final = 1 << 14
MEASURED_BYTES: Final = 1 << 20
"""Commands that need less memory than this are always taken to fit.

So clients can pop and read data in small pages, however full the replica is.
"""


class Headroom:
    """The memory rules of admission. `MemoryPressure` keeps the public attributes up to date."""

    def __init__(self, queue: Queue, in_flight: InFlight) -> None:
        self.share_bytes = 0
        """The memory that this replica's large slices in flight may need together, or 0 without a memory limit."""
        self.has_room: Callable[[int], bool] = lambda size_bytes: True
        """See `MemoryFull.has_room`."""
        self.refusal: Rejected | None = None
        """The rejection of commands that may need memory, or None while no replica is at its memory limit."""
        self.passes: Callable[[bytes], bytes] = read_mask
        """Returns a byte for each command: 1 if `refusal` does not apply to it."""
        self._queue = queue
        self._in_flight = in_flight
        self._taken_bytes = 0
        """The memory of the large slices that are in flight, or that this pass has admitted."""
        self._largest: dict[int, tuple[int, CommandSlice]] = {}
        """For each connection: the unanswered write slice that needs most bytes per command, as (bytes, slice)."""

    def begin_pass(self) -> None:
        """Forget the slices that have been answered since the last pass over the queue."""
        self._taken_bytes = self._in_flight.growing
        if self._largest:
            self._largest = {id_: each for id_, each in self._largest.items() if each[1].packed}

    def lack(self, packed: bytes) -> Rejected | None:
        """For reads that this replica answers at once: return None if their replies fit in memory, else a rejection."""
        return self._lack(self._queue.context.growth(packed), 0) if self.share_bytes else None

    def fitting(self, slice_: CommandSlice) -> bytes:
        """Choose as many reads of a slice as fit in memory together, smallest first. Return a byte for each: 1 or 0.

        It is not enough that each fits alone, since no reply is sent before the turn ends.
        """
        sizes = [self._queue.context.growth(cut_packed(slice_.packed, at, 1)) for at in range(slice_.count)]
        order = sorted(range(slice_.count), key=sizes.__getitem__)
        totals = list(accumulate(sorted(sizes)))
        chosen = set(order[: bisect_left(totals, 1, key=lambda total: bool(self._lack(total, 0)))])
        return bytes(at in chosen for at in range(slice_.count))

    def admit(self, slice_: CommandSlice) -> bool | Sequence[CommandSlice]:
        """Return True if the slice may be proposed, False if it must wait, or the slices that take its place.

        The replacements are the two halves of the slice, or what is left of it after some commands are rejected.
        """
        if slice_.growth and self._must_wait(slice_):
            return False
        if slice_.is_repeated:
            return True
        added_bytes = self._queue.context.growth(slice_.packed)
        needed_bytes = len(slice_.packed) + added_bytes
        feared_bytes = self._feared_bytes(slice_, added_bytes) if added_bytes or slice_.growth else 0
        if needed_bytes < LARGE_BYTES and feared_bytes < LARGE_BYTES:
            slice_.growth = 0
            return True
        slice_.growth = max(needed_bytes, feared_bytes)
        slice_.awaits_earlier = feared_bytes > needed_bytes + self.share_bytes // 4
        return not slice_.awaits_earlier and self._admit_large(slice_, added_bytes)

    def _admit_large(self, slice_: CommandSlice, added_bytes: int) -> bool | Sequence[CommandSlice]:
        if self.refusal and not isinstance(slice_.waiter, Cleanup) and not all(mask := self.passes(slice_.packed)):
            return self._reject(slice_, self.refusal, mask)  # it was queued before a replica reached its limit
        if slice_.count > 1 and slice_.growth > self.share_bytes // 4:
            return self._halve(slice_)
        if self._must_wait(slice_):
            return False
        if lack := self._lack(added_bytes, self._taken_bytes):
            return self._halve(slice_) if slice_.count > 1 else self._reject(slice_, lack, b"\0")
        self._taken_bytes += slice_.growth
        each_bytes = (len(slice_.packed) + added_bytes) // slice_.count
        if each_bytes >= self._largest.get(slice_.connection_id, (LARGE_BYTES,))[0] and not keys_read(slice_.packed):
            self._largest[slice_.connection_id] = each_bytes, slice_
        return True

    def _feared_bytes(self, slice_: CommandSlice, added_bytes: int) -> int:
        """Return what a slice may need once the earlier commands of its connection have executed.

        A client pipelines a `ZUNIONSTORE` and a hundred copies of its result. The copies have no source yet, so their
        estimate is 0. Each copy is therefore assumed to need as much as the union.

        If a slice was halved, its second half also keeps its part of the whole slice's estimate. That estimate took
        account of the keys that the first half creates.
        """
        each_bytes = self._largest.get(slice_.connection_id, (0,))[0] if added_bytes else 0
        feared_bytes = max(slice_.growth, each_bytes * slice_.count)
        return feared_bytes if feared_bytes and self._in_flight.connections.has_earlier(slice_) else 0

    def _must_wait(self, slice_: CommandSlice) -> bool:
        if slice_.awaits_earlier:
            return self._in_flight.connections.has_earlier(slice_)
        if self._taken_bytes and slice_.count == 1 and slice_.growth > self.share_bytes:
            self._taken_bytes = self.share_bytes  # later large slices wait too, or this one would never be alone
        return self._taken_bytes >= self.share_bytes

    def _lack(self, added_bytes: int, taken_bytes: int) -> Rejected | None:
        if added_bytes < MEASURED_BYTES or self.has_room(added_bytes + taken_bytes):
            return None
        detail = f"the command may need {added_bytes / 1e6:.0f} MB, more than is free: work in parts, or add memory"
        return Rejected("no_memory", detail)

    def _halve(self, slice_: CommandSlice) -> Sequence[CommandSlice]:
        first, second = slice_.halves()
        first_bytes = len(first.packed) + self._queue.context.growth(first.packed)
        first.growth = 0
        second.growth = max(slice_.growth - first_bytes, 0)
        self._queue.replace(slice_, (first, second))
        return first, second

    def _reject(self, slice_: CommandSlice, refusal: Rejected, passing: bytes) -> Sequence[CommandSlice]:
        rest = slice_.sift(refusal, passing)
        self._queue.replace(slice_, rest)
        return rest
