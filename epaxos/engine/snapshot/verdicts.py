"""The stored verdicts of a replica's peers on its snapshots: whether enough voters hold one, and with the same state.

Say that A has heard B's announcement of the same snapshot, and then B dies and A restarts. Without a record, A could
not know that a majority had that state, and would offer it to no new replica, not even to the one that is to replace B.

Earlier releases ignore the record, and may replace the snapshots meanwhile. So each row names its snapshot by
checkpoint and hash.

`Checkpoints` reaches the verdicts, and `Snapshots` stores them.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Final, NamedTuple

import cbor2

from epaxos import cbor
from epaxos.storage.damage import newer

VERDICTS: Final = b"s\0\0"
"""Key of the record. It sorts before all parts. Value: CBOR [version, [checkpoint, hash, confirmed, comparison], …]."""
VERSION: Final = 1


class Comparison(IntEnum):
    """The result of comparing the hash of a snapshot with those of the voters."""

    OPEN = 0
    """No voter has reported another hash, and no majority this one."""
    DISPUTED = 1
    """A voter has reported another hash, and no majority this one."""
    AGREED = 2
    """A majority has reported this hash."""
    OUTVOTED = 3
    """The replica has diverged, at this snapshot or possibly before it."""


class Verdict(NamedTuple):
    """The verdict on one snapshot."""

    is_confirmed: bool = False
    """True once a majority of the voters of its epoch has held it, or a later one. It may then replace the log."""
    comparison: Comparison = Comparison.OPEN


Verdicts = Mapping[tuple[int, int], Verdict]
"""The verdict on each snapshot, by its (checkpoint, hash)."""


def verdicts_record(verdicts: Verdicts) -> bytes:
    """Return the record of these verdicts."""
    return cbor.dumps([VERSION, *([*key, each.is_confirmed, int(each.comparison)] for key, each in verdicts.items())])


def read_verdicts(record: bytes | None) -> Verdicts:
    """Return the verdicts in a record, or none without one. Raises StorageError if a newer release has written it."""
    if record is None:
        return {}
    version, *rows = cbor2.loads(record)
    if version != VERSION:
        raise newer("the verdicts on snapshots", version, VERSION)
    return {(number, digest): Verdict(is_confirmed, Comparison(found)) for number, digest, is_confirmed, found in rows}
