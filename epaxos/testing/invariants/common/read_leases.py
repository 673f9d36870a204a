"""When a write first executes anywhere, no leaseholder may still read its keys locally."""

from itertools import product

from epaxos.command import HEADER, READ, WHOLE, Command
from epaxos.engine.core import Engine
from epaxos.engine.leases.leased_keys import EVERYTHING, keyed_entries
from epaxos.ids import BatchNumber
from epaxos.protocols.interface import Now
from epaxos.testing.checkers.record import Applied, Call, Incarnation, Outcome, Record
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


class LeasedOrder(Invariant):
    """Judges every pair of a connection's writes, when the later one first executes anywhere (LW5).

    If the earlier one has not executed by then, no other replica may be able to read its keys locally.
    """

    name = "leased_order"
    reason = "A client that pipelines SET data, SET version expects every reader of the version to find the data."
    inside = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._executed: set[BatchNumber] = set()
        self._unexecuted: dict[Command, Call] = {}
        """The writes that no replica has executed, in the order of their submission."""

    def asked(self, call: Call) -> None:
        if not call.form.pure:
            self._unexecuted[call.form.command] = call

    def applied(self, incarnation: Incarnation, applied: Applied) -> None:
        if self.record.engines is None or applied.batch.name in self._executed:
            return
        self._executed.add(applied.batch.name)
        calls = [call for command in applied.commands if (call := self._unexecuted.pop(command, None))]
        for holder, engine, now in self.record.engines():
            if not reads_locally(engine, now):
                continue
            for later, earlier in product(calls, self._unexecuted.values()):
                is_passed = (
                    (earlier.incarnation, earlier.connection_id) == (later.incarnation, later.connection_id)
                    and earlier.number < later.number
                    and earlier.outcome is Outcome.OPEN
                    and holder != earlier.incarnation
                )
                for entry in earlier.form.command if is_passed else ():
                    if not entry.flags & READ and entry.key and reads_locally(engine, now, entry.key):
                        raise self.no(f"{later} has passed {earlier}, whose key {holder} holds")


def reads_locally(engine: Engine, now: Now, key: bytes | None = None, hash_: int = 0) -> bool:
    """True if a replica whose clocks show `now` would read that key locally, or with None, some key."""
    leases = engine.local_reads.current
    if leases is None or not leases.may_read(now) or EVERYTHING in leases.dirty.keys:
        return False
    return key is None or (key.startswith(leases.prefixes.held) and hash_ not in leases.dirty.keys)
