"""The bounds around a pinned count. The part `work` of `make check` does the counting."""

import pytest

from tests.benchmarks.work.count import changed


@pytest.mark.parametrize(("steps", "fails"), [(100, False), (101.9, False), (102, True), (96, False), (0, True)])
def test_a_count_may_rise_by_less_than_two_percent(steps, fails):
    assert bool(changed({"a write": {"steps": steps}}, {"a write": {"steps": 100}})) == fails
