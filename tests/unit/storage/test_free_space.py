"""The free space of a directory on file systems whose `statvfs` does not tell it."""

import errno
import os
import shutil
import subprocess
from contextlib import closing
from types import SimpleNamespace

import pytest

from epaxos.runtime import system
from epaxos.runtime.free_space import free_bytes, is_near_quota
from epaxos.storage.lmdb import COPIED_SHARE
from epaxos.storage.wal_store import WalStore
from tests.support.lmdb_table import opened

MIB = 1 << 20


@pytest.fixture
def disk(monkeypatch):
    found = SimpleNamespace(free=100 * MIB, total=1000 * MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: found)
    return found


def test_blocks_beyond_the_end_of_a_file_count_as_free_only_on_xfs(tmp_path, monkeypatch, disk):
    """XFS sets them aside by itself."""
    (tmp_path / "records").mkdir()
    (file := tmp_path / "records" / "data.mdb").write_bytes(b"x")
    subprocess.run(["fallocate", "--keep-size", "--length", str(8 * MIB + 4096), file], check=True)
    for is_xfs, free_mib in (False, 100), (True, 108):
        monkeypatch.setattr(system, "is_xfs", lambda path, is_xfs=is_xfs: is_xfs)
        assert free_bytes(tmp_path) == free_bytes(file.parent) == free_mib * MIB
    with file.open("rb") as nameless:
        file.unlink()
        assert (free_bytes(tmp_path), free_bytes(tmp_path, [nameless.fileno()])) == (100 * MIB, 108 * MIB)


@pytest.mark.parametrize("copies_writes", [False, True])
def test_free_pages_of_a_copy_on_write_disk_need_free_space(tmp_path, monkeypatch, disk, copies_writes):
    monkeypatch.setattr(system, "copies_writes", lambda path: copies_writes)
    with opened(tmp_path) as (table, commit):
        for value in bytes(4 * MIB), None, b"", b"":
            commit({b"k": value})
        disk.free = 1_000
        table.measure_free_space()
        assert (table.free_space.disk_bytes == (1 + COPIED_SHARE) * 1_000) == copies_writes
        assert (table.free_space.disk_bytes > 3 * MIB) != copies_writes


def test_a_store_whose_write_waits_for_space_has_none_whatever_statvfs_says(tmp_path, disk):
    with closing(WalStore.open(tmp_path / "records")) as store:
        for is_refused in True, False:
            store._table.is_refused = is_refused
            store.measure_free_space()
            assert (store.free_space.free_bytes == 0) == is_refused


def test_is_near_quota_tries_the_directory_and_leaves_nothing(tmp_path, monkeypatch):
    def refuse(*arguments):
        raise OSError(errno.EDQUOT, "quota")

    assert not is_near_quota(tmp_path, MIB)
    monkeypatch.setattr(os, "posix_fallocate", refuse)
    assert is_near_quota(tmp_path, MIB) and not any(tmp_path.iterdir())
