"""When a write first executes anywhere, no leaseholder may still read its keys locally."""

from __future__ import annotations

from epaxos.command import HEADER, READ, WHOLE
from epaxos.engine.core import Engine
from epaxos.engine.leases.prefixes import EVERYTHING, keyed_entries
from epaxos.ids import BatchNumber
from epaxos.protocols.interface import Now
from epaxos.testing.checkers.record import Applied, Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class ReadLeases(Invariant):
    """Looks at every holder at that moment, whether a client reads there or not. `UnloggedReads` judges the reads."""

    name = "read_leases"
    reason = "From its first execution on a write can be seen, and a local read that lacks it would be stale."
    inside = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._executed: set[BatchNumber] = set()

    def applied(self, incarnation: Incarnation, applied: Applied) -> None:
        if self.record.engines is None or applied.batch.name in self._executed:
            return
        self._executed.add(applied.batch.name)
        for holder, engine, now in self.record.engines():
            for hash_, key, _, flags in keyed_entries(applied.batch.data, HEADER.size) if holder != incarnation else ():
                if not flags & READ and reads_locally(engine, now, None if flags & WHOLE else key, hash_):
                    raise self.no(
                        f"{incarnation} executes a write of {key!r}, which {holder} lacks and may read locally"
                    )


def reads_locally(engine: Engine, now: Now, key: bytes | None = None, hash_: int = 0) -> bool:
    """True if a replica whose clocks show `now` would read that key locally, or with None, some key."""
    leases = engine.local_reads.current
    if leases is None or not leases.may_read(now) or EVERYTHING in leases.dirty.keys:
        return False
    return key is None or (key.startswith(leases.prefixes.held) and hash_ not in leases.dirty.keys)
