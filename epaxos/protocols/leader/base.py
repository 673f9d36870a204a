"""The base of the log: the last compacted entry, which Raft calls the snapshot index.

Once a majority holds the snapshot of a checkpoint, the engine stops reading the entries before it (`Compact` in
`protocols/interface.py`). The last of them becomes the *base*, and the log begins after it. The term of the base is
still needed, to compare logs. So is the state of `Dedup`, which cannot be rebuilt without the entries. One record has
all three, and `member` saves it with the first deletion. A member that still lacks such entries gets a snapshot, and
the record with it (`Install`).
"""

from __future__ import annotations

from typing import Final, NamedTuple

import cbor2

from epaxos import cbor
from epaxos.protocols.interface import LogView
from epaxos.protocols.leader.dedup import NOTHING_DECIDED, Decided
from epaxos.storage.damage import newer

BASE_KEY: Final = b"f"
BASE_VERSION: Final = 1
"""The version of the record under `BASE_KEY`, whose value is CBOR [version, behind, term, decided], as in `Base`."""


class Base(NamedTuple):
    """The last compacted entry, and the facts that are kept about the log up to it."""

    behind: int = 0
    """The index of the entry. The log begins after it."""
    term: int = 0
    decided: Decided = NOTHING_DECIDED
    """The state of `Dedup` after the log up to `behind`, or further."""


def load_base(log: LogView) -> Base:
    """Return the base on disk, or entry 0 if nothing was ever deleted. Raises StorageError for a newer record."""
    value = log.get(BASE_KEY)
    return Base() if value is None else decode_base(value)


def decode_base(value: bytes) -> Base:
    """Return the base in a record. Raises StorageError for a newer one."""
    version, *fields = cbor2.loads(value)
    if version != BASE_VERSION:
        raise newer("the record of where the log begins", version, BASE_VERSION)
    behind, term, decided = fields
    return Base(behind, term, Decided(*decided))


def encode_base(base: Base) -> bytes:
    """Return the record of a base."""
    return cbor.dumps([BASE_VERSION, *base])
