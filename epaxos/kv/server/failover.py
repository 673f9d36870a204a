"""Makes the clients of Sentinel move. Most of them ask only when they connect, so a replica closes connections.

- A replica that has failed refuses the commands that it has not proposed, and closes the connections.
- A *stand-in*, which has taken the clients of another site, closes those that were opened meanwhile once that site has
  a nearer replica again. Otherwise a rolling restart would leave clients on other continents.

A connection does not say which site it is from, or whether it came by Sentinel. So these rules hold for all Redis
clients of a replica with `sentinel = true`. Native clients choose their replica themselves, and stale reads need no
quorum, so their connections stay.

A reply of `READONLY` would move only some clients, and would hide whether a write was applied. Inferring the setting
from a question to Sentinel would let one client change what all others see.
"""

from collections import deque
from collections.abc import Collection
from typing import Final

from epaxos.kv.keyspace.channels import Channels
from epaxos.kv.server import sentinel
from epaxos.kv.server.connection import Connection
from epaxos.kv.server.context import Client
from epaxos.kv.server.sites import Sites
from epaxos.runtime.clock import next_tick, now_us

LOOK_EVERY_S: Final = 0.25
SPREAD_US: Final = 1_500_000
"""The time in which a replica's report reaches its peers and changes their answers."""


class Failover:
    """Follows the answers of one replica, and tells its clients of each change."""

    def __init__(self, sites: Sites, channels: Channels, connections: Collection[tuple[Connection, Client]]) -> None:
        """`connections` is a live view of the replica's connections."""
        self._sites, self._channels, self._connections = sites, channels, connections
        channels.reserve(sentinel.CHANNELS)
        self._close_us: int | None = None
        """When to close the connections if the replica has failed until then. None once they are closed."""
        self._closing: list[Connection] = []
        """The connections that have until the next look to send their refusals."""
        self._guests: dict[str, int] = {}
        """Each site for which this replica stands in -> since when its clients may have come."""
        self._ended: deque[tuple[int, int]] = deque()
        """The first and the last time at which clients may have come, for each site that is not a guest any more."""
        self._leaving: set[Connection] = set()

    async def run(self) -> None:
        """Follow the answers until cancelled."""
        while True:
            await next_tick(LOOK_EVERY_S)
            for switch in self._sites.look():
                sentinel.announce(self._channels, self._sites, switch)
            self._follow_failure(now_us())
            self._follow_guests(now_us())

    def _follow_failure(self, at_us: int) -> None:
        """Close the connections when the peers know of the failure. Before, they would send the clients back here.

        That happens once, so that monitors can watch a failed replica. A later connection ends with its first command
        that fails: see `Connection.failed`. A proposed write is not awaited: it would keep its client here until its
        deadline, only to end as unknown.
        """
        while self._closing:
            self._closing.pop().transport.end()
        if not self._sites.has_failed:
            self._close_us = at_us + SPREAD_US
        elif self._close_us is not None and at_us >= self._close_us:
            self._close_us = None
            self._closing = [each for each, client in self._connections if client.fails_over and not client.reads_here]
            for connection in self._closing:
                connection.input_ended()

    def _follow_guests(self, at_us: int) -> None:
        guests = self._sites.guests()
        self._ended += ((since_us, at_us + SPREAD_US) for site, since_us in self._guests.items() if site not in guests)
        self._guests = {site: self._guests.get(site, at_us - SPREAD_US) for site in guests}
        while self._ended and self._ended[0][1] <= at_us:
            since_us, _ = self._ended.popleft()
            self._leaving.update(each for each, client in self._connections if client.connected_us >= since_us)
        self._leaving = {each for each in self._leaving if each.leave(at_us)}
