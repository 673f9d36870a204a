"""A large data file is checked as LMDB touches it. No damage hides a record, and no intact file is refused."""

import errno
import os
import random
import re
import shutil
import threading
from contextlib import closing, nullcontext

import lmdb
import pytest

from epaxos.errors import StorageError
from epaxos.storage import page_check
from epaxos.storage.damage import SpoiledRecord
from epaxos.storage.datafile import DATA_FILE
from epaxos.storage.directory import RECORDS, DataDirectory
from epaxos.storage.identity import Owner
from epaxos.storage.interface import WriteBatch
from epaxos.storage.lmdb import Table
from epaxos.storage.page_check import PageCheck
from epaxos.storage.records import END_OF_KEYS, commit
from epaxos.storage.wal_store import WalStore

PAGE = 4096
ROOT_BIT = 8 * 128
"""The lowest bit of the root's number in LMDB 0.9. With it flipped, a leaf in use would be the root."""
OWNER = Owner(cluster="shop", replica="CA", members=("CA",), protocol="epaxos", secret="00")
either_format = pytest.mark.parametrize("lib_version", [0, 1], ids=["LMDB 0.9", "LMDB 1.0"])


@pytest.fixture(autouse=True)
def every_file_is_large(monkeypatch):
    monkeypatch.setattr(page_check, "WHOLE_BYTES_MAX", 2 * PAGE)


def votes(version):
    return {b"vote%04d" % n: b"<%d of %d>" % (version, n) * (1_000 if n % 50 == 7 else 3) for n in range(300)}


def filled(path, lib_version):
    """Make a table of two levels, whose free pages have older votes. Return its records."""
    with lmdb.open(str(path), sync=False, lib_version=lib_version) as env:
        for version in range(2):
            commit(env, votes(version))
    return votes(1)


def pages_with(path, data):
    content = (path / DATA_FILE).read_bytes()
    return [at for at in range(0, len(content), PAGE) if data in content[at : at + PAGE]]


def overwrite(path, at, data):
    with (path / DATA_FILE).open("r+b") as file:
        os.pwrite(file.fileno(), data, at)


@either_format
def test_an_intact_file_passes_while_it_is_read_and_written(tmp_path, monkeypatch, lib_version):
    monkeypatch.setattr(page_check, "BOUNDS_MAX", 6)
    monkeypatch.setattr(page_check, "VALUES_BYTES", 20_000)
    rng = random.Random(1)
    model = filled(tmp_path, lib_version)
    for _ in range(3):
        committed = threading.Semaphore(0)
        with closing(Table.open(tmp_path, wake=committed.release)) as table:
            for _ in range(12):
                first = rng.randrange(2_000)
                sizes = rng.choices((None, 11, 300, 5_000, 30_000), (rng.choice((1, 30)), 9, 9, 1, 1), k=150)
                written = {b"%04d" % n + b"k" * (n % 70): size and bytes(size) for n, size in enumerate(sizes, first)}
                table.take(written)
                for key in rng.sample(sorted(model.keys() - written.keys()), 20):  # during the commit
                    assert table.get(key) == model[key]
                committed.acquire()
                assert table.failure is None
                model = {key: value for key, value in (model | written).items() if value is not None}
            assert dict(table.scan(b"", END_OF_KEYS)) == model


@either_format
@pytest.mark.parametrize("count", [100, pytest.param(4_000, marks=pytest.mark.long)])
def test_no_flipped_bit_hides_a_record_or_brings_back_an_older_one(tmp_path, lib_version, count):
    """The bits are in the meta pages, and in the headers and the first nodes of the root and a leaf."""
    records = filled(tmp_path, lib_version)
    content = (tmp_path / DATA_FILE).read_bytes()
    [leaf] = pages_with(tmp_path, b"<1 of 150>")
    root = max(at for at in pages_with(tmp_path, b"vote0") if b"<" not in content[at + PAGE - 60 : at + PAGE])
    spans = [(0, 160), (PAGE, 160), (root, 34), (root + PAGE - 70, 70), (leaf, 34), (leaf + PAGE - 50, 50)]
    bits = [8 * start + bit for start, size in spans for bit in range(8 * size)]
    refused = 0
    for bit in (ROOT_BIT, *random.Random(1).sample(bits, count)):
        overwrite(tmp_path, bit // 8, bytes([content[bit // 8] ^ 1 << bit % 8]))
        try:
            with closing(PageCheck(tmp_path, {})) as pages:
                pages.require(records)
            with closing(Table.open(tmp_path, readonly=True)) as table:
                found = dict(table.scan(b"", END_OF_KEYS)), {key: table.get(key) for key in records}
        except StorageError:
            refused += 1
        else:
            if found != (records, records):  # the older meta page seems newer, which only the rollback check can tell
                assert found == (votes(0), votes(0)) and bit // 8 % PAGE in range(144, 160)
        overwrite(tmp_path, bit // 8, content[bit // 8 : bit // 8 + 1])
    assert refused > count / 2


@either_format
def test_a_pointer_to_an_older_copy_of_a_leaf_is_refused(tmp_path, lib_version):
    filled(tmp_path, lib_version)
    old = pages_with(tmp_path, b"<0 of 150>")[0]
    [new] = pages_with(tmp_path, b"<1 of 150>")
    pointer = (new // PAGE).to_bytes(6, "little") + b"\x08\0vote"
    for found in re.finditer(re.escape(pointer), (tmp_path / DATA_FILE).read_bytes()):
        overwrite(tmp_path, found.start(), (old // PAGE).to_bytes(6, "little"))
    with closing(Table.open(tmp_path)) as table, pytest.raises(StorageError, match="both free and in use"):
        table.get(b"vote0150")


@pytest.mark.parametrize("use", ["get", "scan", "write", "delete"])
def test_a_zeroed_page_fails_only_its_first_use(tmp_path, use):
    records = filled(tmp_path, 0)
    overwrite(tmp_path, *pages_with(tmp_path, b"<1 of 290>"), bytes(PAGE))
    committed = threading.Event()
    with closing(Table.open(tmp_path, wake=committed.set)) as table:
        assert table.get(b"vote0001") == records[b"vote0001"]
        with pytest.raises(StorageError, match=r"the records are damaged.*members replace"):
            if use == "get":
                table.get(b"vote0290")
            elif use == "scan":
                list(table.scan(b"", END_OF_KEYS))
            else:
                table.take({b"vote0290": b"new" if use == "write" else None})
                committed.wait()
                raise table.failure


def test_an_unreadable_value_is_a_damaged_record_that_lmdb_never_touches(tmp_path, monkeypatch):
    records = filled(tmp_path, 0)
    bad = pages_with(tmp_path, b"<1 of 157>")[1]

    def preadv(fd, buffers, at, real=os.preadv):
        if at <= bad < at + len(buffers[0]):
            raise OSError(errno.EIO, "Input/output error")
        return real(fd, buffers, at)

    monkeypatch.setattr(os, "preadv", preadv)
    with closing(Table.open(tmp_path)) as table:
        assert table.get(b"vote0158") == records[b"vote0158"]
        with pytest.raises(SpoiledRecord):
            table.get(b"vote0157")


def directory_with(path, count):
    with DataDirectory.open(path, OWNER, release="test"), closing(WalStore.open(path / RECORDS)) as store:
        store.write(WriteBatch(tuple((b"l%06d" % n, b"<entry %d>" % n) for n in range(count)), (), 1))


def test_a_start_reads_no_more_of_a_file_that_is_ten_times_as_large(tmp_path, monkeypatch):
    def read_bytes(count):
        directory_with(path := tmp_path / str(count), count)
        sizes.clear()
        with monkeypatch.context() as patched:
            patched.setattr("epaxos.storage.incarnations.check_file", None)
            patched.setattr("epaxos.storage.lmdb.can_read", None)
            with DataDirectory.open(path, OWNER, release="test"), closing(WalStore.open(path / RECORDS)) as store:
                assert store.get(b"l000007") == b"<entry 7>"
        return sum(sizes)

    sizes = []
    real = PageCheck._read
    monkeypatch.setattr(PageCheck, "_read", lambda self, *place: sizes.append(place[1]) or real(self, *place))
    assert 0 < read_bytes(100_000) < 2 * read_bytes(10_000)


@pytest.mark.parametrize("is_large", [False, True])
def test_only_a_small_file_is_refused_for_a_page_that_no_start_needs(tmp_path, monkeypatch, is_large):
    directory_with(tmp_path, 10_000)
    size_bytes = (tmp_path / RECORDS / DATA_FILE).stat().st_size
    monkeypatch.setattr(page_check, "WHOLE_BYTES_MAX", size_bytes - is_large)
    for at in pages_with(tmp_path / RECORDS, b"<entry 5001>"):
        overwrite(tmp_path / RECORDS, at, bytes(PAGE))
    with nullcontext() if is_large else pytest.raises(StorageError, match="the records are damaged"):
        DataDirectory.open(tmp_path, OWNER, release="test").close()


def test_crash_recovery_writes_into_no_damaged_page(tmp_path):
    directory_with(live := tmp_path / "live", 10_000)
    with DataDirectory.open(live, OWNER, release="test"), closing(WalStore.open(live / RECORDS)) as store:
        store.write(WriteBatch(((b"l005000", b"<only in the WAL>"),), (), 1))
        while store.backlog_bytes:
            store.acknowledge()
        shutil.copytree(live, killed := tmp_path / "killed")
    for at in pages_with(killed / RECORDS, b"<entry 5001>"):
        overwrite(killed / RECORDS, at, bytes(PAGE))
    with pytest.raises(StorageError, match="the records are damaged"):
        DataDirectory.open(killed, OWNER, release="test")
