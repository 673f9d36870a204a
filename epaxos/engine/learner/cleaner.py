"""Deletes pulled batches and closed epochs once compaction has passed them, a few records at a time.

An *epoch* is a period with one protocol and one set of voters, and a *Stop* is the command that ends it. *Pulled*
batches are those that a learner has copied from a peer. An *SCC* is a group of commands that execute together, and SCCs
are numbered in the order of their execution.

`engine/compactor.py` calls the `Cleaner`, and sets its pace. An epoch's own record is deleted last, so that a restart
still finds the epoch whose other records remain.
"""

from collections import deque

from epaxos.engine.epochs.history import Epoch, EpochLog
from epaxos.engine.epochs.record_keys import STAGED, VOTES, Records, epoch_key, pulled_key
from epaxos.protocols.registry import spec_of
from epaxos.storage.damage import scan_garbage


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

    def step(self, gone: int, records_max: int) -> Records:
        """Return up to `records_max` deletions, besides those of the epochs' own records.

        SCCs up to number `gone` are compacted. The record that says so must be in the same write, or an earlier one.
        Otherwise a power cut could leave a replica that offers its peers batches which it has deleted.
        """
        records: Records = {}
        ranges = self._ranges
        if not ranges:
            self._plan(gone)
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

        An epoch's records are deleted together only once compaction has passed the last batch that they hold. Until
        then a restart replays those batches, and peers pull them. That batch is the Stop, unless this replica has
        pulled the end of the epoch.
        """
        # The records of SCC `gone` itself stay. They hold the protocol's data for that checkpoint, without which its
        # snapshot cannot be sent.
        self._ranges.append((pulled_key(self._gone), pulled_key(gone)))
        self._gone = gone
        oldest = self._epoch_log.at(gone)
        for epoch in self._epoch_log.epochs:
            if epoch.number < oldest.number:
                self._ranges += [*_ranges_of(epoch), None]
        if oldest is not self._epoch_log.current and oldest.lane is not None and oldest.is_pulled(gone):
            self._ranges += _ranges_of(oldest)


def _ranges_of(epoch: Epoch) -> list[tuple[bytes, bytes]]:
    found = [(epoch_key(kind, epoch.number), epoch_key(kind, epoch.number + 1)) for kind in (VOTES, STAGED)]
    if not epoch.number:  # in epoch 0, the protocol's keys have no epoch prefix
        found += [(letter, bytes([letter[0] + 1])) for letter in spec_of(epoch.configuration.protocol).prefixes]
    return found
