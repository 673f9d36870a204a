"""The two-stage store: the conformance suite with logs of several sizes, and what it promises beyond that."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import random
import resource
import select
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import cast

import lmdb
import pytest

from epaxos.errors import StorageError
from epaxos.storage import records, wal_file, wal_store
from epaxos.storage.identity import Owner
from epaxos.storage.interface import Store
from epaxos.storage.lmdb import Table
from epaxos.storage.records import END_OF_KEYS
from epaxos.storage.syncer import PureWorker, Syncer
from epaxos.storage.volume import DirectoryVolume
from epaxos.storage.wal import COPIES, file_bytes
from epaxos.storage.wal_store import StoredRecords, WalStore
from epaxos.testing.conformance import STORE_CHECKS, Check, StoreBench, write_batch


class StagedBench(StoreBench):
    store = WalStore

    def __init__(self, path: Path, log_bytes: int) -> None:
        self.path = path
        self.log_bytes = log_bytes
        self.limits = resource.getrlimit(resource.RLIMIT_FSIZE)

    def open(self) -> WalStore:
        self.mend()
        return self.store.open(self.path, log_bytes=self.log_bytes)

    def settle(self, store: Store) -> None:
        settle(cast(WalStore, store))

    def cut_power(self, store: Store) -> None:
        store.close()

    def break_disk(self, store: Store) -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (0, self.limits[1]))

    def mend(self) -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, self.limits)

    def damage(self, key: bytes) -> None:
        with lmdb.open(str(self.path)) as env, env.begin(write=True) as transaction:
            framed = bytearray(transaction.get(key, b""))
            framed[-1] ^= 0x10
            transaction.put(key, bytes(framed))


def settle(store: WalStore) -> None:
    while store.backlog_bytes and store.failure is None:
        select.select([store], [], [])
        store.acknowledge()


@pytest.mark.parametrize("log_bytes", [1 << 14, 1 << 16, wal_store.LOG_BYTES])
@pytest.mark.parametrize("check", STORE_CHECKS, ids=lambda check: check.__name__)
def test_the_staged_store_conforms(check: Check, log_bytes: int, tmp_path: Path) -> None:
    bench = StagedBench(tmp_path / "records", log_bytes)
    try:
        check(bench)
    finally:
        bench.mend()


@pytest.mark.parametrize("check", STORE_CHECKS, ids=lambda check: check.__name__)
def test_the_staged_store_conforms_without_a_compiler(
    check: Check, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal_file, "Syncer", partial(Syncer, worker=PureWorker))
    test_the_staged_store_conforms(check, 1 << 16, tmp_path)


def contents(store: WalStore | Table | StoredRecords) -> dict[bytes, bytes]:
    return dict(store.scan(b"", END_OF_KEYS))


def crashed(path: Path, store: WalStore, copy: Path) -> Path:
    """What a power cut would leave now, when all is synced: a copy. LMDB is at rest, or its copy would be none."""
    settle(store)
    shutil.copytree(path, copy)
    (copy / "lock.mdb").unlink()
    return copy


def written(path: Path, write_batches: int, value: bytes = b"x" * 100) -> tuple[WalStore, dict[bytes, bytes]]:
    """A store in which the log alone has the last groups."""
    store = WalStore.open(path, log_bytes=1 << 20)
    expected = {b"%03d" % write_seq: value for write_seq in range(1, write_batches + 1)}
    for write_seq, key in enumerate(expected, 1):
        store.write(write_batch(write_seq, [(key, value)]))
        settle(store)
    return store, expected


def test_what_only_the_log_has_survives_a_crash_and_can_be_looked_at(tmp_path: Path) -> None:
    store, expected = written(tmp_path / "a", 40)
    store.write(write_batch(41, [(b"new", b"1")], drops=[b"007"]))
    copy = crashed(tmp_path / "a", store, tmp_path / "b")
    store.close()
    expected = expected | {b"new": b"1"}
    del expected[b"007"]
    seen = StoredRecords(copy)
    assert contents(seen) == expected and seen.get(b"new") == b"1" and seen.get(b"007") is None
    assert [key for key, _ in seen.framed(b"", END_OF_KEYS)] == sorted(expected)
    seen.close()
    for _ in range(3):
        again = WalStore.open(copy)
        assert contents(again) == expected
        again.close()


def test_a_directory_without_a_log_is_opened_and_left_as_it_was(tmp_path: Path) -> None:
    older = Table.open(tmp_path / "records")
    older.take({b"i": b"old"})
    older.close()
    store = WalStore.open(tmp_path / "records")
    assert contents(store) == {b"i": b"old"}
    store.write(write_batch(1, [(b"j", b"new")]))
    store.close()
    older = Table.open(tmp_path / "records")
    assert {b"i": b"old", b"j": b"new"}.items() <= contents(older).items()
    older.close()


def test_a_log_that_is_missing_older_or_foreign_is_refused(tmp_path: Path) -> None:
    store, _ = written(tmp_path / "a", 3)
    old_log = (tmp_path / "a" / "log").read_bytes()
    store.close()
    store, expected = written(tmp_path / "a", 5)
    copy = crashed(tmp_path / "a", store, tmp_path / "b")
    store.close()
    other, _ = written(tmp_path / "other", 5)
    foreign = (crashed(tmp_path / "other", other, tmp_path / "c") / "log").read_bytes()
    other.close()
    right = (copy / "log").read_bytes()
    for wrong in (None, b"", old_log, foreign):
        (copy / "log").unlink()
        if wrong is not None:
            (copy / "log").write_bytes(wrong)
        for look in (WalStore.open, Table.open, StoredRecords):
            with pytest.raises(StorageError, match="not the write-ahead log"):
                look(copy)
        (copy / "log").write_bytes(right)
    store = WalStore.open(copy)
    assert contents(store) == expected
    store.close()
    (copy / "log").unlink()  # after a clean end the table needs no log
    store = WalStore.open(copy)
    assert contents(store) == expected
    store.close()


def test_a_flipped_bit_in_the_newest_write_batch_loses_nothing(tmp_path: Path) -> None:
    store, _ = written(tmp_path / "a", 9)
    copy = crashed(tmp_path / "a", store, tmp_path / "b")
    expected = list(store.scan(b"", END_OF_KEYS))
    store.close()
    data = bytearray((copy / "log").read_bytes())
    data[data.index(b"009") + 20] ^= 1
    (copy / "log").write_bytes(data)
    store = WalStore.open(copy)
    assert list(store.scan(b"", END_OF_KEYS)) == expected
    store.close()


@pytest.mark.parametrize("size_bytes", [1 << 12, 1 << 15, 1 << 20])
def test_a_log_that_was_cut_is_refused(tmp_path: Path, size_bytes: int) -> None:
    store, _ = written(tmp_path / "a", 9)
    copy = crashed(tmp_path / "a", store, tmp_path / "b")
    store.close()
    (copy / "log").write_bytes((copy / "log").read_bytes()[:size_bytes])
    with pytest.raises(StorageError, match="the write-ahead log was cut short"):
        WalStore.open(copy)


def test_a_durable_write_batch_that_the_disk_damaged_is_missed(tmp_path: Path) -> None:
    store, _ = written(tmp_path / "a", 9)
    copy = crashed(tmp_path / "a", store, tmp_path / "b")
    store.close()
    data = bytearray((copy / "log").read_bytes())
    data[data.index(b"005") + 20] ^= 1
    data[data.rindex(b"005") + 20] ^= 1
    (copy / "log").write_bytes(data)
    with pytest.raises(StorageError, match=r"write batch 5 was on this disk and is damaged.* move the directory aside"):
        WalStore.open(copy)


@pytest.mark.parametrize("room_bytes", [0, (1 << 20) + 10_000], ids=["nothing fits", "a write is cut short"])
def test_a_disk_that_is_full_for_the_log_is_named_with_what_to_do(tmp_path: Path, room_bytes: int) -> None:
    bench = StagedBench(tmp_path / "records", 1 << 22)
    store = bench.open()
    try:
        resource.setrlimit(resource.RLIMIT_FSIZE, (room_bytes, bench.limits[1]))
        for write_seq in range(1, 9):
            if store.failure is None:
                store.write(write_batch(write_seq, [(b"%d" % write_seq, b"x" * 300_000)]))
                settle(store)
    finally:
        bench.mend()
    assert "free some space" in str(store.failure) and "Nothing acknowledged is lost" in str(store.failure)
    acknowledged = store.durable
    store.close()
    store = bench.open()
    assert acknowledged <= len(contents(store)) <= acknowledged + 1
    store.close()


def fill(store: WalStore, value_bytes: int) -> int:
    """Write until the store fails; return the newest durable mark."""
    write_seq = 0
    while store.failure is None:
        write_seq += 1
        store.write(write_batch(write_seq, [(b"%06d" % write_seq, bytes(value_bytes))]))
        settle(store)
    return store.durable


def test_a_full_table_holds_the_store_up_and_the_next_start_has_what_was_in_the_log(tmp_path: Path) -> None:
    store = WalStore.open(tmp_path / "records", map_bytes=1 << 20, log_bytes=1 << 18)
    for write_seq in range(1, 700):
        store.write(write_batch(write_seq, [(b"%06d" % write_seq, bytes(3_000))]))
    while store.free_space.map_bytes > 1 << 18:
        select.select([store], [], [])
        store.acknowledge()
    assert store.failure is None
    store.close()
    acknowledged = store.durable
    assert 100 < acknowledged < 600
    assert "raise limits.map_bytes" in str(store.failure)
    for map_bytes in (1 << 20, 1 << 24):
        store = WalStore.open(tmp_path / "records", map_bytes=map_bytes)
        found = list(contents(store))
        assert acknowledged <= len(found) < 600
        assert found == [b"%06d" % write_seq for write_seq in range(1, len(found) + 1)]
        store.close()
    assert store.failure is None


def test_a_disk_that_is_full_for_the_table_loses_nothing_that_the_log_has(tmp_path: Path) -> None:
    bench = StagedBench(tmp_path / "records", 1 << 20)
    store = bench.open()
    try:
        resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, bench.limits[1]))
        acknowledged = fill(store, 10_000)
    finally:
        bench.mend()
    assert "free some space" in str(store.failure)
    store.close()
    store = bench.open()
    assert len(contents(store)) in (acknowledged, acknowledged + 1)
    store.close()


def test_a_store_goes_on_when_the_disk_has_room_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    full = threading.Event()
    error = lmdb.Error("full")
    error.code = errno.ENOSPC

    def or_full(call: Callable[..., None], *args: object) -> None:
        if full.is_set():
            raise error
        call(*args)

    monkeypatch.setattr("epaxos.storage.lmdb.commit", partial(or_full, records.commit))
    monkeypatch.setattr("epaxos.storage.lmdb.RETRY_S", 0.001)
    store = WalStore.open(tmp_path / "records", log_bytes=1 << 18)
    full.set()
    for write_seq in range(1, 200):
        store.write(write_batch(write_seq, [(b"%03d" % write_seq, bytes(3_000))]))
    store.write(write_batch(200, [(b"200", bytes(1 << 20))]))  # the log has to grow for it
    while store.durable < 30 and store.failure is None:
        select.select([store], [], [])
        store.acknowledge()
    store.measure_free_space()
    assert store.durable < 200 and store.failure is None
    full.clear()
    while store.durable < 200 and store.failure is None:
        store.measure_free_space()
        select.select([store], [], [], 0.01)
        store.acknowledge()
    assert len(contents(store)) == 200
    store.close()
    assert store.failure is None


def point_log_at(store: WalStore, file: str | Path) -> None:
    with open(file, "r+b") as opened:
        os.dup2(opened.fileno(), store._wal._fd)


@pytest.mark.parametrize("worker", [None, PureWorker])
def test_a_log_that_cannot_even_be_overwritten_waits_for_free_space(
    tmp_path: Path, worker: type[PureWorker] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That is how a full copy-on-write file system behaves."""
    if worker is not None:
        monkeypatch.setattr(wal_file, "Syncer", partial(Syncer, worker=worker))
    store, expected = written(tmp_path / "a", 9)
    point_log_at(store, "/dev/full")
    for write_seq in (10, 11, 12):
        store.measure_free_space()
        store.write(write_batch(write_seq, [(b"%d" % write_seq, b"late")]))
        expected[b"%d" % write_seq] = b"late"
        while store._wal.failure is None:
            select.select([store], [], [])
            store.acknowledge()
        assert (store.acknowledge(), store.failure) == (9, None)
    point_log_at(store, tmp_path / "a" / "log")
    store.measure_free_space()
    seen = StoredRecords(crashed(tmp_path / "a", store, tmp_path / "b"))
    assert (store.durable, contents(seen)) == (12, expected)
    seen.close()
    store.close()


def test_a_store_that_ran_out_of_memory_closes_and_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store, expected = written(tmp_path, 3)
    monkeypatch.setattr(store._wal, "write", lambda *_: bytes(1 << 60))
    with pytest.raises(MemoryError):
        store.write(write_batch(4, [(b"k", b"v")]))
    store.close()
    assert "out of memory" in str(store.failure)
    with contextlib.closing(WalStore.open(tmp_path)) as store:
        assert contents(store) == expected


def test_a_store_that_is_closed_on_a_full_disk_keeps_what_was_durable(tmp_path: Path) -> None:
    store, expected = written(tmp_path / "records", 9)
    point_log_at(store, "/dev/full")
    store.write(write_batch(10, [(b"large", bytes(1 << 22))]))
    store.close()
    assert "free some space" in str(store.failure)
    store = WalStore.open(tmp_path / "records")
    assert contents(store) == expected
    store.close()


def test_the_room_of_a_large_write_batch_is_given_back_at_the_next_start(tmp_path: Path) -> None:
    for value_bytes in (1 << 23, 1):
        store = WalStore.open(tmp_path)
        store.write(write_batch(1, [(b"i", bytes(value_bytes))]))
        store.close()
        assert store.failure is None
    assert (tmp_path / "log").stat().st_size <= file_bytes(COPIES * wal_store.LOG_BYTES)


WRITER = """
import sys
from pathlib import Path
from epaxos.storage.wal_store import WalStore
from epaxos.storage.volume import DirectoryVolume
from epaxos.testing.conformance import write_batch
import select
store = WalStore.open(Path(sys.argv[1]), log_bytes=1 << 18)
mark = 0
while True:
    for _ in range(7):
        mark += 1
        puts = [(b"a/%06d" % mark, b"x" * 50), (b"z/%06d" % mark, b"x" * 5000), (b"newest", b"%d" % mark)]
        store.write(write_batch(mark, puts))
    select.select([store], [], [])
    print(store.acknowledge(), flush=True)
"""


@pytest.mark.parametrize("reports", [1, 20, 60])
@pytest.mark.parametrize("pure", ["", "1"], ids=["compiled", "pure"])
def test_a_killed_process_leaves_a_prefix_of_whole_write_batches_with_all_it_acknowledged(
    tmp_path: Path, reports: int, pure: str
) -> None:
    path = tmp_path / "records"
    command = [sys.executable, "-c", WRITER, str(path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env={**os.environ, "EPAXOS_PURE": pure}) as process:
        assert process.stdout is not None
        for _ in range(reports):
            acknowledged = int(process.stdout.readline())
        process.kill()
        acknowledged = max([acknowledged, *map(int, process.stdout.read().split()[:-1])])

    store = WalStore.open(path)
    found = contents(store)
    newest = int(found.pop(b"newest"))
    assert newest >= acknowledged
    assert set(found) == {b"%s/%06d" % (side, write_seq) for side in (b"a", b"z") for write_seq in range(1, newest + 1)}
    store.close()


def held() -> tuple[set[str], int]:
    """The open descriptors and the number of threads."""
    return set(os.listdir("/proc/self/fd")), threading.active_count()


def test_a_start_that_runs_out_of_descriptors_says_so_and_leaves_none_open(tmp_path: Path) -> None:
    """It fails at every place where it needs one."""
    volume, owner = (
        DirectoryVolume(tmp_path / "data"),
        Owner(cluster="c", replica="a", members=("a",), protocol="p", secret=""),
    )
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    before = held()
    lowest = next(fd for fd in itertools.count() if str(fd) not in before[0])
    failures = 0
    for limit in itertools.count(lowest):
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limits[1]))
        try:
            with volume.open(owner, map_bytes=1 << 24) as mounted:
                assert mounted.store.failure is None
                break
        except StorageError as error:
            failures += "Too many open files" in str(error)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        descriptors, threads = held()
        assert descriptors == before[0] and threads <= before[1]  # an idle thread of an earlier test may end
        assert failures == limit - lowest + 1
    assert failures > 7


def test_a_program_with_many_open_files_can_open_a_store(tmp_path: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(4096, limits[1]), limits[1]))
    with contextlib.ExitStack() as files:
        files.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        fd = 0
        while fd < 1024:
            fd = os.open(os.devnull, os.O_RDONLY)
            files.callback(os.close, fd)
        store = WalStore.open(tmp_path / "records")
        store.write(write_batch(1, [(b"i", b"1")]))
        store.close()
        assert store.failure is None and store.durable == 1


def test_a_closed_store_cannot_be_waited_for(tmp_path: Path) -> None:
    store = WalStore.open(tmp_path / "records")
    store.close()
    for call in (store.fileno, store.acknowledge):
        with pytest.raises(StorageError, match="closed"):
            call()


def test_what_waits_for_the_disk_is_bounded(tmp_path: Path) -> None:
    store = WalStore.open(tmp_path / "records", backlog_bytes_max=1000)
    with pytest.raises(StorageError, match="bytes wait for the disk and 1000 are allowed"):
        store.write(write_batch(1, [(b"k", b"x" * 1000)]))
    assert store.failure is not None
    with pytest.raises(StorageError, match="1000 are allowed"):
        store.write(write_batch(2))
    store.close()
    assert store.durable == 0


def test_the_counters_add_up(tmp_path: Path) -> None:
    store = WalStore.open(tmp_path / "records")
    store.write(write_batch(1, [(b"a", b"123"), (b"b", b"4")]))
    settle(store)
    store.write(write_batch(2, [(b"c", b"5")], drops=[b"a", b"b"]))
    settle(store)
    counters = store.counters
    assert (counters.syncs, counters.records, counters.stored_bytes) == (4, 5, 10), "the start syncs both stages"
    assert counters.max_sync_us > 0
    assert store.backlog_bytes == 0
    store.close()


def test_what_is_not_a_store_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    (tmp_path / "garbage").mkdir()
    (tmp_path / "garbage" / "data.mdb").write_bytes(random.Random(1).randbytes(1 << 14))
    for name in ("file", "garbage", "no/such/parent"):
        with pytest.raises(StorageError, match="cannot open the store"):
            WalStore.open(tmp_path / name)
    with pytest.raises(StorageError, match="The files are damaged, and this replica is lost"):
        WalStore.open(tmp_path / "garbage")


@pytest.mark.parametrize(("map_bytes", "is_large"), [(1 << 27, False), (1 << 30, True)])
def test_the_log_grows_for_speed_only_where_there_is_room(tmp_path, map_bytes, is_large):
    store = WalStore.open(tmp_path, map_bytes=map_bytes)
    for write_seq in range(1, 21):
        store.write(write_batch(write_seq, [(b"k", bytes(500_000))]))
    store.close()
    assert ((tmp_path / "log").stat().st_size > file_bytes(COPIES * wal_store.LOG_BYTES)) is is_large
