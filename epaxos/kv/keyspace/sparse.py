"""Shrinks dictionaries that were once large. Python does that only while keys are added."""

from typing import Final

_SMALL_BYTES: Final = 1 << 16
_SPARSE_BYTES: Final = 512
"""The size of the table for each key at which it is rebuilt. A table that has just grown has about a fifth of that."""


def remove[Key, Value](table: dict[Key, Value], key: Key) -> None:
    """Remove the key if it is there, and free the table's unused space if that is most of it. The order stays."""
    table.pop(key, None)
    if table.__sizeof__() > _SMALL_BYTES + _SPARSE_BYTES * len(table):
        kept = list(table.items())
        table.clear()
        table.update(kept)
