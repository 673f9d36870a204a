"""Finds the end of the log: a local cursor above every entry that any replica had acknowledged when the search began.

`log(follow=False)` stops there, and a position beyond that end belongs to another log. The search adds nothing to the
log. It starts a read of one of two kinds, waits for that read, and then takes the cursor above everything that has
executed here.

- **A linearizable read of the key**, which the machine does not see. Its reply comes only once every acknowledged write
  of the key has executed here: otherwise a `read` would be stale too. Under EPaxos, a quorum's dependencies ensure
  that. Under a leader the read index ensures it, and with local reads the lease, so that the search then trusts the
  clocks as the lease does. Writes of other keys do not delay the read.
- **A freshness read**, which is used for all keys, and as a fallback if the read of one key is not answered. Every
  protocol must answer it with a *point*: a place in the execution order that is after each write that any replica had
  decided (duty 6 of `protocols/interface.py`). A write is decided before it is acknowledged, and before any consumer
  gets it. The freshness read always asks a quorum, also with local reads. Its answer is ignored after a Stop, which
  ends the epoch, since the next epoch may have acknowledged more writes. A read replica asks its source to make the
  freshness read. It accepts only an answer that includes everything that the source had executed when that read ended
  (`engine/learner/serve.py`).

So a replica that is cut off, or a deposed leader, finds no end. One that lags finds it only once it has caught up.
"""

from contextlib import suppress

from epaxos.engine.freshness import DEMAND_US
from epaxos.engine.submission import DemandFresh, Flush
from epaxos.errors import Rejected
from epaxos.machines.opaque import NO_QUERY, opaque_query
from epaxos.node.calls.dispatcher import Dispatcher
from epaxos.node.calls.proposals import Proposal
from epaxos.node.driver import Driver
from epaxos.packing import pack_commands
from epaxos.protocols.interface import NEVER


class LogEnd:
    """One search for the end of the log, in one incarnation.

    The search has no task of its own. Its state is here, so a poll that times out loses no progress.
    """

    def __init__(self, dispatcher: Dispatcher, driver: Driver, key: bytes | None) -> None:
        """Begin the search for the end as of now.

        With a `key`, the end need only be above the entries that write it.
        """
        self.incarnation = driver.incarnation
        self.key = key
        self._cursor: int | None = None
        self._began_us = driver.now_us()
        self._timeout_us = round(1e6 * dispatcher.timeout_s)
        self._deadline_us = NEVER
        self._demand_us = self._began_us + 1
        """When to demand the next freshness read. The first demand waits a microsecond: in virtual time, a read with
        the same timestamp as the search may precede a write that it should cover."""
        self._read: Proposal | None = None
        if key is not None and dispatcher.is_opaque:
            # A key that is too long for any command is rejected. A freshness read is then used.
            with suppress(Rejected):
                packed = pack_commands(dispatcher.secret, [opaque_query(NO_QUERY, reads=[key])])
                self._read = Proposal(1)
                deadline_us = self._began_us + self._timeout_us
                dispatcher.submit(self._read, dispatcher.new_connection_id(), packed, 1, deadline_us)

    def look(self, driver: Driver) -> int | None:
        """Return the end, which need not be durable yet, or None while it is not known."""
        if self._read is not None and not isinstance(self._read.outcomes[0], bytes):
            self._read = None
        is_read = self._read is not None and not self._read.left
        if self._cursor is None and (is_read or driver.engine.freshness.proven_us > self._began_us):
            self._cursor = driver.engine.applied.cursor
            self._deadline_us = NEVER
            driver.post(Flush())
        if self._cursor is None and self._read is None and driver.now_us() >= self._demand_us:
            self._demand_us = driver.now_us() + DEMAND_US
            driver.post(DemandFresh(self._began_us))
        return self._cursor

    def wake_s(self, now_us: int) -> float | None:
        """Return the trio time at which to call `look` again if no turn comes first, or None after the timeout.

        The search waits first for a quorum, and then for the disk. The timeout of each wait counts from the first call
        of this method in that wait, since the consumer may have been busy with its entries for much longer.
        """
        self._deadline_us = min(self._deadline_us, now_us + self._timeout_us)
        demand_us = self._demand_us if self._cursor is None and self._read is None else NEVER
        return min(demand_us, self._deadline_us) / 1e6 if now_us < self._deadline_us else None
