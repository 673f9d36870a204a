"""A few lives of disks that fill up, the how-to for a full disk, and the manual's factor for partly filled pages."""

import errno
import io
import subprocess
import sys
from itertools import count

import pytest
import trio
from trio.testing import MockClock

from epaxos.engine.epochs.position import PACKED_CHECKPOINT
from epaxos.machines.hosted import HostedMachine
from epaxos.machines.spool import BLOCK_BYTES
from epaxos.node.health import heap
from epaxos.node.health.memory_limit import MemoryLimit
from epaxos.node.observe.logger import Log
from epaxos.runtime import system
from epaxos.storage.interface import FreeSpace
from epaxos.storage.wal_store import WalStore
from epaxos.testing.byhand import ByHand, Waiter, set_
from tests.conftest import WITHIN_S
from tests.search.space.disks import MIB
from tests.search.space.life import Case, Life
from tests.search.space.machines import SpooledShelf


def lived(case):
    """Run a case on disks that need no mount, and return its `Life`. Raises Broken."""
    life = Life(0, case, "map")
    trio.run(life.run, clock=MockClock(autojump_threshold=0))
    return life


def passes_on_tmpfs(repository, seed):
    words = [sys.executable, "-m", "tests.search.space", str(seed)]
    done = subprocess.run(words, cwd=repository, capture_output=True, text=True, timeout=WITHIN_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    "case",
    [
        Case("epaxos", 1, "log", "manual", "even", "switch", 0, 24),
        pytest.param(Case("raft", 1, "log", "manual", "mixed", "stalled backup", 0, 24), marks=pytest.mark.slow),
        pytest.param(Case("epaxos", 3, "own", "manual", "even", "away", 1, 1), marks=pytest.mark.slow),
    ],
    ids=lambda case: case.event,
)
def test_a_disk_of_the_manuals_size_refuses_no_write(case):
    assert lived(case).outcomes.keys() == {"acknowledged"}


@pytest.mark.parametrize(
    ("case", "steps"),
    [
        pytest.param(
            Case("epaxos", 1, "store", "manual", "even", "growth", 1, 1), ["delete data"], marks=pytest.mark.slow
        ),
        (Case("raft", 1, "log", "smaller", "even", "none", 0, 24), ["lower log_bytes"]),
        pytest.param(
            Case("epaxos", 1, "own", "manual", "even", "growth", 1, 1),
            ["lower reserve_bytes", "delete data"],
            marks=pytest.mark.slow,
        ),
    ],
    ids=["the store", "a plain log", "a machine of one's own"],
)
def test_the_how_to_frees_a_full_disk(case, steps):
    life = lived(case)
    assert life.outcomes["no_room"] and life.steps == steps


@pytest.mark.e2e
@pytest.mark.parametrize(
    "conditions",
    [("manual", "even", "stalled backup", 10), ("smaller", "even", "save fails", 10, 16)],
    ids=["a pin leaves room for it", "the database has filled the disk"],
)
def test_the_spool_of_save_finds_room(repository, conditions):
    """Only a real file system shows this: the spool cannot use the free pages of LMDB's file."""
    seed = next(seed for seed in count() if Case.of(seed)[2 : 3 + len(conditions)] == ("spooled", *conditions))
    passes_on_tmpfs(repository, seed)


@pytest.mark.e2e
def test_the_wal_goes_on_after_failed_snapshots_have_given_the_disk_to_the_table(repository):
    """The operator lowers the reserve, and each snapshot that is given up leaves LMDB's file longer."""
    assert Case.of(910015) == Case("vr", 3, "own", "smaller", "rising", "growth", 5, 1)
    passes_on_tmpfs(repository, 910015)


@pytest.mark.parametrize(
    ("protocol", "value_bytes", "factor"), [("epaxos", 300, 1.5), ("epaxos", 1300, 1.6), ("raft", 4200, 2)]
)
def test_pages_of_the_log_are_as_full_as_the_manual_says(tmp_path, protocol, value_bytes, factor):
    assert page_factor(tmp_path, protocol, value_bytes) <= factor


def page_factor(path, protocol, value_bytes):
    """Return the size of LMDB's used pages for each logged byte, after lone commands at three sites in turn."""
    cluster = ByHand(3, protocol=protocol)
    cluster.heal(2_000_000)
    store = WalStore.open(path)
    disk = cluster.sites[0].disk
    write = disk.write

    def write_both(batch):
        write(batch)
        store.write(batch)
        while store.backlog_bytes or store._stages.is_taking:
            system.wait_ready(store.fileno())
            store.acknowledge()

    disk.write = write_both
    try:
        for number in range(400):
            cluster.submit(number % 3, set_(f"k{number}", "v" * value_bytes))
            cluster.settle()
            cluster.wait(10_000)
        cluster.heal(1_000_000)
    finally:
        store.close()
    table = WalStore.open(path)
    try:
        return (table.used_bytes - table._table._free()) / cluster.sites[0].engine.applier.logged_bytes
    finally:
        table.close()


def spooling(directory, *, memory_blocks, untouched_bytes, spare_bytes=1 << 60):
    """Return a machine whose state has three blocks, and the chunks of that state."""
    shelf = SpooledShelf(lambda: True)
    shelf.values = {key: key * BLOCK_BYTES for key in (b"a", b"b", b"c")}
    asked = count()
    machine = HostedMachine(shelf, directory, can_hold=lambda size_bytes: next(asked) < memory_blocks)
    machine.untouched_bytes = untouched_bytes
    machine.spare_bytes = spare_bytes
    return machine, list(shelf.save())


def test_a_snapshot_fails_only_if_neither_disk_nor_memory_has_room_and_a_backup_not_even_then(tmp_path):
    machine, chunks = spooling(tmp_path, memory_blocks=5, untouched_bytes=1 << 60)
    assert list(machine.freeze()) == chunks
    with pytest.raises(OSError, match=r"enlarge the disk, add memory, or raise limits\.memory_bytes"):
        machine.freeze()
    assert list(machine.freeze_for_backup()) == chunks


@pytest.mark.parametrize(("spare_blocks", "memory_blocks", "file_blocks"), [(7, 3, 3), (5, 3, 1), (0, 3, 0), (0, 1, 2)])
def test_the_file_of_a_spool_makes_way_for_the_snapshot(tmp_path, spare_blocks, memory_blocks, file_blocks):
    spare_bytes = spare_blocks * BLOCK_BYTES
    machine, chunks = spooling(tmp_path, memory_blocks=memory_blocks, untouched_bytes=1, spare_bytes=spare_bytes)
    frozen = machine.freeze()
    assert frozen._chunks._file.seek(0, io.SEEK_END) // BLOCK_BYTES == file_blocks
    assert list(frozen) == chunks


def test_a_block_that_the_disk_refuses_halfway_waits_in_memory(tmp_path, monkeypatch):
    calls = count()

    def pwrite(fd, data, at, real=system.pwrite):
        if next(calls) == 3:
            raise OSError(errno.EDQUOT, "quota")
        return real(fd, data[: 3 * MIB], at)

    monkeypatch.setattr(system, "pwrite", pwrite)
    machine, chunks = spooling(tmp_path, memory_blocks=1, untouched_bytes=1)
    assert list(machine.freeze()) == chunks


@pytest.mark.parametrize("bound", ["limit", "cgroup", "other processes"])
def test_a_spool_keeps_the_memory_below_its_warning(monkeypatch, bound):
    monkeypatch.setattr(heap, "sizes", lambda: heap.Sizes(500, 500, 500))
    monkeypatch.setattr(heap, "allowed", lambda sizes: (1000 if bound == "cgroup" else MIB, "the cgroup"))
    monkeypatch.setattr(heap, "available_bytes", lambda: 500 if bound == "other processes" else MIB)
    memory = MemoryLimit(1000 if bound == "limit" else 0, Log("CA", out=io.StringIO()), has_default=False)
    assert memory.can_hold(299) and not memory.can_hold(301)


@pytest.mark.parametrize(
    ("group", "kind", "limit_file", "statistics"),
    [
        ("0::/", "cgroup2", "memory.max", "anon 700\nfile 290\nshmem 100\nanon_thp 50"),
        ("4:memory:/", "cgroup", "memory.limit_in_bytes", "rss 7\nshmem 7\ntotal_rss 700\ntotal_shmem 100"),
    ],
    ids=["version 2", "version 1"],
)
def test_a_spool_leaves_the_memory_of_other_processes_in_its_container(
    tmp_path, monkeypatch, group, kind, limit_file, statistics
):
    """Of 1000 bytes, this process has 300 and others have 500. The kernel would kill one of them at 200 more."""
    mount = f"2 1 0:2 / {tmp_path} rw - {kind} cgroup rw"
    files = {"self/cgroup": group, "self/mountinfo": mount, "meminfo": "MemAvailable: 9000 kB"}
    (tmp_path / "self").mkdir()
    for name, text in {**files, limit_file: "1000", "memory.stat": statistics}.items():
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(heap, "PROC", tmp_path / "self")
    monkeypatch.setattr(heap, "sizes", lambda: heap.Sizes(300, 300, 300))
    memory = MemoryLimit(0, Log("CA", out=io.StringIO()), has_default=False)
    assert memory.can_hold(99) and not memory.can_hold(101)


def test_the_reserve_of_a_virtual_disk_asks_nothing_of_the_host():
    machine, chunks = spooling(None, memory_blocks=0, untouched_bytes=1 << 60)
    assert list(machine.freeze()) == chunks


@pytest.mark.parametrize(("disk_bytes", "map_bytes", "held_blocks"), [(1 << 40, 80 * MIB, 0), (80 * MIB, 1 << 40, 3)])
def test_a_spool_makes_way_on_the_disk_but_not_in_the_map(tmp_path, disk_bytes, map_bytes, held_blocks):
    """The file is not in the map, so memory in its place would gain nothing there."""
    shelf = SpooledShelf(lambda: True)
    shelf.values = {key: key * BLOCK_BYTES for key in (b"a", b"b", b"c")}
    held = []

    class Cluster(ByHand):
        def lend_machine(self, i, incarnation, machine):
            return HostedMachine(shelf, tmp_path, can_hold=lambda size_bytes: not held.append(size_bytes))

    cluster = Cluster(1)
    cluster.turn(0, FreeSpace(disk_bytes, map_bytes, 280 * MIB))
    cluster.submit_packed(0, PACKED_CHECKPOINT, Waiter())
    cluster.settle()
    assert cluster.sites[0].engine.checkpoints.space.spool_bytes and len(held) == held_blocks
