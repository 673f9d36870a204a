"""A few lives of disks that fill up, the how-to for a full disk, and the manual's factor for partly filled pages."""

import subprocess
import sys
from itertools import count

import pytest
import trio
from trio.testing import MockClock

from epaxos.machines.hosted import HostedMachine
from epaxos.machines.spool import BLOCK_BYTES
from epaxos.runtime import system
from epaxos.storage.wal_store import WalStore
from epaxos.testing.byhand import ByHand, set_
from tests.conftest import WITHIN_S
from tests.space.life import Case, Life
from tests.space.machines import SpooledShelf


def lived(case):
    """Run a case on disks that need no mount, and return its `Life`. Raises Broken."""
    life = Life(0, case, "map")
    trio.run(life.run, clock=MockClock(autojump_threshold=0))
    return life


@pytest.mark.parametrize(
    "case",
    [
        Case("epaxos", 1, "log", "manual", "even", "switch", 0, 24),
        Case("raft", 1, "log", "manual", "mixed", "stalled backup", 0, 24),
        Case("epaxos", 3, "own", "manual", "even", "away", 1, 1),
    ],
    ids=lambda case: case.event,
)
def test_a_disk_of_the_manuals_size_refuses_no_write(case):
    assert lived(case).outcomes.keys() == {"acknowledged"}


@pytest.mark.parametrize(
    ("case", "steps"),
    [
        (Case("epaxos", 1, "store", "manual", "even", "growth", 1, 1), ["delete data"]),
        (Case("raft", 1, "log", "smaller", "even", "none", 0, 24), ["lower log_bytes"]),
        (Case("epaxos", 1, "own", "manual", "even", "growth", 1, 1), ["lower reserve_bytes", "delete data"]),
    ],
    ids=["the store", "a plain log", "a machine of one's own"],
)
def test_the_how_to_frees_a_full_disk(case, steps):
    life = lived(case)
    assert life.outcomes["no_room"] and life.steps == steps


@pytest.mark.e2e
def test_a_pin_leaves_room_for_the_spool_of_save(repository):
    """Only a real file system shows this: the spool cannot use the free pages of LMDB's file."""
    seed = next(seed for seed in count() if Case.of(seed)[2:7] == ("spooled", "manual", "even", "stalled backup", 10))
    words = [sys.executable, "-m", "tests.space", str(seed)]
    done = subprocess.run(words, cwd=repository, capture_output=True, text=True, timeout=WITHIN_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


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


def test_a_spool_that_leaves_too_little_of_the_disk_fails_the_snapshot_but_not_a_backup(tmp_path):
    shelf = SpooledShelf(lambda: True)
    shelf.values[b"k"] = bytes(BLOCK_BYTES)
    machine = HostedMachine(shelf, tmp_path)
    assert len(list(machine.freeze())) == 1
    machine.untouched_bytes = 1 << 60
    with pytest.raises(OSError, match=r"would use up limits\.reserve_bytes"):
        machine.freeze()
    assert len(list(machine.freeze_for_backup())) == 1
