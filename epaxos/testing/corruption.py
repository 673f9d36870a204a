"""Damaged records for simulated replicas. The engine reads through `CorruptLog`, and the invariants read the disk."""

import enum
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from epaxos.engine.epochs.record_keys import split_key
from epaxos.ids import InstanceId
from epaxos.protocols.interface import LogView
from epaxos.protocols.registry import spec_of
from epaxos.storage.damage import SpoiledRecord
from epaxos.storage.interface import WriteBatch
from epaxos.storage.records import check_beside, corrupt_record_error, frame


class Flaw(enum.Enum):
    """The way in which a record is damaged."""

    VALUE = "value"
    """It fails its checksum."""
    DECAY = "decay"
    """Only a scrub sees that. Reads get an intact page from the cache, until the machine restarts."""
    KEY = "key"
    """A bit of its key has flipped, so a search does not find it."""


Flaws = dict[bytes, Flaw]
"""The damaged records of one disk, by their keys."""


class CorruptLog:
    """A `LogView` with damaged records. `met` is told of each read that fails."""

    def __init__(self, log: LogView, flaws: Flaws, met: Callable[[SpoiledRecord], None] = lambda _: None) -> None:
        self._log = log
        self._flaws = flaws
        self._met = met

    def get(self, key: bytes) -> bytes | None:
        """As `LogView.get`."""
        value = self._log.get(key)
        return value if value is not None and self._is_found(key, value) else None

    def scan(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """As `LogView.scan`."""
        return ((key, value) for key, value in self._log.scan(first, last) if self._is_found(key, value))

    def _is_found(self, key: bytes, value: bytes) -> bool:
        flaw = self._flaws.get(key)
        try:
            if flaw is Flaw.VALUE:
                raise corrupt_record_error(key)
            if flaw is Flaw.KEY:
                check_beside([(key[:-1] + bytes([key[-1] ^ 1]), frame(key, value))])
        except SpoiledRecord as error:
            self._met(error)
            raise
        return flaw is not Flaw.KEY


def lose_cache(flaws: Flaws) -> None:
    """Let reads meet the damage that the page cache has hidden, as after a restart of the machine."""
    flaws.update({key: Flaw.VALUE for key, flaw in flaws.items() if flaw is Flaw.DECAY})


def overwrite(flaws: Flaws, batch: WriteBatch) -> None:
    """Repair the records that a batch writes again."""
    for key, _ in batch.puts if flaws else ():
        flaws.pop(key, None)


@contextmanager
def uncorrupted(flaws: Flaws) -> Iterator[None]:
    """Let an observer read through the `CorruptLog` with these flaws, as if no record were damaged."""
    damaged = flaws.copy()
    flaws.clear()
    try:
        yield
    finally:
        flaws.update(damaged)


def id_of(key: bytes, protocol_of: Callable[[int], str]) -> InstanceId | None:
    """Return the id that a record of a protocol is about, with its epoch. `protocol_of` names an epoch's protocol."""
    epoch, rest = split_key(key)
    id_ = spec_of(protocol_of(epoch)).view().place(rest)
    return None if id_ is None else id_._replace(epoch=epoch)
