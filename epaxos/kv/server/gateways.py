"""The gateways of one replica, as its status and its limits see them. A program may serve several ports."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final, Protocol as Interface

from epaxos.node.driver import Driver
from epaxos.node.health.memory_limit import Clients
from epaxos.node.ports.open_files import room_for_clients

_COUNTERS: Final = ("connected", "max", "refused", "evicted")


class Counted(Clients, Interface):
    """The part of `gateway.Gateway` that is summed up."""

    connections: int
    shared_room: Callable[[], int] | None

    def clients(self) -> dict[str, int]:
        """Return the field `clients` of the status."""


class Gateways:
    """A `memory_limit.Clients` of all gateways that serve. Each may keep an equal share of the memory."""

    def __init__(self) -> None:
        self.serving: list[Counted] = []
        self._connections_max = 0
        """The clients of all ports for which the process may open files."""

    def fit(self, driver: Driver) -> None:
        """Raise the limit on open files for all ports together. Call it when a port's limit is new."""
        limits = replace(driver.config.limits, connections=sum(each.clients()["max"] for each in self.serving))
        self._connections_max = room_for_clients(replace(driver.config, limits=limits), driver.log)

    def room(self) -> int:
        """Return how many more clients may connect to all ports together."""
        return self._connections_max - sum(each.connections for each in self.serving)

    def clients(self) -> dict[str, int]:
        """Return the field `clients` of the status."""
        sums = {name: sum(each.clients()[name] for each in self.serving) for name in _COUNTERS}
        return sums | {"max": min(sums["max"], self._connections_max)}

    def held_bytes(self) -> int:
        """See `memory_limit.Clients`."""
        return sum(each.held_bytes() for each in self.serving)

    def closing_bytes(self) -> int:
        """See `memory_limit.Clients`."""
        return sum(each.closing_bytes() for each in self.serving)

    def drop_scripts(self, keep_bytes: int) -> bool:
        """See `memory_limit.Clients`."""
        return sum(each.drop_scripts(keep_bytes // len(self.serving)) for each in self.serving) > 0

    def shed(self, keep_bytes: int) -> bool:
        """See `memory_limit.Clients`."""
        return sum(each.shed(keep_bytes // len(self.serving)) for each in self.serving) > 0


@contextmanager
def counting(driver: Driver, gateway: Counted) -> Iterator[Gateways]:
    """Let the status count the clients of a gateway while the block lasts, and the memory limit close them.

    Otherwise a subscriber that does not read could stop all writes. Call `Gateways.fit` before any client comes.
    """
    gateways = driver.memory.clients
    if not isinstance(gateways, Gateways):
        gateways = driver.memory.clients = Gateways()
    driver.findings.clients = gateways.clients
    gateways.serving.append(gateway)
    gateway.shared_room = gateways.room
    try:
        yield gateways
    finally:
        gateways.serving.remove(gateway)
        if not gateways.serving:  # an alert would take 0 of 0 connections for a full port
            driver.findings.clients = None
