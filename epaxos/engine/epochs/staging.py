"""The stretches that a voter has pulled and not applied yet.

A protocol cannot continue after ids that it never decided. If the source dies before the Stop has arrived, the other
voters need this one's votes to decide it again. So the stretches wait on the disk until the last one is there.
"""

from __future__ import annotations

import struct
from itertools import groupby
from typing import Final

from epaxos.engine.epochs.keys import STAGED, Records, epoch_key
from epaxos.engine.epochs.stretch import Stretch
from epaxos.limits import INTERNAL_LIMITS, InternalLimits
from epaxos.protocols.interface import LogView
from epaxos.storage.damage import damaged

_PLACE: Final = struct.Struct(">QII")


def staged_records(
    stretch: Stretch, sequence: int, incarnation: int = 0, limits: InternalLimits = INTERNAL_LIMITS
) -> Records:
    """Return the records of a stretch. `sequence` rises from each stretch of an incarnation to the next."""
    prefix, data = epoch_key(STAGED, stretch.epoch), stretch.encode()
    records: Records = {
        prefix + _PLACE.pack(incarnation, sequence, piece): data[at : at + limits.staged_bytes]
        for piece, at in enumerate(range(0, len(data), limits.staged_bytes))
    }
    if stretch.is_last:
        records[prefix] = incarnation.to_bytes(8, "big")
    return records


class Staged:
    """Reads the stretches of one epoch back."""

    def __init__(self, log: LogView, epoch: int) -> None:
        self._log = log
        self._epoch = epoch
        self._prefix = epoch_key(STAGED, epoch)
        self._next = b""

    def is_complete(self) -> bool:
        """True if the disk has all stretches up to the Stop."""
        if not self._next and (incarnation := self._log.get(self._prefix)) is not None:
            self._next = self._prefix + incarnation
        return bool(self._next)

    def take(self) -> tuple[Stretch, Records]:
        """Return the next stretch of a complete series, and its deletion, to be written with its applied record."""
        rest = self._log.scan(self._next, epoch_key(STAGED, self._epoch + 1))
        for _, records in groupby(rest, key=lambda record: record[0][:-4]):
            pieces = dict(records)
            self._next = max(pieces) + b"\0"
            return Stretch.decode(b"".join(pieces.values())), dict.fromkeys(pieces)
        raise damaged(f"the staged Stop of epoch {self._epoch} is missing")
