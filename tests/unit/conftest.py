"""`make test` runs every unit test that is not marked slow."""

import pytest


def pytest_itemcollected(item: pytest.Item) -> None:
    if not any(map(item.get_closest_marker, ("slow", "long"))):
        item.add_marker(pytest.mark.quick)
