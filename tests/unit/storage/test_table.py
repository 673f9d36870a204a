"""The LMDB table behind the write-ahead log: its map, its free space, and damage to its pages."""

import mmap
import resource
import subprocess
import sys
from pathlib import Path

import lmdb
import pytest

from epaxos.errors import StorageError
from epaxos.storage.file_check import check_file
from epaxos.storage.records import END_OF_KEYS
from tests.support.lmdb_table import opened


def test_the_lmdb_file_grows_to_its_size_limit_and_then_commits_fail(tmp_path: Path) -> None:
    with opened(tmp_path, first_map_bytes=1 << 16, map_bytes=1 << 20) as (table, commit):
        while table.failure is None:
            half_read = table.scan(b"", END_OF_KEYS)
            assert next(half_read, None) in (None, (b"0000", bytes(30_000)))
            commit({b"%04d" % table.durable: bytes(30_000)})
        assert (1 << 20) - 60_000 < table.used_bytes <= table.max_bytes == 1 << 20
        assert "raise limits.map_bytes" in str(table.failure)
    with opened(tmp_path) as (again, _):
        assert list(dict(again.scan(b"", END_OF_KEYS))) == [b"%04d" % number for number in range(table.durable)]


def test_free_pages_that_are_too_scattered_for_a_large_value_do_not_count_as_free_space(tmp_path):
    keys = [b"%03d" % number for number in range(200)]
    with opened(tmp_path, map_bytes=1 << 24) as (table, commit):
        commit(dict.fromkeys(keys, bytes(20_000)))
        full_bytes = table.free_space.map_bytes
        commit(dict.fromkeys(keys[::2]))
        for _ in range(2):
            commit({b"other": b""})
        assert table.free_space.map_bytes > full_bytes + 1_900_000
        commit({b"large": bytes(500_000)})
        assert table.free_space.map_bytes < full_bytes - 400_000
        commit(dict.fromkeys(keys[1::2]))
        assert table.free_space.map_bytes > full_bytes + 1_400_000, "pages that are freed later count"


def test_a_large_lmdb_commit_grows_the_file_several_times_and_deleting_its_records_frees_the_space(
    tmp_path: Path,
) -> None:
    keys = [b"%02d" % number for number in range(50)]
    with opened(tmp_path, first_map_bytes=1 << 16, map_bytes=1 << 24) as (table, commit):
        empty = table.free_space
        commit(dict.fromkeys(keys, bytes(100_000)))
        assert table.get(b"49") == bytes(100_000)
        assert empty.map_bytes - table.free_space.map_bytes > 5_000_000
        commit(dict.fromkeys(keys))
        assert empty.map_bytes - table.free_space.map_bytes < 100_000
        assert table.used_bytes > 5_000_000


@pytest.mark.parametrize("lib_version", [0, 1])
@pytest.mark.parametrize("room_bytes", [0, 10_000], ids=["nothing more fits", "a write is cut short"])
def test_an_lmdb_commit_on_a_full_disk_fails_with_advice_to_free_space(
    tmp_path: Path, room_bytes: int, lib_version: int
) -> None:
    lmdb.open(str(tmp_path), lib_version=lib_version).close()
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with opened(tmp_path) as (table, commit):
        resource.setrlimit(resource.RLIMIT_FSIZE, (room_bytes, limits[1]))
        try:
            commit({b"k": bytes(50_000)})
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        assert "free some space" in str(table.failure)
        assert table.durable == 0
    with opened(tmp_path) as (table, _):
        assert table.get(b"k") is None


def test_an_lmdb_commit_that_runs_out_of_memory_reports_that(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("epaxos.storage.lmdb.commit", lambda *_: bytes(1 << 60))
    with opened(tmp_path) as (table, commit):
        commit({b"k": b"v"})
        assert "out of memory" in str(table.failure)


def test_lmdb_reads_continue_while_a_commit_is_blocked_and_closing_loses_nothing(tmp_path: Path) -> None:
    hold = "import lmdb, sys; held = lmdb.open(sys.argv[1]).begin(write=True); print(flush=True); sys.stdin.read()"
    words = [sys.executable, "-c", hold, tmp_path]
    with (
        opened(tmp_path) as (table, _),
        subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder,
    ):
        assert holder.stdout.readline()
        table.take({b"k": b"v"})
        assert (table.durable, table.get(b"k")) == (0, None)
    with opened(tmp_path) as (table, _):
        assert table.get(b"k") == b"v"


@pytest.mark.parametrize("damage", ["count", "key"])
def test_the_lmdb_file_check_finds_a_flipped_bit_that_hides_records(tmp_path: Path, damage: str) -> None:
    with opened(tmp_path) as (_, commit):
        commit({b"vote%d" % number: b"yes" for number in range(7)})
    data = bytearray((tmp_path / "data.mdb").read_bytes())
    key_at = data.index(b"vote3")
    count_at = key_at - key_at % mmap.PAGESIZE + 12
    data[key_at if damage == "key" else count_at] ^= 2
    (tmp_path / "data.mdb").write_bytes(data)
    with pytest.raises(StorageError, match="the records are damaged"):
        check_file(tmp_path, only_reads=True)
