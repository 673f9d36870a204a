"""The scrub of a real data file: no false alarm during commits, and no damage that it misses or dies of."""

import os
import random
from contextlib import closing
from functools import partial

import lmdb
import pytest

import epaxos
from epaxos.machines.interface import PlainLog
from epaxos.storage import scrub as scrubbing
from epaxos.storage.file_check import check_file
from epaxos.storage.interface import WriteBatch
from epaxos.storage.wal_store import WalStore
from tests.support.backups import configure as configure, opened as opened_replica

RECORDS = {b"key %04d" % n: b"<value %04d>" % n * (1000 if n % 100 == 0 else 3) for n in range(1000)}


@pytest.fixture(params=[0, 1], ids=["LMDB 0.9", "LMDB 1.0"])
def header_bytes(request, tmp_path):
    """The size of a page's header, in an empty store of each format."""
    lmdb.open(str(tmp_path), lib_version=request.param).close()
    return 16 + 8 * request.param


@pytest.fixture
def store(tmp_path, monkeypatch, header_bytes):
    monkeypatch.setattr(scrubbing, "STEP_BYTES", 1 << 15)
    with closing(WalStore.open(tmp_path)) as first:
        first.write(WriteBatch(tuple(RECORDS.items()), (), 1))
    with closing(WalStore.open(tmp_path, log_bytes=1 << 16)) as second:
        yield second


def scrubbed(store, between=lambda: None):
    scrub, found = store.scrub(), []
    while not scrub.is_done:
        found += scrub.step()
        between()
    return found, scrub.bad_page


def overwrite(file, at, data):
    with file.open("r+b") as opened:
        os.pwrite(opened.fileno(), data, at)


def test_a_scrub_during_commits_reports_no_damage(store):
    rng, numbers = random.Random(1), iter(range(1, 1 << 20))

    def write():
        keys = rng.sample(sorted(RECORDS), 40)
        puts = tuple((key, rng.randbytes(rng.choice((0, 10, 10, 5000)))) for key in keys[:30])
        store.write(WriteBatch(puts, tuple(keys[30:]), next(numbers)))
        store.acknowledge()

    for _ in range(3):
        assert scrubbed(store, write) == ([], "")


def test_a_disk_scrub_ends_although_the_log_grows_faster_than_the_scrub_reads(store):
    numbers = iter(range(1, 30))

    def append():
        number = next(numbers)
        store.write(WriteBatch(((b"log %04d" % number, bytes(40_000)),), (), number))
        store.acknowledge()

    assert scrubbed(store, append) == ([], "")


def test_a_scrub_reports_each_damaged_value_once(store, tmp_path):
    file, keys = tmp_path / "data.mdb", [b"key 0001", b"key 0500", b"key 0999"]
    for key in keys:
        overwrite(file, file.read_bytes().rindex(RECORDS[key][:12]), b"!")
    assert scrubbed(store) == (keys[::-1], "")


def test_a_scrub_reports_a_zeroed_page_and_continues(store, tmp_path):
    file = tmp_path / "data.mdb"
    data = file.read_bytes()
    page = data.index(b"<value 0301>") // 4096
    overwrite(file, page * 4096, bytes(4096))
    overwrite(file, data.index(b"<value 0901>"), b"!")
    assert scrubbed(store) == ([b"key 0901"], f"page {page} has a wrong header")


@pytest.mark.parametrize("page", [0, 1])
def test_a_scrub_reports_a_damaged_meta_page(store, tmp_path, header_bytes, page):
    overwrite(tmp_path / "data.mdb", page * 4096 + header_bytes, b"!")
    assert "meta page" in scrubbed(store)[1]


def test_a_scrub_reports_a_flipped_bit_in_a_page_without_raising(store, tmp_path, header_bytes):
    file, rng = tmp_path / "data.mdb", random.Random(2)
    data = file.read_bytes()
    page = data.index(b"<value 0301>") // 4096 * 4096
    header = (*range(8), *range(header_bytes - 6, header_bytes + 4))
    for at in [page + offset for offset in (*header, *rng.sample(range(3900, 4096), 12))]:
        overwrite(file, at, bytes([data[at] ^ 1 << rng.randrange(8)]))
        assert scrubbed(store) != ([], ""), at - page
        overwrite(file, at, data[at : at + 1])


@pytest.mark.parametrize(("lib_version", "version_at"), [(0, 20), (1, 28)])
def test_a_scrub_finds_exactly_the_damage_in_the_records_of_a_real_replica(
    configure, tmp_path, monkeypatch, lib_version, version_at
):
    monkeypatch.setattr(lmdb, "open", partial(lmdb.open, lib_version=lib_version))
    with opened_replica(configure(1), "CA", "data", PlainLog) as replica:
        for number in range(6):
            replica.append(b"<entry %d>" % number + bytes(7**number))
        replica.snapshot(fresh=True)
    file = tmp_path / "data/CA/records/data.mdb"
    assert file.read_bytes()[version_at] == 1 + 2 * lib_version
    with closing(WalStore.open(file.parent)) as store:
        records = dict(store.scan(b"", b"\xff"))
        assert {len(key) % 2 for key in records} == {0, 1}
        assert scrubbed(store) == ([], "")
        overwrite(file, 0, file.read_bytes().replace(b"<entry 5>", b"<entry 7>"))
        assert scrubbed(store) == ([key for key, value in records.items() if b"<entry 5>" in value], "")


def test_an_unknown_format_of_lmdb_is_unchecked_and_not_damaged(store, tmp_path, header_bytes):
    overwrite(tmp_path / "data.mdb", header_bytes + 4, b"\7")
    assert "meta page" in scrubbed(store)[1], "another version in only one meta page is damage"
    overwrite(tmp_path / "data.mdb", 4096 + header_bytes + 4, b"\7")
    with pytest.raises(OSError, match="cannot check the format"):
        scrubbed(store)
    with pytest.raises(epaxos.StorageError, match="Keep the directory"):
        check_file(tmp_path)
