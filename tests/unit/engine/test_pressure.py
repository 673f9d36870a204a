"""When a disk, or a map, counts as nearly full and as full."""

from __future__ import annotations

import pytest

from epaxos.engine.batching.pressure import Pressure, advice, pressure, refusal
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


def test_a_refusal_for_lack_of_disk_space_says_what_to_do() -> None:
    assert refusal(FreeSpace(5 * MB, GB, GB)).reason == "no_room"
    assert "5 MB are left on the disk: delete other files" in str(refusal(FreeSpace(5 * MB, GB, GB)))
    assert "6 MB are left of limits.map_bytes: raise it" in advice(FreeSpace(GB, 6 * MB, GB))
