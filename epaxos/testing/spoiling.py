"""Damaged records for simulated replicas. The engine reads through `SpoiledLog`, and the invariants read the disk."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from epaxos.engine.epochs.record_keys import split_key
from epaxos.ids import InstanceId
from epaxos.protocols.interface import LogView
from epaxos.protocols.registry import spec_of
from epaxos.storage.records import spoiled


class SpoiledLog:
    """A `LogView` in which the records of some keys fail their checksums. `met` is told of each such read."""

    def __init__(self, log: LogView, keys: set[bytes], met: Callable[[bytes], None] = lambda _: None) -> None:
        self._log = log
        self._keys = keys
        self._met = met

    def get(self, key: bytes) -> bytes | None:
        """As `LogView.get`."""
        value = self._log.get(key)
        if value is not None:
            self._check(key)
        return value

    def scan(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """As `LogView.scan`."""
        for key, value in self._log.scan(first, last):
            self._check(key)
            yield key, value

    def _check(self, key: bytes) -> None:
        if key in self._keys:
            self._met(key)
            raise spoiled(key)


@contextmanager
def unspoiled(keys: set[bytes]) -> Iterator[None]:
    """Let an observer read through the `SpoiledLog` with these keys, as if no record were damaged."""
    damaged = keys.copy()
    keys.clear()
    try:
        yield
    finally:
        keys.update(damaged)


def id_of(key: bytes, protocol_of: Callable[[int], str]) -> InstanceId | None:
    """Return the id that a record of a protocol is about, with its epoch. `protocol_of` names an epoch's protocol."""
    epoch, rest = split_key(key)
    id_ = spec_of(protocol_of(epoch)).view().place(rest)
    return None if id_ is None else id_._replace(epoch=epoch)
