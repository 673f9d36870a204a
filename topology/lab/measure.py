"""The measured round trips of a lab: small UDP packets in both directions between all pairs, before any load.

Each way is timed from the sending of a packet to its arrival in the kernel at the other end. The time until the
measuring process wakes up is left out: on a busy or emulated machine it exceeds the tolerance of a link. A round trip
is the sum of its two ways.
"""

import itertools
import socket
import struct
from collections.abc import Mapping
from select import select
from statistics import median_low
from time import monotonic, time_ns
from typing import Final

from epaxos.topology.lab.links import Link
from epaxos.topology.lab.namespaces import inside, prompt
from epaxos.topology.lab.state import State

PINGS: Final = 7
_GAP_S: Final = 0.001
"""The time between two packets, so that none waits for another."""
_ROUND_S: Final = 0.1
"""The least time between two packets of one way, so that one stall of a busy machine does not move their median."""
_PATIENCE_S: Final = 0.2
_PING: Final = struct.Struct("<4sHHq")
_HEADER_BYTES: Final = 42
"""Of Ethernet, IP and UDP."""
_MAGIC: Final = b"epxp"
_TIMESPEC: Final = struct.Struct("qq")
SO_TIMESTAMPNS: Final = 35
"""The socket option with which the kernel reports the arrival time of each packet."""


class _Probe:
    """A socket in each region, and the packets that arrived."""

    def __init__(self, state: State) -> None:
        self._sockets = []
        for site in state.sites:
            with inside(state.namespace(site)):
                made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            made.setblocking(False)
            made.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
            made.bind((state.address(site), 0))
            self._sockets.append(made)
        self._address = [made.getsockname() for made in self._sockets]
        self.ways_us: dict[tuple[int, int], list[int]] = {}
        """(from, to) -> the time of each packet."""
        self.arrived = 0

    def close(self) -> None:
        for made in self._sockets:
            made.close()

    def ping(self, source: int, target: int) -> None:
        """One packet."""
        self._sockets[source].sendto(_PING.pack(_MAGIC, source, target, time_ns()), self._address[target])

    def listen(self, until_s: float, expected: int) -> None:
        """Receive packets until a time, or until `expected` have arrived in total."""
        while (left_s := until_s - monotonic()) > 0 and self.arrived < expected:
            readable, _, _ = select(self._sockets, [], [], left_s)
            for made in readable:
                self._take(made)

    def _take(self, made: socket.socket) -> None:
        packet, ancillary, _, _ = made.recvmsg(  # type: ignore[attr-defined,unused-ignore]
            _PING.size,
            socket.CMSG_SPACE(_TIMESPEC.size),  # type: ignore[attr-defined,unused-ignore]
        )
        magic, source, target, sent_ns = _PING.unpack(packet)
        if magic != _MAGIC or not ancillary:
            return
        seconds, nanoseconds = _TIMESPEC.unpack(ancillary[0][2])
        took_ns = seconds * 1_000_000_000 + nanoseconds - sent_ns
        self.ways_us.setdefault((source, target), []).append(round(took_ns / 1_000))
        self.arrived += 1


def sending_us(link: Link) -> float:
    """Return the time that the rate of a link adds to one packet of the measurement."""
    return (_HEADER_BYTES + _PING.size) * 8e6 / link.rate_bps if link.rate_bps else 0


def measure(state: State, pings: int = PINGS) -> dict[tuple[str, str], int | None]:
    """Return (site, site) -> the round trip in microseconds, the sum of the medians of `pings` packets each way. It is
    None if no packet arrived on one of the ways."""
    probe = _Probe(state)
    ways = list(itertools.permutations(range(len(state.sites)), 2))
    slowest_s = max((link.longest_us for link in state.links.values()), default=0) / 1e6
    # A packet would wait for the one before it on its way, if jitter or a rate has delayed that.
    apart_s = max((3 * link.jitter_us + sending_us(link) for link in state.links.values()), default=0) / 1e6
    try:
        with prompt():
            for _ in range(pings):
                for source, target in ways:
                    probe.ping(source, target)
                    probe.listen(monotonic() + _GAP_S, len(ways) * pings)
                probe.listen(monotonic() + max(apart_s, _ROUND_S), len(ways) * pings)
            probe.listen(monotonic() + slowest_s + _PATIENCE_S, len(ways) * pings)
    finally:
        probe.close()
    medians_us = {
        (a, b): _median_us(us, state.links[state.sites[a], state.sites[b]]) for (a, b), us in probe.ways_us.items()
    }
    return {
        (state.sites[a], state.sites[b]): _round_trip_us(medians_us, a, b)
        for a, b in itertools.combinations(range(len(state.sites)), 2)
    }


def _median_us(took_us: list[int], link: Link) -> int:
    """Return the median of one way, without the packets that `reorder` has let skip the delay."""
    return median_low([us for us in took_us if not link.reorder or 2 * us >= link.delay_us] or took_us)


def _round_trip_us(ways_us: Mapping[tuple[int, int], int], a: int, b: int) -> int | None:
    there_us, back_us = ways_us.get((a, b)), ways_us.get((b, a))
    return None if there_us is None or back_us is None else there_us + back_us
