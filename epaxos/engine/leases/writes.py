"""Keeps decided writes from the executor until their leaseholders have seen them, or the length of a lease has passed.

By then each leaseholder has stopped reading those keys locally, or has lost its lease. Say that A executed `SET k new`
at once and replied. Its client could then read k at the leaseholder C, which has not heard of the write, and get the
old value.

Every voter does this for every leased write, whichever replica decided it (LW1). Replies, quorum reads, watches, the
log, learners and snapshots all reveal only writes that have executed somewhere. So this one wait before execution
covers them all.

A *revocation* is a logged command whose effect is that writes no longer wait for one leaseholder. That effect waits
here like a write, since the leaseholder keeps reading until it sees the revocation or its lease ends (LS2). The command
itself changes no state, and executes at once: under a leader, its wait would hold up all later entries of the log.

Sets of voters are bitmaps. `Seen` is a leaseholder's word that it has stopped reading the keys of a write locally.
"""

import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from epaxos.ids import EPOCH, BatchNumber, InstanceId
from epaxos.messages import MAX_PART_BYTES
from epaxos.protocols.interface import NEVER

WriteName = tuple[InstanceId, BatchNumber]
"""The name of a write in messages: its id and its batch number. The id alone is not enough, since a new leader may put
another batch at that id."""

_NAME: Final = struct.Struct("<HQHQQ")
NAMES_MAX: Final = MAX_PART_BYTES // 2 // _NAME.size
"""The most writes that one message names. `UnseenOK` may name each of them twice."""
SILENT_REMINDERS: Final = 2
"""A leaseholder is silent once it has answered none of this many reminders, which takes three quarters of a lease.

This voter then proposes to revoke it. Otherwise every leased write would wait for a whole lease while it is down. One
lost reminder is not enough for that, since a revoked leaseholder reads by quorum until the next epoch.
"""


def pack_names(writes: Iterable[WriteName]) -> bytes:
    """Return writes as a field of a message."""
    return b"".join([_NAME.pack(id_.lane, id_.slot, *name) for id_, name in writes])


def unpack_names(data: bytes, n: int) -> list[WriteName]:
    """Return the writes in a field of a message among `n` voters, without those that cannot exist."""
    rows = _NAME.iter_unpack(data[: min(len(data) // _NAME.size, NAMES_MAX) * _NAME.size])
    return [(InstanceId(EPOCH, slot, lane), BatchNumber(*name)) for lane, slot, *name in rows if lane < n]


@dataclass(slots=True)
class _Waiting:
    """A decided write or revocation that some leaseholder has not seen."""

    unseen: int
    """The leaseholders that have sent no `Seen` for this write."""
    proceed: Callable[[], None]
    is_revocation: bool
    until_us: int
    """The monotonic time at which the wait ends even without a `Seen`."""
    reminders: int = 0


class WaitingWrites:
    """The decided writes that wait at this voter, and the `Seen` of writes that are not decided here yet."""

    def __init__(self, lease_us: int, exempt: int, ids_max: int) -> None:
        """`ids_max` bounds the ids for which a `Seen` is kept that arrives before the decision.

        Beyond that limit an early `Seen` is dropped, and `remind` requests it again.
        """
        self.exempt = exempt
        """The voters that no write waits for: this voter itself, and the revoked leaseholders."""
        self.remind_us = NEVER
        """The time at which to call `remind` next, or NEVER."""
        self._lease_us = lease_us
        self._ids_max = ids_max
        self._waiting = OrderedDict[WriteName, _Waiting]()
        """The waiting writes, in the order in which their decisions arrived. This is an `OrderedDict` because a plain
        dict is slow to empty from the front."""
        self._early: dict[InstanceId, dict[BatchNumber, int]] = {}
        """Unexecuted id -> batch -> the leaseholders whose `Seen` for that write arrived before its decision."""

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def wake_us(self) -> int:
        """The time at which `expire` or `remind` has work, or NEVER."""
        if not self._waiting:
            return NEVER
        return min(self.remind_us, next(iter(self._waiting.values())).until_us)

    def add(self, now_us: int, write: WriteName, holders: int, proceed: Callable[[], None], *, revokes: bool) -> None:
        """Take a decided write, or one that `revokes` its leaseholder. `proceed` is called when its wait ends."""
        id_, name = write
        unseen = holders & ~self._early.get(id_, {}).get(name, 0)
        if not unseen & ~self.exempt:
            proceed()
        elif write not in self._waiting:
            if not self._waiting:
                self.remind_us = now_us + self._lease_us // 4
            self._waiting[write] = _Waiting(unseen, proceed, revokes, now_us + self._lease_us)

    def on_seen(self, holder: int, write: WriteName) -> None:
        """Record that a leaseholder, given as its bit, has seen a write whose id has not executed here."""
        waiting = self._waiting.get(write)
        if waiting is not None:
            waiting.unseen &= ~holder
            self._end_if_seen(write)
        elif len(self._early) < self._ids_max:
            batches = self._early.setdefault(write[0], {})
            batches[write[1]] = batches.get(write[1], 0) | holder

    def on_executed_elsewhere(self, write: WriteName) -> None:
        """End the wait of a write that a peer has executed. That peer has already waited for the leaseholders.

        A revocation executes before its wait, so its execution proves nothing: its leaseholder may still read locally.
        """
        if write in self._waiting and not self._waiting[write].is_revocation:
            self._waiting.pop(write).proceed()

    def is_waiting(self, write: WriteName) -> bool:
        """True if that write or revocation waits here."""
        return write in self._waiting

    def executed(self, id_: InstanceId) -> None:
        """Forget the `Seen` for an id that has executed here."""
        self._early.pop(id_, None)

    def revoke(self, holder: int) -> None:
        """Stop waiting for a leaseholder, which is given as its bit."""
        self.exempt |= holder
        for write in list(self._waiting):
            self._end_if_seen(write)

    def _end_if_seen(self, write: WriteName) -> None:
        if write in self._waiting and not self._waiting[write].unseen & ~self.exempt:
            self._waiting.pop(write).proceed()

    def expire(self, now_us: int) -> None:
        """End the wait of the writes whose decisions arrived the length of a lease ago.

        A leaseholder that has sent no `Seen` can no longer return the old value. If its lease is from before the
        decision, that lease has run out. If it has renewed the lease since, the renewal has told it of the write.
        """
        while self._waiting and self._waiting[oldest := next(iter(self._waiting))].until_us <= now_us:
            self._waiting.pop(oldest).proceed()

    def remind(self, now_us: int) -> tuple[list[WriteName], int]:
        """Return the writes for the next `Unseen` (LW3), and the silent leaseholders, which the caller revokes (LS1).

        `Unseen` is a reminder, sent every quarter of a lease. Without it, one lost `Seen` would cost a whole lease. A
        waiting revocation marks no leaseholder as silent, since it waits only for the leaseholder that it revokes.
        """
        quarter_us = self._lease_us // 4
        silent = 0
        late: list[WriteName] = []
        for write, waiting in self._waiting.items():
            due_us = waiting.until_us - self._lease_us + quarter_us
            if due_us > now_us and not late:
                self.remind_us = due_us
                return [], 0
            if due_us > now_us or len(late) == NAMES_MAX:
                break
            if waiting.reminders >= SILENT_REMINDERS and not waiting.is_revocation:
                silent |= waiting.unseen
            waiting.reminders += 1
            late.append(write)
        self.remind_us = now_us + quarter_us
        return late, silent & ~self.exempt
