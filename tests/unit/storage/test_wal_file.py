"""The header of the WAL states no more than is synced, and no less than is acknowledged."""

import contextlib
import errno
import random

import pytest

from epaxos.errors import StorageError
from epaxos.runtime import system
from epaxos.storage import wal_file, wal_format
from epaxos.storage.syncer import Progress
from epaxos.storage.wal_file import WalFile
from epaxos.storage.wal_format import PAGE_BYTES, Position, Wal

INCARNATION = 7
BATCHES = 20
SEEDS = range(20)


class Disk:
    """Takes the place of the `Syncer`, so that the test decides when a write is synced, or finds the disk full."""

    def __init__(self):
        self.header, self.size_bytes = b"", 0

    def start_syncer(self, *_, on_error):
        self.queued, self.synced_writes, self.on_error = [], 0, on_error
        return self

    def write(self, offset, *parts):
        self.queued.append((offset, b"".join(parts)))

    def sync_one(self):
        offset, data = self.queued.pop(0)
        self.synced_writes += 1
        self.size_bytes = max(self.size_bytes, offset + len(data))
        if not offset:
            self.header = data

    def synced(self):
        return self.synced_writes

    def progress(self):
        return Progress(self.synced_writes, 0, 0, 0)

    def close(self):
        pass


def is_refused(header, size_bytes):
    try:
        wal_format.check_not_cut("log", header.ljust(size_bytes, b"\0"), Position(INCARNATION, 0))
    except StorageError:
        return True
    return False


def run(file_class, seed, path, monkeypatch):
    """Write batches that stay within a step of growth or jump beyond it, and sync them at random moments."""
    rng, disk, ends = random.Random(seed), Disk(), [0]
    monkeypatch.setattr(wal_file, "Syncer", disk.start_syncer)
    monkeypatch.setattr(wal_format, "AHEAD_PAGES", 2)
    with (
        contextlib.closing(system.WakeupFd()) as wakeup,
        contextlib.closing(file_class(path / "log", Wal(INCARNATION, 1 << 21), wakeup, lambda: None)) as file,
    ):
        while len(ends) <= BATCHES or disk.queued:
            if len(ends) <= BATCHES and (not disk.queued or rng.random() < 0.4):
                batch = bytes(rng.choice((1, 1, 2, 9)) * PAGE_BYTES)
                file.write(ends[-1], [batch])
                ends.append(ends[-1] + len(batch))
            else:
                disk.sync_one()
            if disk.queued and rng.random() < 0.1:
                disk.on_error(OSError(errno.ENOSPC, "No space left on device"))
                file.retry()
            if durable := file.durable():
                assert is_refused(disk.header, PAGE_BYTES + ends[durable] - 1), "a cut loses an acknowledged batch"
            # At a power cut, a queued header may reach the disk without the growth that is queued before it.
            for header in (data for offset, data in disk.queued if not offset):
                assert not is_refused(header, disk.size_bytes), "a power cut looks like a cut file"
        assert file.durable() == BATCHES


def test_a_truncated_wal_file_is_refused_but_a_power_cut_is_survived(tmp_path, monkeypatch):
    for seed in SEEDS:
        run(WalFile, seed, tmp_path, monkeypatch)


class HeaderBeforeSync(WalFile):
    def write(self, offset, parts):
        super().write(offset, parts)
        self._write_header(self._size_bytes)


class DurableBeforeHeader(WalFile):
    def durable(self):
        return super().durable() + len(self._ends)


@pytest.mark.parametrize(
    ("mutant", "breach"), [(HeaderBeforeSync, "a power cut looks like"), (DurableBeforeHeader, "a cut loses")]
)
def test_the_wal_file_test_catches_each_mutant(mutant, breach, tmp_path, monkeypatch):
    with pytest.raises(AssertionError, match=breach):
        run(mutant, 0, tmp_path, monkeypatch)
