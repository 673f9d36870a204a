"""Connects a replica to its peers over TCP, at the addresses in `cluster.toml`."""

import errno
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from epaxos.ids import ReplicaId
from epaxos.net.address import Address
from epaxos.net.tcp import connect, is_loopback, listen_on, look_up
from epaxos.node.config import Config
from epaxos.node.observe.logger import Log

SLOW_START: Final = Path("/proc/sys/net/ipv4/tcp_slow_start_after_idle")


class TcpNetwork:
    """The `Network` of a real replica: TCP between the peer addresses of the configuration."""

    def __init__(self, config: Config, me: ReplicaId, log: Log | None = None) -> None:
        self._replicas = config.replicas
        self._me = me
        self._log = log
        self._connect_s = config.limits.handshake_timeout_ms / 1e3
        self._hosts: dict[ReplicaId | Address, list[str]] = {}
        """The numeric addresses of each peer, from its last successful lookup."""

    async def listen(self) -> Sequence[trio.SocketListener]:
        """As `Network.listen`."""
        replica = self._replicas[self._me]
        is_remote = any(not is_loopback(each.peer.host) for each in self._replicas if each is not replica)
        if self._log is not None and is_remote and _restarts_slowly():
            text = "a large command on a quiet link takes several round trips: set net.ipv4.tcp_slow_start_after_idle=0"
            self._log.event("tcp_slow_start", text)
        return await listen_on(replica.peers_at, self._log)

    async def dial(self, peer: ReplicaId | Address) -> trio.SocketStream:
        """As `Network.dial`. While no name server answers, the peer's last addresses are used.

        The links dial again, so the name of a peer may stay unknown for any time.
        """
        address = peer if isinstance(peer, Address) else self._replicas[peer].peer
        try:
            self._hosts[peer] = await look_up(address)
        except OSError:
            if peer not in self._hosts:
                raise
        with trio.move_on_after(self._connect_s):
            return await connect(self._hosts[peer], address.port)
        raise TimeoutError(errno.ETIMEDOUT, "no answer in time")


def _restarts_slowly() -> bool:
    """True if the kernel shrinks the congestion window of idle connections. No socket option overrides that."""
    with suppress(OSError):
        return SLOW_START.read_bytes().strip() == b"1"
    return False
