"""A power cut never makes the WAL look damaged, and one fault of the disk never loses a durable write batch unseen."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import product

import pytest

from epaxos.errors import StorageError
from epaxos.storage import wal_format
from epaxos.storage.stages import POSITION, Stages
from epaxos.storage.wal_format import Placed, Position, Records, Wal
from tests.support.conformance import write_batch

PAGE = 64
SECTOR = 16
SEEDS = range(150)


@dataclass
class Crashed:
    """The WAL and the table after a power cut, and the states that the disk went through. It has no header."""

    data: bytearray = field(default_factory=bytearray)
    table: Records = field(default_factory=dict)
    states: list[Records] = field(default_factory=lambda: [{}])
    durable: int = 0

    def write(self, placed: Placed, arrives: Callable[[], bool] = lambda: True) -> None:
        """Write the sectors of a batch that arrive, and extend the file as `WalFile` does."""
        data = placed.data
        needed = wal_format.file_bytes(placed.offset + len(data), PAGE)
        self.data += bytes(max(0, needed - len(self.data)))
        for at in range(0, len(data), SECTOR):
            if arrives():
                self.data[placed.offset + at : placed.offset + at + SECTOR] = data[at : at + SECTOR]

    def check_recovery(self, data: bytearray) -> None:
        """Recover from `data`, which must give a whole state with all durable batches. Raises StorageError."""
        table = dict(self.table)
        position = Position.decode(table.pop(POSITION) or b"")
        wal_format.check_not_cut("log", data, position, PAGE)
        lacking = wal_format.unapplied("log", data, position, PAGE)
        assert lacking.newest >= self.durable
        assert table | lacking.records() == self.states[lacking.newest]


def crashed(rng: random.Random, *, has_free_space: bool = True) -> Crashed:
    """Write batches of many sizes, several to a sync, and cut the power during the last sync."""
    disk, stages = Crashed(), Stages(Wal(7, rng.choice((32, 512)) * PAGE, page_bytes=PAGE), 0)
    stages.log.has_free_space = has_free_space
    disk.write(stages.open())
    disk.table[POSITION] = stages.position.encode()
    for left in reversed(range(rng.randrange(1, 40))):
        for _ in range(rng.randrange(1, 4)):
            put = b"%d" % rng.randrange(9), rng.randbytes(rng.choice((1, 20, 100, 100, 20 * PAGE)))
            stages.write(write_batch(stages.newest + 1, [put]))
            disk.states.append(disk.states[-1] | dict([put]))
        synced_bytes, share = len(disk.data), 1 if left else rng.choice((0, 0, 0.5, 0.95, 1))
        for placed in stages.place():
            disk.write(placed, lambda share=share: rng.random() < share)  # type: ignore[misc]
            if left:
                stages.logged(placed.sequence)
        if not left:
            del disk.data[rng.randint(synced_bytes, len(disk.data)) :]
        elif stages.is_taking:
            stages.taken()
        elif (records := stages.take()) is not None:
            disk.table |= records
    disk.durable = stages.durable
    return disk


def used_pages(disk: Crashed, rng: random.Random) -> list[int]:
    """Return the offsets of the pages of the newest durable batch, and of some others."""
    found = list(wal_format.write_batches(disk.data, 7, PAGE))
    chosen = [each for each in found if each.sequence == disk.durable] + rng.choices(found, k=4)
    return [0, *(rng.randrange(each.offset, each.end, PAGE) for each in chosen)]


def test_wal_recovery_never_mistakes_a_power_cut_for_damage() -> None:
    for seed, has_free_space in product(SEEDS, (True, False)):
        disk = crashed(random.Random(seed), has_free_space=has_free_space)
        disk.check_recovery(disk.data)


def test_wal_recovery_loses_nothing_to_one_damaged_page() -> None:
    for seed, has_free_space in product(SEEDS, (True, False)):
        disk = crashed(rng := random.Random(seed), has_free_space=has_free_space)
        for at in used_pages(disk, rng):
            data, other = disk.data.copy(), rng.randrange(len(disk.data) // PAGE) * PAGE
            flipped = (int.from_bytes(data[at : at + PAGE]) ^ 1 << rng.randrange(8 * PAGE)).to_bytes(PAGE)
            data[at : at + PAGE] = rng.choice((flipped, bytes(PAGE), data[other : other + PAGE]))
            disk.check_recovery(data)


def test_wal_recovery_refuses_a_file_truncated_among_its_write_batches() -> None:
    """Releases without a header always had a roomy ring. In a tight one the header shows a cut: `test_wal_file.py`."""
    for seed in SEEDS:
        disk = crashed(rng := random.Random(seed))
        for at in used_pages(disk, rng):
            with pytest.raises(StorageError, match=r"cut short|not the write-ahead log"):
                disk.check_recovery(disk.data[: at + rng.choice((0, 1, PAGE))])


def places_on_a_full_disk(pages):
    """Place batches of so many pages in a ring of 32, and yield the first page of each. None overlaps a kept one."""
    ring, kept = Wal(7, 32 * PAGE, page_bytes=PAGE), []
    ring.has_free_space = False
    for sequence, count in enumerate(pages, 1):
        batch = write_batch(sequence, [(b"k", bytes((count - 1) * PAGE))])
        if (placed := ring.place(batch, sequence, 0)) is None:
            ring.free(sequence - 1)
            del kept[:-1]
            placed = ring.place(batch, sequence, 0)
        first = placed.offset // wal_format.COPIES // PAGE
        assert not any(first < each.stop and each.start < first + count for each in kept)
        kept.append(range(first, first + count))
        yield first


@pytest.mark.parametrize(
    ("pages", "firsts"),
    [([15] * 5, [0, 15, 0, 15, 0]), ([10, 10, 15, 15], [0, 10, 20, 0]), ([1, 40, 1], [0, 1, 0])],
    ids=["waiting makes room", "the kept batch is in the way", "larger than the ring"],
)
def test_on_a_full_disk_the_ring_grows_only_if_waiting_would_not_help(pages, firsts):
    assert [*places_on_a_full_disk(pages)] == firsts


def test_on_a_full_disk_each_batch_finds_a_place_within_three_times_the_largest():
    for seed in SEEDS:
        pages = random.Random(seed).choices(range(1, 50), k=40)
        assert max(map(int.__add__, places_on_a_full_disk(pages), pages)) < 3 * max(pages)


def test_a_wal_in_the_older_format_without_duplicate_batches_is_not_mistaken_for_a_truncated_file() -> None:
    batches = (wal_format.encode_write_batch(write_batch(n, [(b"k", b"v")]), PAGE, 1, 7, n, n - 1) for n in (1, 2, 3))
    wal_format.check_not_cut("log", b"".join(part for parts in batches for part in parts), Position(7, 1), PAGE)


@pytest.mark.parametrize(
    ("name", "broken", "test"),
    [
        ("COPIES", 1, test_wal_recovery_loses_nothing_to_one_damaged_page),
        ("check_not_cut", lambda *_: None, test_wal_recovery_refuses_a_file_truncated_among_its_write_batches),
        ("file_bytes", lambda end, _: end, test_wal_recovery_refuses_a_file_truncated_among_its_write_batches),
    ],
)
def test_the_wal_damage_tests_catch_each_mutant(
    name: str, broken: object, test: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal_format, name, broken)
    with pytest.raises((AssertionError, StorageError, pytest.fail.Exception)):
        test()
