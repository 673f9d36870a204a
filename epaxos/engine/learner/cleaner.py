"""Deletes pulled batches and closed epochs once compaction has passed them, a few records at a time.

An *epoch* is a period with one protocol and one set of voters, and a *Stop* is the command that ends it. *Pulled*
batches are those that a learner has copied from a peer. An *SCC* is a group of commands that execute together, and SCCs
are numbered in the order of their execution.

`Engine._write` calls the `Cleaner` in turns that execute commands, and writes the deletions with the applied record.
While the disk is full, every turn calls it. An epoch's own record is deleted last, so that a restart still finds the
epoch whose other records remain.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from epaxos.engine.epochs.history import Epoch, EpochLog
from epaxos.engine.epochs.record_keys import STAGED, VOTES, Records, epoch_key, pulled_key
from epaxos.protocols.registry import spec_of
from epaxos.storage.damage import scan_garbage

PACE: Final = 4
"""The number of records that are deleted for each id that executes. An id has at most two records, so deletion keeps
up."""
BYTES_PER_RECORD: Final = 256
"""One more record is deleted for this many bytes by which the log grows. Otherwise many small old records would hold up
the deletion of large later ones, and the disk would fill."""
STEP_RECORDS: Final = 16
"""The number of records that each step may delete in addition to those of `PACE`. Steps are small, since commands wait
for the write that deletes them."""


class Cleaner:
    """The deletions of one replica. After a restart they start over, and find only what is left."""

    def __init__(self, epoch_log: EpochLog, step_bytes: int) -> None:
        """`step_bytes` is the most that one step reads to find the keys that it deletes."""
        self._step_bytes = step_bytes
        self._epoch_log = epoch_log
        self._ranges: deque[tuple[bytes, bytes] | None] = deque()
        """Ranges of keys to delete. None stands for the oldest epoch's own record, which is deleted after that epoch's
        other records."""
        self._gone = 0
        """The point of compaction, as the number of an SCC, for which `_ranges` was planned."""
        self.done = 0
        """The point of compaction, as the number of an SCC, up to which no record is left to delete."""
        self._logged_bytes = 0
        """The size of the log at the last step."""

    def step(self, gone: int, executed: int, logged_bytes: int) -> Records:
        """Return the next deletions, now that `executed` more ids have run, and the log has grown to `logged_bytes`.

        SCCs up to number `gone` are compacted. The record that says so must be in the same write, or an earlier one.
        Otherwise a power cut could leave a replica that offers its peers batches which it has deleted.
        """
        records: Records = {}
        ranges = self._ranges
        if not ranges:
            self._plan(gone)
            self._logged_bytes = logged_bytes
        grown_bytes = logged_bytes - self._logged_bytes
        self._logged_bytes = logged_bytes
        records_max = STEP_RECORDS + PACE * executed + grown_bytes // BYTES_PER_RECORD
        size_bytes = 0
        while ranges:
            keys = ranges.popleft()
            if keys is None:
                records.update(self._epoch_log.compact_oldest())
                continue
            for key, value_bytes in scan_garbage(self._epoch_log.log, *keys):
                if len(records) >= records_max or size_bytes >= self._step_bytes:
                    ranges.appendleft((key, keys[1]))
                    return records
                records[key] = None
                size_bytes += value_bytes
        self.done = self._gone
        return records

    def _plan(self, gone: int) -> None:
        """Queue the key ranges that compaction up to SCC `gone` has made obsolete.

        An epoch's records are deleted only once compaction has passed its Stop. Until then a restart replays its
        batches, and peers pull them.
        """
        # The records of SCC `gone` itself stay. They hold the protocol's data for that checkpoint, without which its
        # snapshot cannot be sent.
        self._ranges.append((pulled_key(self._gone), pulled_key(gone)))
        self._gone = gone
        oldest = self._epoch_log.at(gone).number
        for epoch in self._epoch_log.epochs:
            if epoch.number < oldest:
                self._ranges += [*_ranges_of(epoch), None]


def _ranges_of(epoch: Epoch) -> list[tuple[bytes, bytes]]:
    found = [(epoch_key(kind, epoch.number), epoch_key(kind, epoch.number + 1)) for kind in (VOTES, STAGED)]
    if not epoch.number:  # in epoch 0, the protocol's keys have no epoch prefix
        found += [(letter, bytes([letter[0] + 1])) for letter in spec_of(epoch.configuration.protocol).prefixes]
    return found
