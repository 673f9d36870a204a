"""The errors for stored records that a replica cannot use. Each says what is wrong, and then what to do.

The engine, the protocols and the store raise them when they read their records.
"""

from __future__ import annotations

from epaxos.errors import StorageError
from epaxos.storage.identity import LOST


class SpoiledRecord(StorageError):
    """The record under `key` fails its checksum. The records around it can still be read."""

    key = b""


class SpoiledPart(SpoiledRecord):
    """A part of a snapshot fails its checksum. It holds no vote, so a replica that does not need it can go on."""


def damaged(what: str) -> StorageError:
    """Return the error for records that contradict each other, or are missing."""
    return StorageError(f"the records are damaged: {what}. Nothing here can be relied on any more, so {LOST}")


def newer(what: str, version: int, known: int) -> StorageError:
    """Return the error for a record of a version that this release does not know."""
    return StorageError(
        f"{what} has version {version}, and this release reads {known}: a newer release has written it. Install that "
        "release here and start the replica again"
    )
