"""Stores, for each of this replica's snapshots, whether enough voters hold it and whether they report the same hash.

Say that A has heard B's announcement of the same snapshot, and then B dies and A restarts. Without a record, A could
not know that a majority had that state, and would offer it to no new replica, not even to the one that is to replace B.

In an older directory the record may be behind the snapshots. So each row names its snapshot by
checkpoint and hash.

`Confirmation` computes the checks, and `Snapshots` stores them.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Final, NamedTuple

import cbor2

from epaxos.runtime import cbor
from epaxos.storage.damage import newer

CHECKS: Final = b"s\0\0"
"""Key of the record. It sorts before all parts. Value: CBOR [version, [checkpoint, hash, confirmed, comparison], …].

The further flags of `SnapshotCheck` follow in a row, without the unset ones at the end.
"""
VERSION: Final = 1


class Comparison(IntEnum):
    """The result of comparing the hash of a snapshot with those of the voters."""

    OPEN = 0
    """No voter has reported another hash, and no majority has reported this hash."""
    DISPUTED = 1
    """A voter has reported another hash, and no majority has reported this hash."""
    AGREED = 2
    """A majority has reported this hash."""
    DIVERGED = 3
    """The replica has diverged, at this snapshot or possibly before it."""


class SnapshotCheck(NamedTuple):
    """The check of one snapshot."""

    is_confirmed: bool = False
    """True once a majority of the voters of the snapshot's epoch has held this snapshot or a later one. The snapshot
    may then replace the log."""
    comparison: Comparison = Comparison.OPEN
    precedes_other_results: bool = False
    """True if the snapshot has replaced a discarded state, whose checksums of results are still in the later log."""
    is_in_doubt: bool = False
    """True while the replica rejects commands, since its state and its results are disputed (`disputes.py`)."""


SnapshotChecks = Mapping[tuple[int, int], SnapshotCheck]
"""The check of each snapshot, by its (checkpoint, hash)."""


def checks_record(checks: SnapshotChecks) -> bytes:
    """Return the record of these checks."""
    rows = ([*key, each.is_confirmed, int(each.comparison), *_flags(each)] for key, each in checks.items())
    return cbor.dumps([VERSION, *rows])


def _flags(check: SnapshotCheck) -> list[bool]:
    flags = [check.precedes_other_results, check.is_in_doubt]
    return flags if check.is_in_doubt else [True] * flags[0]


def read_checks(record: bytes | None) -> SnapshotChecks:
    """Return the checks in a record, if there is one. Raises StorageError if a newer release has written it."""
    if record is None:
        return {}
    version, *rows = cbor2.loads(record)
    if version != VERSION:
        raise newer("the checks of snapshots", version, VERSION)
    return {
        (number, digest): SnapshotCheck(is_confirmed, Comparison(found), *later)
        for number, digest, is_confirmed, found, *later in rows
    }
