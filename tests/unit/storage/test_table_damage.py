"""A real data file with a damaged key, or with a sector that the disk has lost."""

import errno
import os
import re
import select
import shutil
import threading
from contextlib import closing, nullcontext, suppress
from unittest.mock import ANY, Mock

import lmdb
import pytest

from epaxos.errors import StorageError
from epaxos.storage.damage import CorruptKey, SpoiledRecord, scan_garbage, scan_keys
from epaxos.storage.file_check import check_file
from epaxos.storage.interface import WriteBatch
from epaxos.storage.lmdb import Table
from epaxos.storage.records import END_OF_KEYS, frame
from epaxos.storage.scrub import Unreadable, can_read
from epaxos.storage.wal_store import WalStore

ENTRIES = {b"l" + n.to_bytes(2, "big"): b"<entry %d>" % n for n in range(1, 9)}
RECORDS = {b"f": b"<base>", **ENTRIES, b"s": b"<large>" * 5_000, b"t": b"<vote>"}


@pytest.fixture(params=[0, 1], ids=["LMDB 0.9", "LMDB 1.0"])
def store(request, tmp_path):
    lmdb.open(str(tmp_path), lib_version=request.param).close()
    with closing(WalStore.open(tmp_path)) as first:
        first.write(WriteBatch(tuple(RECORDS.items()), (), 1))
    with closing(WalStore.open(tmp_path)) as second:
        yield second


def places(file, data):
    """Return where the file has these bytes. An old copy of a page may have them too."""
    return [found.start() for found in re.finditer(re.escape(data), file.read_bytes())]


def key_places(file, key):
    """Return where the file has the key of a record. LMDB 1.0 may pad the key with any byte."""
    pattern = re.escape(key) + b".?" + re.escape(frame(key, RECORDS[key]))
    return [found.start() for found in re.finditer(pattern, file.read_bytes(), re.DOTALL)]


def flip(file, ats, mask):
    with file.open("r+b", buffering=0) as opened:
        for at in ats:
            os.pwrite(opened.fileno(), bytes([os.pread(opened.fileno(), 1, at)[0] ^ mask]), at)


def scrubbed(store):
    scrub, found = store.scrub(), []
    while not scrub.is_done:
        found += scrub.step()
    return found, scrub


@pytest.mark.parametrize("key", [b"f", b"l\0\1", b"l\0\4", b"l\0\x08", b"t"])
def test_a_flipped_bit_in_a_key_never_hides_a_record_silently(store, tmp_path, key):
    ats = key_places(file := tmp_path / "data.mdb", key)
    for bit in range(8 * len(key)):
        flip(file, bytes_ := [at + bit // 8 for at in ats], 1 << bit % 8)
        with pytest.raises(CorruptKey):
            store.get(key)
        for other, value in RECORDS.items():
            with suppress(CorruptKey):
                assert store.get(other) == value
            with suppress(CorruptKey):
                assert list(store.scan(other, b"m")) == [each for each in RECORDS.items() if other <= each[0] < b"m"]
        assert len(list(scan_garbage(store, b"", END_OF_KEYS))) < len(RECORDS)
        assert scrubbed(store)[1].bad_page
        flip(file, bytes_, 1 << bit % 8)


@pytest.mark.parametrize("key", [b"l\0\1", b"t"])
def test_a_start_detects_a_damaged_key_length(store, tmp_path, key):
    store.close()
    ats = key_places(file := tmp_path / "data.mdb", key)
    for bit in range(9):
        flip(file, bytes_ := [at - 2 + bit // 8 for at in ats], 1 << bit % 8)
        for read in (lambda table: table.get(key), lambda table: list(table.scan(key, END_OF_KEYS))):
            with pytest.raises(StorageError):
                check_file(tmp_path)
                with closing(Table.open(tmp_path, readonly=True)) as table:
                    read(table)
        flip(file, bytes_, 1 << bit % 8)


def test_a_damaged_value_does_not_fail_lookups_of_absent_neighbouring_keys(store, tmp_path):
    flip(file := tmp_path / "data.mdb", places(file, b"<vote>"), 1)
    assert store.get(b"u") is None and store.get(b"s\0") is None and list(store.scan(b"s\0", b"t")) == []


@pytest.mark.parametrize("key_bytes", range(2, 10))
def test_a_scan_goes_on_after_a_damaged_value_whatever_the_length_of_its_key(tmp_path, monkeypatch, key_bytes):
    monkeypatch.setattr("epaxos.storage.lmdb.SCAN_RECORDS", 1)
    records = {b"k" * (key_bytes - 1) + b"%d" % n: b"<value %d>" % n for n in range(6)}
    with closing(WalStore.open(tmp_path)) as store:
        store.write(WriteBatch(tuple(records.items()), (), 1))
    flip(file := tmp_path / "data.mdb", places(file, b"<value "), 1)
    with closing(Table.open(tmp_path, readonly=True)) as table:
        assert [key for key, _ in table.framed(b"k", b"l")] == [*records]
        assert [key for key, _ in scan_keys(table, b"k", b"l")] == [*records]


@pytest.fixture
def lose_sector(tmp_path, monkeypatch):
    """Let reads of one page of the large value fail with EIO. The map still shows it, so it can tell on its readers."""

    def lose(page):
        bad = (places(tmp_path / "data.mdb", b"<large>")[0] // 4096 + page) * 4096

        def preadv(fd, buffers, at, real=os.preadv):
            if at <= bad < at + len(buffers[0]):
                raise OSError(errno.EIO, "Input/output error")
            return real(fd, buffers, at)

        def sendfile(*_):
            raise OSError(errno.EIO, "Input/output error")

        monkeypatch.setattr(os, "preadv", preadv)
        monkeypatch.setattr(os, "sendfile", sendfile)

    return lose


def assert_not_read(store):
    with pytest.raises(SpoiledRecord):
        store.get(b"s")
    assert list(scan_garbage(store, b"m", b"u")) == [(b"s", 0), (b"t", 6)]


@pytest.mark.parametrize("value", [b"new", None], ids=["written", "deleted"])
@pytest.mark.parametrize("found_by", ["scrub", "start"])
def test_an_unreadable_value_counts_as_a_damaged_record_until_it_is_replaced(
    store, tmp_path, lose_sector, found_by, value
):
    store.close()
    committed = threading.Event()
    if found_by == "start":
        lose_sector(3)
    with closing(Table.open(tmp_path, wake=committed.set)) as table:
        if found_by == "scrub":
            lose_sector(3)
            found, scrub = scrubbed(table)
            assert (found, scrub.bad_page) == ([b"s"], "")
        assert_not_read(table)
        table.take({b"s": value})
        committed.wait()
        assert table.get(b"s") == value
    with closing(WalStore.open(tmp_path)) as restarted:
        assert restarted.get(b"s") == value


def test_a_start_drops_the_page_cache_of_a_data_file_after_a_read_error(store, tmp_path, lose_sector, monkeypatch):
    store.close()
    lose_sector(3)
    monkeypatch.setattr(os, "posix_fadvise", advise := Mock())
    assert not can_read(tmp_path / "data.mdb")
    advise.assert_any_call(ANY, 0, 0, os.POSIX_FADV_DONTNEED)


def test_a_start_that_cannot_read_an_lmdb_page_advises_replacing_the_replica(store, tmp_path, monkeypatch):
    store.close()

    def pread(fd, size_bytes, at, real=os.pread):
        if at >= 2 * 4096:
            raise OSError(errno.EIO, "Input/output error")
        return real(fd, size_bytes, at)

    monkeypatch.setattr(os, "pread", pread)
    with pytest.raises(StorageError, match=r"damaged.*EIO.*members replace"):
        check_file(tmp_path)


@pytest.mark.parametrize("copies", [[0], [1], [0, 1]])
def test_a_start_tolerates_one_unreadable_copy_of_the_newest_write_batch(tmp_path, monkeypatch, copies):
    with closing(WalStore.open(tmp_path / "live")) as store:
        store.write(WriteBatch(((b"t", b"<newest>"),), (), 1))
        while store.backlog_bytes:
            select.select([store], [], [])
            store.acknowledge()
        shutil.copytree(tmp_path / "live", killed := tmp_path / "killed")
    lost = [places(killed / "log", b"<newest>")[copy] for copy in copies]

    def pread(fd, size_bytes, at, real=os.pread):
        is_log = os.path.samestat(os.fstat(fd), (killed / "log").stat())
        if is_log and any(at // 4096 <= bad // 4096 <= (at + size_bytes - 1) // 4096 for bad in lost):
            raise OSError(errno.EIO, "Input/output error")
        return real(fd, size_bytes, at)

    monkeypatch.setattr(os, "pread", pread)
    monkeypatch.setattr(os, "sendfile", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    refusal = pytest.raises(StorageError, match=r"2 of its pages.*members replace") if lost[1:] else nullcontext()
    with refusal, closing(WalStore.open(killed)) as restarted:
        assert restarted.get(b"t") == b"<newest>"


def test_a_large_value_whose_first_lmdb_page_is_damaged_is_never_deleted_and_does_not_stop_the_store(store, tmp_path):
    with (file := tmp_path / "data.mdb").open("r+b") as opened:
        os.pwrite(opened.fileno(), bytes(512), places(file, b"<large>")[0] // 4096 * 4096)
    found, scrub = scrubbed(store)
    assert (found, scrub.unreadable) == ([b"s"], {b"s": Unreadable.HEADER}) and scrub.bad_page
    store.write(WriteBatch(((b"u", b"later"),), (b"s",), 1))
    store.close()
    assert store.failure is None
    with lmdb.open(str(tmp_path), readonly=True) as env, env.begin() as transaction:
        assert transaction.get(b"u") == frame(b"u", b"later")
