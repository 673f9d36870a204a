"""Shrinks the thresholds of size, so that a small generated case crosses each boundary of a chunk, a page and a batch.

A constant that cuts data into pieces, and that no limit of the configuration sets, belongs into `SMALL`.
"""

from random import Random

import pytest

SMALL = {
    "node.backup.export.PIECE_BYTES": (50, 700),
    "node.backup.export.PIECE_RECORDS": (1, 3),
    "node.backup.export.SCAN_SCCS": (1, 3),
    "node.backup.file._READ_BYTES": (7, 100),
    "node.backup.file.SYNC_BYTES": (2_000, 9_000),
    "node.backup.restore.SEGMENT_BYTES": (1, 500),
    "node.backup.restore.BACKLOG_BYTES": (500, 5_000),
    "engine.snapshot.parts.PART_BYTES": (60, 300),
    "engine.snapshot.parts.MAX_PART_BYTES": (60, 300),
    "engine.snapshot.fetch.UNSYNCED_BYTES": (300, 2_000),
    "engine.snapshot.snapshots.DELETED_AT_ONCE": (1, 3),
    "engine.snapshot.write_pace.UNSYNCED_BYTES": (300, 2_000),
    "machines.spool.BLOCK_BYTES": (1, 900),
    "storage.crash_recovery.GROUP_BYTES": (1, 900),
    "storage.lmdb.SCAN_BYTES": (1, 900),
    "storage.lmdb.SCAN_RECORDS": (1, 3),
    "storage.stages.FEW_KEYS": (1, 3),
    "storage.wal_format._PIECE_BYTES": (50, 900),
}
"""The path of a constant below `epaxos` -> the least and the greatest value that it gets."""


def shrink_thresholds(monkeypatch: pytest.MonkeyPatch, rng: Random) -> None:
    """Draw a small value for each threshold. A test that fails shows them."""
    drawn = {path: rng.randint(*bounds) for path, bounds in SMALL.items()}
    print(drawn)
    for path, value in drawn.items():
        monkeypatch.setattr(f"epaxos.{path}", value)
