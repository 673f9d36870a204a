"""When a disk, or a map, counts as nearly full and as full."""

import pytest

from epaxos.engine.batching.memory.pressure import Demand, Pressure
from epaxos.engine.space import Space, advice, pressure
from epaxos.storage.interface import FreeSpace

GB = 10**9
MB = 10**6


@pytest.mark.parametrize(
    ("size_bytes", "low_bytes", "full_bytes"),
    [
        (100 * GB, 10 * GB, GB),
        (10 * GB, 2 * GB, GB),
        (40 * MB, 20 * MB, 10 * MB),
    ],
    ids=["a tenth is left", "two reserves are left", "a small disk"],
)
def test_low_disk_space_causes_a_warning_before_writes_are_refused(
    size_bytes: int, low_bytes: int, full_bytes: int
) -> None:
    for left_bytes, expected in [
        (size_bytes, Pressure.NONE),
        (low_bytes, Pressure.NONE),
        (low_bytes - 1, Pressure.LOW),
        (full_bytes, Pressure.LOW),
        (full_bytes - 1, Pressure.FULL),
        (0, Pressure.FULL),
    ]:
        assert pressure(FreeSpace(left_bytes, size_bytes, size_bytes), GB) is expected
        assert pressure(FreeSpace(size_bytes, left_bytes, size_bytes), GB) is expected


def test_low_disk_space_causes_a_warning_while_the_next_snapshot_still_fits():
    def with_left(left_bytes):
        return pressure(FreeSpace(left_bytes, 100 * GB, 100 * GB), GB, snapshot_bytes=20 * GB)

    assert (with_left(22 * GB), with_left(22 * GB - 1)) == (Pressure.NONE, Pressure.LOW)


@pytest.mark.parametrize(
    ("size_bytes", "limit_bytes", "tight_bytes"),
    [(100 * GB, GB, 2 * GB), (4 * GB, 3 * GB, 1_500 * MB)],
    ids=["the limit", "a quarter of the disk"],
)
def test_space_refuses_last_what_frees_space(size_bytes, limit_bytes, tight_bytes):
    space = Space(limit_bytes)
    marks = tight_bytes, GB, 750 * MB, 500 * MB, 375 * MB
    for left_bytes, given_up in [(mark - less, at + less) for at, mark in enumerate(marks) for less in (0, 1)]:
        space.on_free_space(FreeSpace(left_bytes, size_bytes, size_bytes))
        taken = map(space.takes, (Demand.WRITE, Demand.READ, Demand.DELETE, Demand.CLEAR))
        assert [not space.is_tight, *taken] == [mark >= given_up for mark in range(5)]
        assert space.takes(Demand.SCAN) == (space.snapshot_room_bytes(GB // 4, 0) > 0) == space.takes(Demand.DELETE)
        assert space.takes(Demand.NONE)


@pytest.mark.parametrize(("free_bytes", "set_aside_bytes"), [(2 * MB, 0), (0, 2 * MB)])
def test_a_small_snapshot_may_take_half_of_whatever_is_left(free_bytes, set_aside_bytes):
    space = Space(GB)
    space.on_free_space(FreeSpace(free_bytes, 9 * GB, 9 * GB, set_aside_bytes=set_aside_bytes))
    assert space.short_since(0) == 0 and [space.snapshot_room_bytes(each, 0) for each in (0, MB)] == [MB, 0]


def test_a_snapshot_ends_at_its_mark_although_its_last_parts_are_not_stored_yet():
    space = Space(GB)
    space.on_free_space(FreeSpace(510 * MB, 9 * GB, 9 * GB))
    assert space.snapshot_room_bytes(GB, 10 * MB) > 0 >= space.snapshot_room_bytes(GB, 10 * MB + 1)


def test_an_unfinished_snapshot_takes_no_room_from_deletes():
    space = Space(GB)
    space.on_free_space(FreeSpace(300 * MB, 9 * GB, 9 * GB))
    space.unfinished_bytes = 200 * MB
    assert space.takes(Demand.DELETE) and not space.takes(Demand.READ)


def test_a_state_that_has_shrunk_waits_for_no_long_pause():
    space = Space(GB)
    space.on_free_space(FreeSpace(GB - 1, 9 * GB, 9 * GB))
    assert [space.short_since(now_us, keys) for now_us, keys in enumerate((4, 10, 5, 4, 2, 1))] == [0, 0, 0, 3, 3, 5]


def test_a_shortage_of_disk_space_lasts_until_the_disk_is_no_longer_tight():
    space = Space(GB)
    found = []
    for now_us, free_bytes in enumerate((GB - 1, GB, GB - 1, 2 * GB, GB - 1)):
        space.on_free_space(FreeSpace(free_bytes, 9 * GB, 9 * GB))
        found.append(space.short_since(now_us))
    assert found == [0, None, 0, None, 4]


def test_a_refusal_for_lack_of_disk_space_says_what_to_do() -> None:
    space = Space(GB)
    space.on_free_space(FreeSpace(5 * MB, GB, GB))
    assert space.refusal is not None and space.refusal.reason == "no_room"
    assert "5 MB are left on the disk: delete other files" in str(space.refusal)
    assert "6 MB are left of limits.map_bytes: raise it" in advice(FreeSpace(GB, 6 * MB, GB))
