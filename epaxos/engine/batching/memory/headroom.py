"""Decides whether a *slice* (some commands of one submission) fits in memory, just before it joins a batch.

No replica can refuse a proposed command. A command that does not fit would crash all replicas, and would crash them
again at each restart. The estimate is made as late as possible, since the commands before a slice change both the state
and the free memory.

A slice that may need `LARGE_BYTES` is *large*. Together, the large slices in flight may need at most this replica's
*share* of the spare memory. Further large slices wait. A command that needs more than the share is proposed while no
other large slice is in flight, or is rejected. Small slices of writes add up too, above all while the peers hang. They
have half a share of their own, so that they never wait for a large slice.

Nobody knows what a script needs. So it is *bounded*: its batch carries an `Allowance`, which every replica enforces. A
*first try* gets little, so that many fit. A command that needs more is undone, and the rest of its batch is queued
again. Its scripts then wait for the one `RETRIED` batch that a voter may have in flight, which gets all that can be
spared. A command fails for memory only if it has that allowance to itself.

The *room* is the part of the free memory that commands may take. These shares of it are in use at the same time, and
together they stay below the free memory:

    the one script that runs                         1/2
    what the retried batches of all voters keep      1/2
    what the first tries of all voters keep          1/8
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Final

from epaxos.command import (
    HEADER,
    LEAST_ALLOWANCE,
    READ,
    SESSION_OPEN_OP,
    TRIES_SINCE,
    Allowance,
    Batch,
)
from epaxos.engine.batching.in_flight import InFlight
from epaxos.engine.batching.memory.second_tries import SecondTries
from epaxos.engine.batching.queue import Queue
from epaxos.engine.batching.slices import READS, RETRIED, CommandSlice, has_any
from epaxos.engine.submission import Cleanup
from epaxos.errors import Rejected
from epaxos.ids import BatchNumber
from epaxos.machines.interface import MEASURED_BYTES, MemoryUse
from epaxos.packing import as_writing, cut_packed, keys_read, read_mask, unpack_commands

LARGE_BYTES: Final = 1 << 14
"""A slice that may need this much memory is large."""
ROOM_SHARE: Final = 0.8
"""The share of the free memory that commands may take. The rest is a margin, since estimates are inexact."""
FIRST_TRIES: Final = 64
"""A first try may keep 1/FIRST_TRIES of its voter's share for first tries. With more, fewer scripts would fit it."""


class Headroom:
    """The memory rules of admission. `MemoryPressure` keeps the public attributes up to date."""

    def __init__(self, queue: Queue, in_flight: InFlight) -> None:
        self.share_bytes = 0
        """The memory that this replica's large slices in flight may need together, or 0 without a memory limit."""
        self.voters = 1
        self.memory_use = MemoryUse()
        self.gauge = in_flight.gauge
        self.small_room_bytes = MEASURED_BYTES
        """The memory that is left for small slices of writes. Once it is used up, the writes of clients wait."""
        self.has_bounded = False
        """True if scripts are in flight, or this pass over the queue has met one."""
        self.refusal: Rejected | None = None
        """The rejection of commands that may need memory, or None while no replica is at its memory limit."""
        self.passes: Callable[[bytes], bytes] = read_mask
        """Returns a byte for each command: 1 if `refusal` does not apply to it."""
        self._queue = queue
        self._in_flight = in_flight
        self._taken_bytes = 0
        """The memory of the large slices that are in flight, or that this pass has admitted."""
        self._largest: dict[int, tuple[int, CommandSlice]] = {}
        """For each connection: its unanswered slice of writes that needs most memory per command, as (bytes, slice)."""
        self._reserved: dict[BatchNumber, int] = {}
        """For each first try in flight: what it may keep."""
        self._second_tries = SecondTries(queue, in_flight)
        self._asked_order = self._measured_order = -1
        """The `order` of the last slice that has asked for a measurement, and of the last one that has got it."""

    def on_measured(self) -> None:
        """Let the slices that have asked for a measurement be judged by the one that has just arrived."""
        if self._measured_order < self._asked_order:
            self._measured_order = self._asked_order
            self._queue.touch()

    def begin_pass(self) -> None:
        """Forget the slices that have been answered since the last pass over the queue."""
        self._taken_bytes = self._in_flight.growing
        self.small_room_bytes = max(self.share_bytes // 2, MEASURED_BYTES) - self._in_flight.small_bytes
        if self._largest:
            self._largest = {id_: each for id_, each in self._largest.items() if each[1].packed}
        if self.has_bounded:
            batches = self._in_flight.batches
            self._reserved = {name: size_bytes for name, size_bytes in self._reserved.items() if name in batches}
            self.has_bounded = bool(self._reserved)
            if not self.has_bounded:
                self._second_tries.reset()

    def lack(self, packed: bytes) -> Rejected | None:
        """For reads that this replica answers at once: return None if their replies fit in memory, else a rejection."""
        if not self.share_bytes or not (added_bytes := self.memory_use.growth(packed)):
            return None
        lack = _lack(added_bytes, 0, self.gauge.own_bytes)
        if lack:
            self.gauge.ask(added_bytes)  # these reads cannot wait for the measurement, but their retry gains by it
        else:
            self.gauge.take(added_bytes)
        return lack

    def fitting(self, slice_: CommandSlice) -> bytes:
        """Choose as many reads of a slice as fit in memory together, smallest first. Return a byte for each: 1 or 0.

        It is not enough that each fits alone, since no reply is sent before the turn ends.
        """
        sizes = [self.memory_use.growth(cut_packed(slice_.packed, at, 1)) for at in range(slice_.count)]
        order = sorted(range(slice_.count), key=sizes.__getitem__)
        totals = list(accumulate(sorted(sizes)))
        chosen = set(order[: bisect_left(totals, 1, key=lambda total: bool(_lack(total, 0, self.gauge.own_bytes)))])
        self.gauge.take(sum(sizes[at] for at in chosen))
        return bytes(at in chosen for at in range(slice_.count))

    def lacks_room(self, slice_: CommandSlice) -> bool:
        """True if a slice has a client's write, and the memory for small writes is used up."""
        return self.small_room_bytes <= 0 and slice_.connection_id != 0 and not keys_read(slice_.packed)

    def admit(self, slice_: CommandSlice) -> bool | Sequence[CommandSlice]:
        """Return True if the slice may be proposed, False if it must wait, or the slices that take its place.

        The replacements are the two halves of the slice, or what is left of it after some commands are rejected.
        """
        if (slice_.growth and self._must_wait(slice_)) or (slice_.is_bounded and self._awaits_scripts(slice_)):
            return False
        added_bytes = self.memory_use.growth(slice_.packed)
        if added_bytes and has_any(slice_.packed, self._queue.context.ops.bounded):
            slice_.is_bounded = self.has_bounded = True
            if self._awaits_scripts(slice_):
                return False
        if slice_.is_repeated:
            return True
        needed_bytes = len(slice_.packed) + added_bytes
        feared_bytes = self._feared_bytes(slice_, added_bytes) if added_bytes or slice_.growth else 0
        if needed_bytes < LARGE_BYTES and feared_bytes < LARGE_BYTES:
            slice_.growth = 0
            return bool(keys_read(slice_.packed)) or self._admit_small(slice_, needed_bytes)
        slice_.growth = max(needed_bytes, feared_bytes)
        slice_.awaits_earlier = feared_bytes > needed_bytes + self.share_bytes // 4
        return not slice_.awaits_earlier and self._admit_large(slice_, added_bytes)

    def _admit_small(self, slice_: CommandSlice, needed_bytes: int) -> bool | Sequence[CommandSlice]:
        if self.refusal and (rest := self._refuse(slice_, self.refusal)) is not None:
            return rest
        if self.lacks_room(slice_):  # earlier parts of its pipeline have taken the rest
            return False
        slice_.small_bytes = needed_bytes
        self.small_room_bytes -= needed_bytes
        return True

    def _admit_large(self, slice_: CommandSlice, added_bytes: int) -> bool | Sequence[CommandSlice]:
        if self.refusal and (rest := self._refuse(slice_, self.refusal)) is not None:
            return rest
        if slice_.count > 1 and slice_.growth > self.share_bytes // 4:
            return self._halve(slice_)
        if self._must_wait(slice_):
            return False
        taken_bytes = self._taken_bytes + self._unseen_bytes(slice_, added_bytes)
        if added_bytes >= MEASURED_BYTES and (lack := _lack(added_bytes, taken_bytes, self.gauge.least_bytes)):
            if slice_.order > self._measured_order:  # the allocator may hold memory that it can give back
                self._asked_order = max(self._asked_order, slice_.order)
                self.gauge.ask(added_bytes + taken_bytes)
                return False
            return self._halve(slice_) if slice_.count > 1 else self._reject(slice_, lack, b"\0")
        self._taken_bytes += slice_.growth
        each_bytes = (len(slice_.packed) + added_bytes) // slice_.count
        if each_bytes >= self._largest.get(slice_.connection_id, (LARGE_BYTES,))[0] and not keys_read(slice_.packed):
            self._largest[slice_.connection_id] = each_bytes, slice_
        return True

    def _feared_bytes(self, slice_: CommandSlice, added_bytes: int) -> int:
        """Return the memory that a slice may need once the earlier commands of its connection have executed.

        A client pipelines a `ZUNIONSTORE` and a hundred copies of its result. The copies have no source yet, so their
        estimate is 0. Each copy is therefore assumed to need as much as the union.

        If a slice was halved, its second half also keeps its part of the whole slice's estimate. That estimate took
        account of the keys that the first half creates.
        """
        each_bytes = self._largest.get(slice_.connection_id, (0,))[0] if added_bytes else 0
        if each_bytes and not self.memory_use.may_need_more(slice_.packed):
            each_bytes = 0
        feared_bytes = max(slice_.growth, each_bytes * slice_.count)
        return feared_bytes if feared_bytes and self._in_flight.connections.has_earlier(slice_) else 0

    def _must_wait(self, slice_: CommandSlice) -> bool:
        if slice_.awaits_earlier:
            return self._in_flight.connections.has_earlier(slice_)
        if self._taken_bytes and slice_.count == 1 and slice_.growth > self.share_bytes:
            self._taken_bytes = self.share_bytes  # later large slices wait too, or this one would never be alone
        return self._taken_bytes >= self.share_bytes

    def _unseen_bytes(self, slice_: CommandSlice, added_bytes: int) -> int:
        """Return the memory for writes that other voters may have just admitted, and that no measurement shows yet.

        Each other voter is assumed to have admitted two writes as large as this one. Even a write that exceeds a
        voter's share may have a successor: the voter admits the next write once the last has executed there, and the
        last executes here later.
        """
        if added_bytes < MEASURED_BYTES or all(self.passes(slice_.packed)):
            return 0
        return 2 * (self.voters - 1) * added_bytes

    def _halve(self, slice_: CommandSlice) -> Sequence[CommandSlice]:
        first, second = slice_.halves()
        first_bytes = len(first.packed) + self.memory_use.growth(first.packed)
        first.growth = 0
        second.growth = max(slice_.growth - first_bytes, 0)
        self._queue.replace(slice_, (first, second))
        return first, second

    def _refuse(self, slice_: CommandSlice, refusal: Rejected) -> Sequence[CommandSlice] | None:
        """Reject the writes that were queued before a replica reached its limit. Return the rest, or None if all go."""
        if isinstance(slice_.waiter, Cleanup) or all(mask := self.passes(slice_.packed)):
            return None
        return self._reject(slice_, refusal, mask)

    def _reject(self, slice_: CommandSlice, refusal: Rejected, passing: bytes) -> Sequence[CommandSlice]:
        rest = slice_.sift(refusal, passing)
        self._queue.replace(slice_, rest)
        return rest

    # -- scripts

    def bound(self, batch: Batch, slices: Sequence[CommandSlice], kind: int) -> Batch:
        """Give a new batch the `Allowance` for its scripts, if it has any, and return it."""
        if not any(each.is_bounded for each in slices):
            return batch
        room_bytes = self._room()
        if batch.version < TRIES_SINCE:  # the only try takes the share of all first tries
            allowance = Allowance.within(room_bytes, room_bytes // (2 * self.voters))
        elif kind & RETRIED:
            allowance = Allowance.within(room_bytes // 2, room_bytes // (2 * self.voters))
        else:
            allowance = Allowance.first_try(self._first_tries_bytes() // FIRST_TRIES)
        if kind & RETRIED:
            self._second_tries.reset()
        else:
            self._reserved[batch.name] = allowance.keep_bytes
        if batch.version >= TRIES_SINCE and not kind & READS and self._has_reading_script(batch):
            batch = batch.with_commands(as_writing(batch.packed, also_whole=True), batch.engine_entries)
        return batch.allowing(allowance)

    def _has_reading_script(self, batch: Batch) -> bool:
        """True if a script that only reads shares its batch with a write, or is in a session.

        If that script were postponed, the later reads would be too. The later writes would overtake them, and take
        later numbers of a session. So all commands of such a batch are proposed as writes.
        """
        reads = read_mask(batch.packed)
        if not batch.engine_entries and (0 not in reads or 1 not in reads):
            return False
        ops = self._queue.context.ops.bounded
        return any(
            all(entry.flags & READ or entry.op >= SESSION_OPEN_OP for entry in command)
            for command in unpack_commands(batch.data, HEADER.size)
            if any(entry.op in ops for entry in command)
        )

    def bound_locally(self, batch: Batch, packed: bytes) -> Batch:
        """As `bound`, for a batch of these reads that this replica answers at once."""
        if not self.share_bytes or not has_any(packed, self._queue.context.ops.bounded):
            return batch
        return batch.allowing(Allowance.within(int(ROOM_SHARE * self.gauge.own_bytes), 0))

    def holds_retries(self) -> bool:
        """True while the next `RETRIED` batch must wait."""
        return self._second_tries.must_wait(self._reserved)

    def _awaits_scripts(self, slice_: CommandSlice) -> bool:
        """True if the scripts of a slice must wait, because the first tries in flight have all their memory."""
        return not slice_.retried and sum(self._reserved.values()) >= self._first_tries_bytes()

    def _first_tries_bytes(self) -> int:
        return self._room() // (8 * self.voters)

    def _room(self) -> int:
        """Return the *room*: the memory that commands may take."""
        return max(int(ROOM_SHARE * self.gauge.least_bytes), LEAST_ALLOWANCE.run_bytes)


def _lack(added_bytes: int, taken_bytes: int, free_bytes: int) -> Rejected | None:
    if added_bytes < MEASURED_BYTES or added_bytes + taken_bytes <= ROOM_SHARE * free_bytes:
        return None
    detail = f"the command may need {added_bytes / 1e6:.0f} MB, more than is free: work in parts, or add memory"
    return Rejected("no_memory", detail)
