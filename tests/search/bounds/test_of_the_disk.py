"""Both sides of the bounds of the real store."""

import errno
import select
import shutil
from contextlib import closing

import lmdb
import pytest

from epaxos.storage.interface import BatchSeq, WriteBatch
from epaxos.storage.records import END_OF_KEYS
from epaxos.storage.wal_store import WalStore


def test_a_start_after_a_crash_and_a_scan_take_many_records_in_small_groups(tmp_path, monkeypatch):
    monkeypatch.setattr("epaxos.storage.crash_recovery.GROUP_BYTES", 2_000)
    monkeypatch.setattr("epaxos.storage.lmdb.SCAN_BYTES", 3_000)
    monkeypatch.setattr("epaxos.storage.lmdb.SCAN_RECORDS", 40)
    records = {b"%03d" % number: bytes(number) for number in range(200)}
    with closing(WalStore.open(tmp_path / "store", log_bytes=1 << 20)) as store:
        for write_seq, record in enumerate(records.items(), 1):
            store.write(WriteBatch((record,), (), BatchSeq(write_seq)))
            while write_seq % 50 == 0 and store.backlog_bytes:
                select.select([store], [], [])
                store.acknowledge()
        shutil.copytree(tmp_path / "store", tmp_path / "crashed")
    with closing(WalStore.open(tmp_path / "crashed", log_bytes=1 << 20)) as store:
        assert dict(store.scan(b"", END_OF_KEYS)) == records


@pytest.mark.parametrize("is_short", [False, True])
def test_little_free_space_explains_a_short_write_and_keeps_the_wal_small(tmp_path, monkeypatch, is_short):
    for constant in "lmdb.NEARLY_FULL_BYTES", "wal_store.ROOMY_BYTES":
        monkeypatch.setattr(f"epaxos.storage.{constant}", 1 << 61 if is_short else 1)
    with closing(WalStore.open(tmp_path / "store", log_bytes=1 << 20)) as store:
        store._fit_ring()
        assert store._ring.has_free_space != is_short
        (error := lmdb.Error("short write")).code = errno.EIO
        assert store._table._is_full(error) == is_short
