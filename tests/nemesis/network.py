"""The links between the regions, as relays of `bench/harness/wan.py`.

Replicas tell each other their addresses, so a relay for each pair of sites could be bypassed. Here each host has one
relay, which is its public address. The relay chooses the link by the caller's source address.
"""

import itertools
import socket
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

import trio

from epaxos.bench.harness.ports import free_ports
from epaxos.bench.harness.wan import BUFFER_BYTES, HOST, Link, relay

VOTERS = ("CA", "VA", "IR", "OR", "JP")
READER = "SG"
SOURCE_HOSTS = {name: f"127.0.0.{number}" for number, name in enumerate((*VOTERS, READER), 2)}
WIDE_MBIT_PER_S = 200
NARROW_MBIT_PER_S = 1


class Addresses(NamedTuple):
    """The addresses of a host, by their keys in `cluster.toml`."""

    peer: str
    peer_listen: str
    client: str


class Network:
    def __init__(self, nursery, rng):
        self._nursery = nursery
        self.links = {}
        """(from, to) -> the link. A region has a link to itself, for a host and its replacement."""
        self.connections = set()
        """The cancel scope of each open connection."""
        for pair in itertools.combinations_with_replacement(SOURCE_HOSTS, 2):
            delay_s = rng.uniform(0.01, 0.11)
            self.links |= {each: Link(delay_s, WIDE_MBIT_PER_S) for each in (pair, pair[::-1])}

    async def new_host(self, region):
        public, private, _ = ports = free_ports(3)
        (listener,) = await trio.open_tcp_listeners(public, host=HOST)
        listener.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES // 4)  # as in `Wan.route`
        await self._nursery.start(trio.serve_listeners, partial(self._carry, region, private), [listener])
        return Addresses(*(f"{HOST}:{port}" for port in ports))

    async def _carry(self, target, port, caller):
        with trio.CancelScope() as scope, suppress(OSError):
            self.connections.add(scope)
            for source, host in SOURCE_HOSTS.items():
                if host == caller.socket.getpeername()[0]:
                    await relay(self.links[source, target], self.links[target, source], port, caller)
        self.connections.remove(scope)

    @contextmanager
    def narrowed(self):
        for link in self.links.values():
            link.mbit_per_s = NARROW_MBIT_PER_S
        try:
            yield
        finally:
            for link in self.links.values():
                link.mbit_per_s = WIDE_MBIT_PER_S

    @contextmanager
    def cut(self, pairs):
        for pair in pairs:
            self.links[pair].cut()
        try:
            yield
        finally:
            for pair in pairs:
                self.links[pair].heal()
