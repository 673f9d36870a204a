"""Access to one replica of an existing cluster, with the TLS and the login of its `cluster.toml`."""

import json
import socket
from collections.abc import Sequence
from statistics import median_low
from typing import Any, Final

import trio

from epaxos.bench.harness.cell import CellError
from epaxos.bench.harness.cluster import CONNECT_WITHIN_S
from epaxos.bench.load.workload import KEYS_MAX
from epaxos.client import Client
from epaxos.client.access import Login, context_of_key
from epaxos.net.encrypted import is_of_a_replica, members_in
from epaxos.node.config import Config
from epaxos.node.security import password_tls
from epaxos.node.security.certificates import client_context
from epaxos.node.security.handshake import PEER_KEY_NAME, Unnamed
from epaxos.runtime.nursery import bare_nursery

_ANSWER_WITHIN_S: Final = 15.0
_POLL_S: Final = 0.25
_AT_ONCE: Final = 50


class LiveReplica:
    """One replica. Raises ConfigError for an unknown name. Its coroutines raise EpaxosError."""

    def __init__(self, config: Config, name: str) -> None:
        self._name = name
        self._address = config.replica(name).client
        self._config = config.only(name)
        self._login = Login(config)
        self._of_key = context_of_key(config)
        self._tls = config.tls_files if config.client_tls in ("required", "mutual") else None

    def connect(self) -> socket.socket:
        """Return a connection that has logged in, for a thread that blocks. Raises OSError and ConfigError."""
        try:
            return self._connect(checks_host=False)
        except Unnamed:  # see `Encryption`
            return self._connect(checks_host=True)

    def _connect(self, *, checks_host: bool) -> socket.socket:
        credentials = self._login.credentials()
        connection = socket.create_connection(self._address, CONNECT_WITHIN_S)
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._of_key is not None:
                connection = self._of_key.wrap_socket(connection, server_hostname=PEER_KEY_NAME)
            elif self._tls is not None:
                context = client_context(self._tls, checks_host=checks_host)
                connection = secured = context.wrap_socket(connection, server_hostname=self._address.host)
                certificate = secured.getpeercert() or {}
                if not (context.check_hostname or members_in(certificate, self._config.cluster)):
                    kind = ConnectionError if is_of_a_replica(certificate) else Unnamed
                    raise kind(f"the certificate names no replica of cluster {self._config.cluster}")
            elif (of_password := credentials.tls_context(self._config, self._address)) is not None:
                connection = of_password.wrap_socket(connection, server_hostname=password_tls.SERVER_NAME)
            if greeting := credentials.greeting():
                connection.sendall(greeting)
                with connection.makefile("rb") as replies:
                    if replies.readline(1_000) != b"+OK\r\n":
                        raise ConnectionError("the login was refused")
        except BaseException:
            connection.close()
            raise
        return connection

    async def status(self) -> dict[str, Any]:
        """Return the status of the replica."""
        with trio.move_on_after(_ANSWER_WITHIN_S):
            async with Client(self._config, retry_ms=0) as client:
                return dict(json.loads(await client.execute("EPAXOS", "STATUS")))
        raise CellError(f"{self._name} did not answer within {_ANSWER_WITHIN_S:g} s: see `epaxos status`")

    async def links_us(self, seconds: float) -> dict[str, int]:
        """Return the median round trip to each peer over a time. Raises CellError if a link is down."""
        seen: dict[str, list[int]] = {}
        for look in range(1 + int(seconds / _POLL_S)):
            await trio.sleep(_POLL_S if look else 0)
            for peer, link in (await self.status())["peers"].items():
                seen.setdefault(peer, []).extend([link["rtt_us"]] if link["up"] and link["rtt_us"] is not None else [])
        if down := [peer for peer, all_us in seen.items() if not all_us]:
            raise CellError(f"{self._name} has no round trip to {', '.join(down)}: see `epaxos status`")
        return {peer: median_low(all_us) for peer, all_us in seen.items()}

    async def delete(self, keys: Sequence[bytes]) -> None:
        """Delete keys."""
        starts = iter(range(0, len(keys), KEYS_MAX))

        async def work() -> None:
            for at in starts:
                await client.execute("DEL", *keys[at : at + KEYS_MAX])

        async with Client(self._config) as client, bare_nursery() as nursery:
            for _ in range(_AT_ONCE):
                nursery.start_soon(work)
