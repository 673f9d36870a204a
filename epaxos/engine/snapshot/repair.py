"""Repairs damaged records by making them unnecessary. Nothing is reconstructed, and no vote is guessed.

A running replica has its whole state in memory. A bit flips in CA's snapshot: CA proposes a checkpoint, writes a new
snapshot from memory, and drops the old one once a majority holds the new. A bit flips in a record of CA's log, which a
restart would replay: CA compacts its log up to the first checkpoint after that record.

So a repair takes the usual steps of `checkpoints.py`, only sooner. It waives the retention by `limits.log_bytes` and
`limits.away_bytes`, and nothing else: compaction still needs a majority of snapshots, and waits for the pins of backups
and peers. A record that no checkpoint replaces, such as a term, stays reported until it is written again.

VA is down, and IR lacks the batch whose record is damaged at CA. IR cannot reach the checkpoint, so CA's new snapshot
never gets a majority: the repair is *stranded*. After `STRANDED_US`, CA announces that part of its log as deleted, so
that IR fetches a snapshot. CA offers the new one, which has a majority with IR's copy (DR5).

The shell passes in `Damaged` for whatever a scrub or any other read has met, and `Scrubbed` after each scrub.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from epaxos.engine.alarms import Sleeper
from epaxos.engine.apply.applied_log import APPLIED, CUT, RESULTS
from epaxos.engine.apply.applier import Applier
from epaxos.engine.epochs.history import EpochLog
from epaxos.engine.epochs.position import CheckpointPosition
from epaxos.engine.epochs.record_keys import pulled_scc, split_key
from epaxos.engine.output import Output
from epaxos.engine.snapshot.checkpoints import Checkpoints
from epaxos.engine.snapshot.retention import COMPACTED_SINCE
from epaxos.engine.snapshot.store import snapshot_of
from epaxos.engine.snapshot.transfer import SnapshotTransfer
from epaxos.engine.submission import NO_CLIENT, Damaged, Scrubbed, Submit
from epaxos.packing import pack_barrier
from epaxos.protocols.interface import NEVER, Note
from epaxos.protocols.registry import spec_of
from epaxos.storage.damage import is_spoiled

STEP_US: Final = 250_000
"""The time between two steps while a record is damaged."""
AGAIN_US: Final = 5_000_000
"""The time after which a repair proposes its checkpoint or its Barrier again. It doubles, up to `AGAIN_US_MAX`, so that
a repair that cannot end does not keep all replicas writing snapshots."""
AGAIN_US_MAX: Final = 600_000_000
STRANDED_US: Final = 2_000_000
"""The age of a repair from which on peers are sent to its snapshot. If it were shorter, a peer that lags a little would
fetch a snapshot that it was about to write itself. But with a replica down, a peer that needs the damaged record
waits this long to serve again."""
KEYS_MAX: Final = 1024
"""The most damaged records that are repaired at one time. The next scrub finds those that this repair leaves."""

Covers = Callable[[CheckpointPosition], bool]
"""Tells whether compaction up to a checkpoint makes a certain record garbage."""


class Repair(Sleeper):
    """The damaged records of one replica, from their finding until neither a restart nor a peer would read them."""

    def __init__(
        self, out: Output, epoch_log: EpochLog, applier: Applier, checkpoints: Checkpoints, transfer: SnapshotTransfer
    ) -> None:
        self._out = out
        self._epoch_log = epoch_log
        self._applier = applier
        self._checkpoints = checkpoints
        self._transfer = transfer
        self.pending: dict[bytes, int] = {}
        """The key of each damaged record that is still needed -> the SCC whose applied record stores that it is
        garbage, or NEVER before the compaction."""
        self.repaired = 0
        """The number of damaged records that this incarnation has made unnecessary."""
        self.wake_us = NEVER
        self._garbage: set[bytes] = set()
        """The keys of repaired records. Until compaction has deleted them, a scrub may find them again, which must not
        begin another repair."""
        self._ask_us = 0
        self._again_us = AGAIN_US
        self._stranded_us = NEVER
        self._scrubbed_at: int | None = None
        """The number of the last checkpoint when the last scrub ended."""

    def on_damaged(self, item: Damaged) -> None:
        """Begin to repair a record, unless it is known."""
        if item.key in self.pending or len(self.pending) >= KEYS_MAX:
            return
        if item.key in self._garbage and self._is_garbage(item.key):
            return
        detail = f"the record {item.key!r} fails its checksum: a checkpoint is to replace it"
        self._out.note(Note(event="data_damaged", detail=detail, is_urgent=True))
        if not self.pending:
            self._ask_us, self._again_us = 0, AGAIN_US
            self._stranded_us = self._out.now.mono_us + STRANDED_US
        self.pending[item.key], self.wake_us = NEVER, 0

    def on_scrubbed(self, _: Scrubbed) -> None:
        """Want a checkpoint if none has run since the last scrub.

        Replicas compare their states only at checkpoints. In an idle cluster, VA would otherwise serve a value with a
        flipped bit from its memory for ever.
        """
        checkpoints = self._checkpoints
        if checkpoints.number == self._scrubbed_at and self._can_propose:
            checkpoints.schedule.is_wanted = True
        self._scrubbed_at = checkpoints.number

    def step(self, now_us: int) -> Submit | None:
        """Move the repairs on, at `wake_us`. Return a Barrier to submit, if a compaction waits to be stored.

        A compaction is written with the next applied record. In an idle cluster there would be none, and a restart
        would read the damaged record again. The Barrier is a command without effect, which brings such a record.
        """
        checkpoints = self._checkpoints
        covering = {key: self._first_covering(key) for key in self.pending}
        checkpoints.retention.compact_to = max(filter(None, covering.values()), default=0)
        self._transfer.tidy(now_us)  # this compacts; an idle replica would not do so by itself
        # A repair ends once its compaction is durable, or once the record has been written again or deleted.
        for key, scc in list(self.pending.items()):
            if not self._is_garbage(key):  # it may have been, in an epoch that has ended before storing that
                self.pending[key] = NEVER
            elif scc == NEVER:
                self.pending[key] = self._applier.sccs + 1
            if self.pending[key] <= self._out.durable or not is_spoiled(self._epoch_log.log, key):
                self._end(key)
        self.wake_us = now_us + STEP_US if self.pending else NEVER
        if not self.pending:
            checkpoints.retention.compact_to = 0
        self._offer_snapshot(now_us, covering)
        if now_us < self._ask_us or not self._can_propose:
            return None
        if any(self._lacks_checkpoint(key, covering[key]) for key in self.pending):
            checkpoints.schedule.is_wanted = True
            self._ask_later(now_us)
        elif any(self._applier.sccs < scc < NEVER for scc in self.pending.values()):
            self._ask_later(now_us)
            return Submit(NO_CLIENT, 0, pack_barrier(), 1, now_us + AGAIN_US)
        return None

    def _offer_snapshot(self, now_us: int, covering: dict[bytes, int | None]) -> None:
        """Send peers to the snapshot that replaces the damaged records, if it has waited long for other copies."""
        checkpoints, before = self._checkpoints, self._checkpoints.unserved
        if checkpoints.version < COMPACTED_SINCE:  # a peer that fetched a snapshot could not go back to 0.1.0
            return
        waiting = [key for key, scc in self.pending.items() if scc == NEVER and now_us >= self._stranded_us]
        newest = 0 if checkpoints.snapshots.manifest is None else checkpoints.snapshots.manifest.number
        checkpoints.unreadable = max((each for key in waiting if 0 < (each := covering[key] or 0) <= newest), default=0)
        # A damaged part of the older snapshot strands a peer too: it cannot fetch that one, so it needs the newer.
        is_replaced = any((snapshot_of(key) or NEVER) < newest for key in waiting)
        checkpoints.is_stranded = is_replaced or checkpoints.unreadable > 0
        if checkpoints.unserved != before:
            self._transfer.send_announcement(now_us)

    def _ask_later(self, now_us: int) -> None:
        self._ask_us, self._again_us = now_us + self._again_us, min(2 * self._again_us, AGAIN_US_MAX)

    def _end(self, key: bytes) -> None:
        del self.pending[key]
        if len(self._garbage) >= KEYS_MAX:
            self._garbage.clear()
        self._garbage.add(key)
        self.repaired += 1
        self._again_us = AGAIN_US
        detail = f"the damaged record {key!r} is not needed any more. Check the disk"
        self._out.note(Note(event="data_repaired", detail=detail, is_urgent=True))

    @property
    def _can_propose(self) -> bool:
        """True at a voter that has its state and is not writing a snapshot. Otherwise a checkpoint gets none here."""
        checkpoints = self._checkpoints
        return self._epoch_log.current.votes and not (checkpoints.needs_snapshot or checkpoints.snapshots.is_writing)

    def _lacks_checkpoint(self, key: bytes, covering: int | None) -> bool:
        """True if no snapshot that a majority holds can replace the record.

        CA's own is not enough. VA and IR skip checkpoint 3 if they are still writing snapshot 2, and an idle cluster
        makes no other. CA's snapshot 3 would then never be confirmed.
        """
        held = self._checkpoints.agreement.held
        if self.pending[key] != NEVER:
            return False
        if (number := snapshot_of(key)) is not None:
            return self._checkpoints.snapshots.manifest is not None and held <= number
        return self._covers(key) is not None and (covering is None or held < covering)

    def _is_garbage(self, key: bytes) -> bool:
        """True if the record belongs to a dropped snapshot, or to the compacted log."""
        checkpoints = self._checkpoints
        if (number := snapshot_of(key)) is not None:
            return number < min((manifest.number for manifest in checkpoints.snapshots.manifests), default=0)
        covering = self._first_covering(key)
        return covering is not None and covering <= checkpoints.retention.compacted

    def _first_covering(self, key: bytes) -> int | None:
        """Return the first checkpoint after a record of the log. Later ones stay, for consumers and absent peers."""
        covers = self._covers(key)
        return covers and next((each.number for each in self._checkpoints.positions if covers(each)), None)

    def _covers(self, key: bytes) -> Covers | None:
        """Return the test for a record of the log, or None for any other record."""
        epoch_log = self._epoch_log
        if key[:1] in (APPLIED, RESULTS) and key != CUT:
            return lambda position: int.from_bytes(key[1:], "big") <= position.sccs
        if (scc := pulled_scc(key)) is not None:
            # The records pulled with the checkpoint itself stay: they have the protocol's data for its snapshot.
            return lambda position: scc < position.sccs
        number, rest = split_key(key)
        epoch = next((each for each in epoch_log.epochs if each.number == number and each.lane is not None), None)
        id_ = None if epoch is None else spec_of(epoch.configuration.protocol).view().place(rest)
        if id_ is None:
            return None

        def covers(position: CheckpointPosition) -> bool:
            its_epoch, low = epoch_log.at(position.sccs).number, position.low_watermark
            if number != epoch_log.current.number or its_epoch != number or epoch_log.is_leaving:
                return its_epoch > number  # the protocol of a closed epoch compacts nothing: its records go together
            return id_.slot <= (low if isinstance(low, int) else low[id_.lane])

        return covers
