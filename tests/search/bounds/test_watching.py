"""The report finds the bounds of a package, and sees which of them a run crosses."""

import re

from tests.search.bounds.__main__ import TESTS, verdicts
from tests.search.bounds.watch import Watch

SOURCE = b"""
ITEMS_MAX = 3
ROOM_BYTES = 16
NAME_MAX = 2
WAIT_US = 5
HEAD_BYTES = 4

class InternalLimits:
    page_bytes: int = 10
    noise_us: int = 1

def use(items, limits=InternalLimits()):
    page_bytes = limits.page_bytes
    most = min(ITEMS_MAX, 99)
    assert type(most) is int
    has_room = sum(items) <= ROOM_BYTES - HEAD_BYTES
    return len(items) > most, has_room, items[:NAME_MAX], min(page_bytes, *items), WAIT_US < 9
"""


def test_a_bound_is_crossed_once_a_comparison_has_had_both_outcomes(tmp_path):
    (path := tmp_path / "shop.py").write_bytes(SOURCE)
    watch = Watch(tmp_path)
    assert watch.bounds == {"shop.ITEMS_MAX", "shop.ROOM_BYTES", "shop.NAME_MAX", "limits.page_bytes"}
    exec(watch.compile(SOURCE, str(path)), names := dict(watch.names))
    assert names["use"]([1]) == (False, True, [1], 1, True)
    assert not watch.crossed
    assert names["use"]([1, 1, 1]) == (False, True, [1, 1], 1, True)
    assert watch.crossed == {"shop.NAME_MAX"}
    assert names["use"]([20] * 4) == (True, False, [20, 20], 10, True)
    assert watch.crossed == watch.bounds
    watch.begin()
    names["use"]([20] * 4)
    assert not watch.crossed


def test_a_bound_fails_without_a_test_that_really_crosses_it():
    lines = verdicts({"a", "b", "c"}, {"a": "test_a", "b": "test_b"}, {"test_a": {"a", "b"}, "test_b": {"a"}})
    assert [bound for bound, line in lines.items() if line.startswith("FAILED")] == ["b", "c"]


def test_every_named_test_exists(repository):
    for test in set(TESTS.values()):
        path, name = test.split("::")
        assert re.search(rf"def {name}\(", (repository / path).read_text()), test
