"""Ports of the loopback for clusters on this machine, which no other such cluster gets.

A port that is merely free now is not enough. A replica listens only seconds later, and a killed one comes back, so two
demos or benchmarks could meanwhile choose the same port and talk to each other's replicas. A process therefore reserves
a block of TCP ports, by holding the UDP port at its start. The system ends the reservation with the process.
"""

import os
import socket
from collections import deque
from typing import Final

from epaxos.errors import EpaxosError

BLOCK_PORTS: Final = 128
"""The ports of one reservation, and the most that one call can return."""

_BLOCKS: Final = range(10_000, 32_768 - BLOCK_PORTS, BLOCK_PORTS)
"""The first port of each block. The system gives no port of this range to an outgoing connection."""

_unused: Final[deque[int]] = deque()
"""The ports that this process has reserved and not yet handed out, in ascending order within a block."""


def free_ports(count: int) -> list[int]:
    """Return `count` consecutive ports that are free, and that no other call gets while this process lives."""
    if count > BLOCK_PORTS:
        raise EpaxosError(f"a cluster on this machine can have {BLOCK_PORTS} ports, not {count}: use fewer replicas")
    found: list[int] = []
    while len(found) < count:
        if not _unused:
            _unused.extend(_reserve_block())
            found.clear()
        port = _unused.popleft()
        found = [*found, port] if _is_free(port) else []
    return found


def _reserve_block() -> range:
    """Reserve a block. Each process begins its search elsewhere, since the ports of one that ended linger."""
    for offset in range(len(_BLOCKS)):
        first = _BLOCKS[(os.getpid() + offset) % len(_BLOCKS)]
        with socket.socket(type=socket.SOCK_DGRAM) as reservation:
            try:
                reservation.bind(("127.0.0.1", first))
            except OSError:
                continue
            reservation.detach()  # The descriptor stays open until the process ends.
            return range(first, first + BLOCK_PORTS)
    raise EpaxosError(f"no ports of 127.0.0.1 from {_BLOCKS.start} on are free: is the loopback interface up?")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
