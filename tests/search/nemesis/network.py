"""The links between the regions, in the relay of `bench/harness/wan`.

Replicas tell each other their addresses, so a route for each pair of sites could be bypassed. Here each host has one
route, which is its public address. The relay chooses the link by the caller's source address.
"""

import itertools
from contextlib import contextmanager
from typing import NamedTuple

from epaxos.bench.harness.ports import free_ports
from epaxos.bench.harness.wan.relay import HOST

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
    def __init__(self, wan, rng):
        self.wan = wan
        self.links = wan.links
        """(from, to) -> the link. A region has a link to itself, for a host and its replacement."""
        for pair in itertools.combinations_with_replacement(SOURCE_HOSTS, 2):
            delay_s = rng.uniform(0.01, 0.11)
            for source, target in (pair, pair[::-1]):
                wan.add_link(source, target, delay_s, WIDE_MBIT_PER_S)

    def new_host(self, region):
        private, client = free_ports(2)
        public = self.wan.route_by_address({host: source for source, host in SOURCE_HOSTS.items()}, region, private)
        return Addresses(*(f"{HOST}:{port}" for port in (public, private, client)))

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
