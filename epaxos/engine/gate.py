"""The durability gate, which holds effects back until their records are on disk, and the protocol's timers.

The protocol gives each `Save` effect an increasing sequence number, its `write_seq` (`SaveSeq`). A `Send` or `Decide`
depends on one save: by default the newest urgent save before it. The effect never leaves before that save is durable,
so a crash cannot take back a vote that a peer has seen. Say that B votes for A's write, and A counts that vote and
replies to its client. If B lost the vote in a power cut and A died, B and C could decide another value, and the write
would be lost. Held effects leave in the order in which they were held.

An *urgent* save is written at the end of its turn. A *lazy* save, whose loss is harmless, waits up to `lazy_us` to
share a sync with an urgent save: a sync of its own would delay the urgent saves. The *applied log* records what has
executed here.

`ProtocolRunner` passes the effects in, and `Engine._write` flushes the records as one write batch. The gate numbers the
write batches itself (`BatchSeq`), since they also carry the engine's records and outlast an epoch. It maps each
acknowledged write batch back to the protocol's sequence number.
"""

import heapq
from collections import deque
from collections.abc import Iterator
from typing import cast

from epaxos.errors import broken
from epaxos.protocols.interface import NEVER, NEWEST, Decide, Duty, Save, SaveSeq, Send, Timer
from epaxos.storage.interface import BatchSeq, WriteBatch


class Gate:
    """Gathers records into write batches, and holds effects until the records that they depend on are durable."""

    def __init__(self, lazy_us: int, linger_us: int = 0) -> None:
        self.wake_us = NEVER
        """The time by which lazy records, for which no effect waits, must be written. NEVER if there are none."""
        self._lazy_us = lazy_us
        self._linger_us = linger_us
        self.records: dict[bytes, bytes | None] = {}
        """The records of the next write batch. A value of None deletes the key."""
        self._urgent = False
        """True if the pending records must be written at the end of this engine turn, instead of at a later sync."""
        self._prefix = b""
        self._write_seq = SaveSeq(0)
        """The sequence number of the protocol's newest save."""
        self._newest_urgent = SaveSeq(0)
        """The sequence number of the protocol's newest urgent save. By default, messages wait for that save."""
        self._written = SaveSeq(0)
        """The sequence number of the protocol's newest save that was handed to the driver in a write batch."""
        self._durable = SaveSeq(0)
        """The sequence number of the protocol's newest save that is on disk. It never exceeds `_written`."""
        self._held: deque[tuple[int, Send | Decide]] = deque()
        """The messages and decisions that wait for the disk, oldest first, each with the sequence number of the save
        that it waits for."""
        self._batch_seq = BatchSeq(0)
        """The number of the last write batch."""
        self._batches: deque[tuple[BatchSeq, SaveSeq, int]] = deque()
        """For each write batch that is not yet durable: its number, the sequence number of its newest save, and the
        cursor at which the log of executed commands ends with that batch."""
        self.delivered = 0
        """The cursor up to which the log of executed commands is durable. No durable entry has a higher cursor."""
        self.piggybacked: list[Send] = []
        """The messages whose records are durable, and that now wait only to travel with another message."""
        self.leave_us = NEVER
        """When the messages that wait to travel with another message are sent alone. NEVER if no message waits."""

    def enter(self, prefix: bytes) -> None:
        """Switch to a new epoch's protocol, whose record keys get `prefix`. Drop the previous protocol's held effects.

        Sequence numbers start over. Say that the old protocol's save 900 becomes durable just after the new protocol
        has made its save 1. If 900 were taken as the new protocol's durable sequence number, a vote that waits for save
        1 would leave before that save is on disk. Instance ids start over too, so without the prefix the new protocol
        would overwrite decisions that a restart still replays.
        """
        self._prefix = prefix
        self._write_seq = self._newest_urgent = self._written = self._durable = SaveSeq(0)
        self._batches = deque((batch_seq, SaveSeq(0), cursor) for batch_seq, _, cursor in self._batches)
        self._held.clear()
        self.leave()

    def make_urgent(self) -> None:
        """Have the pending records written at the end of this engine turn, even if nothing waits for them."""
        self._urgent = True

    def save(self, effect: Save) -> None:
        """Add the records of a `Save` to the next write batch. The last change of a key wins."""
        # Refuse a save whose sequence number is lower than the last save's. Otherwise the sync of the earlier save
        # would release the messages that wait for this save.
        if effect.write_seq < self._write_seq:
            raise broken(
                f"save {effect.write_seq} of the protocol follows save {self._write_seq} ({Duty.DECLARATIONS})"
            )
        records = self.records
        prefix = self._prefix
        for key, value in effect.puts:
            records[prefix + key] = value
        for key in effect.drops:
            records[prefix + key] = None
        self._write_seq = effect.write_seq
        if effect.urgent:
            self._urgent = True
            self._newest_urgent = effect.write_seq

    def passes(self, effect: Send | Decide) -> bool:
        """Return True if the save that this `Send` or `Decide` depends on is durable, so it may take effect now.

        Otherwise hold the effect until `release` yields it.
        """
        after = self._newest_urgent if effect.after == NEWEST else effect.after
        if after <= self._durable:
            return True
        # Write the save that the effect waits for in this turn, even if that save is not urgent. Otherwise the effect
        # would be delayed by `lazy_us`.
        self._urgent = self._urgent or after > self._written
        self._held.append((after, effect))
        return False

    def release(self) -> Iterator[Send | Decide]:
        """Yield, in order, the held effects whose records are durable now."""
        while self._held and self._held[0][0] <= self._durable:
            yield self._held.popleft()[1]

    def wait(self, effect: Send, now_us: int) -> None:
        """Hold a piggybacked message until another message leaves, at most for `limits.patience_us`.

        Peers seldom wait for such a message, which may announce a commit, for example. Sent alone, it would cost each
        peer an extra wake-up.
        """
        self.piggybacked.append(effect)
        self.leave_us = min(self.leave_us, now_us + self._linger_us)

    def leave(self) -> list[Send]:
        """Remove and return the messages that were waiting to travel with another message."""
        effects = self.piggybacked
        self.piggybacked = []
        self.leave_us = NEVER
        return effects

    @property
    def oldest_unsynced(self) -> BatchSeq | None:
        """The number of the oldest write batch that is not durable yet, if there is one."""
        return self._batches[0][0] if self._batches else None

    def durable(self, batch_seq: BatchSeq) -> SaveSeq | None:
        """Record that the write batches up to number `batch_seq` are on disk.

        Return the protocol's highest durable sequence number, or None if that has not changed.
        """
        write_seq = self._durable
        while self._batches and self._batches[0][0] <= batch_seq:
            _, write_seq, self.delivered = self._batches.popleft()
        if write_seq == self._durable:
            return None
        self._durable = write_seq
        return write_seq

    def flush(self, now_us: int, cursor: int, *, at_once: bool = False) -> WriteBatch | None:
        """Return the pending records as one write batch, or None if none is urgent and they may wait for a later sync.

        `cursor` is the position after the last executed command. It is durable once this write batch is. With
        `at_once`, even records that are not urgent are returned now.
        """
        if not (self._urgent or at_once):
            if self.wake_us == NEVER:
                self.wake_us = now_us + self._lazy_us
            if now_us < self.wake_us:
                return None
        records, self.records = self.records, {}
        self._urgent = False
        self._written = self._write_seq
        self.wake_us = NEVER
        self._batch_seq = BatchSeq(self._batch_seq + 1)
        self._batches.append((self._batch_seq, self._write_seq, cursor))
        drops = tuple([key for key, value in records.items() if value is None]) if None in records.values() else ()
        for key in drops:
            del records[key]
        return WriteBatch(
            puts=tuple(cast("dict[bytes, bytes]", records).items()), drops=drops, write_seq=self._batch_seq
        )


class Timers:
    """The protocol's named timers. They fire by due time, and at equal times in the order in which they were set.

    So a simulated run repeats exactly, and the names of timers need not be comparable.
    """

    def __init__(self) -> None:
        self.next_us = NEVER
        """The monotonic time at which the next timer is due, or NEVER."""
        self._set: dict[Timer, tuple[int, int, Timer]] = {}
        """For each timer that is set: (due time, sequence number, timer)."""
        self._heap: list[tuple[int, int, Timer]] = []
        """The entries of `_set`, and stale entries of moved or cleared timers. The first entry is never stale."""
        self._sequence = 0

    def set(self, timer: Timer, at_us: int) -> None:
        """Set or move a timer."""
        self._sequence += 1
        self._set[timer] = entry = (at_us, self._sequence, timer)
        heapq.heappush(self._heap, entry)
        self._find_next()

    def clear(self, timer: Timer) -> None:
        """Clear a timer if it is set."""
        if self._set.pop(timer, None) is not None:
            self._find_next()

    def take(self) -> Timer:
        """Return the timer that is due next, and clear it."""
        timer = self._heap[0][2]
        self.clear(timer)
        return timer

    def waiting(self) -> list[tuple[int, Timer]]:
        """Return (due time, name) of every timer, the next one first."""
        return [(at_us, timer) for at_us, _, timer in sorted(self._set.values())]

    def _find_next(self) -> None:
        while self._heap and self._set.get(self._heap[0][2]) is not self._heap[0]:
            heapq.heappop(self._heap)
        self.next_us = self._heap[0][0] if self._heap else NEVER
