"""The rule against *open* ports, which other machines can use without a password, a key or a certificate.

A replica must have no open port, unless its file says `trusted_network = true`.
"""

from collections.abc import Iterable
from typing import Final

import trio

from epaxos.errors import ConfigError
from epaxos.net.tcp import is_loopback
from epaxos.node.config import Address, Config
from epaxos.node.observe.logger import Log

_HOW_TO_CLOSE: Final = 'as the manual shows in "Close a running cluster"'


def why_open(config: Config, peers: Iterable[Address], clients: Iterable[Address]) -> str:
    """Return an error that names the open ports among these listen addresses, and both remedies, or an empty text.

    With a table `[tls]`, the peer port never counts as open, since a running cluster can move to TLS only through the
    mode `optional`.
    """
    unguarded = {
        "`peer_key`": [] if config.peer_key or config.tls else _remote(peers),
        "`password`": [] if _checks_clients(config) else _remote(clients),
    }
    addresses = [str(each) for found in unguarded.values() for each in found]
    if config.trusted_network or not addresses:
        return ""
    settings = " and ".join(setting for setting, found in unguarded.items() if found)
    return (
        f"whoever reaches {' or '.join(addresses)} can read and change all data. Either set a long random {settings} "
        f"at the top of the file ({_HOW_TO_CLOSE}), or set `trusted_network = true` there"
    )


def check_ports(config: Config, peers: Iterable[Address], clients: Iterable[Address]) -> None:
    """Raise ConfigError if one of these listen addresses is an open port."""
    why = why_open(config, peers, clients)
    if why:
        raise ConfigError(why)


def addresses_of(listeners: Iterable[trio.SocketListener]) -> list[Address]:
    """Return the addresses of TCP listeners. No other machine reaches a Unix socket."""
    names = (each.socket.getsockname() for each in listeners)
    return [Address(*name[:2]) for name in names if isinstance(name, tuple)]


class Exposure:
    """Tracks which ports of a running replica are open or unencrypted, for the status and the event log."""

    def __init__(self, config: Config, peers: Iterable[Address], log: Log) -> None:
        """`peers` has the address of the peer port, unless another network replaces TCP."""
        self._log = log
        self._peers = _remote(peers)
        self._clients: list[Address] = []
        """The client ports that other machines reach, except those with a password of their own."""
        self.reload(config)
        self._warn_if_plain("peers", config.peer_tls, self._peers)

    def reload(self, config: Config) -> None:
        """Judge the ports by this configuration."""
        self._config = config
        self._why_open = why_open(config, self._peers, self._clients)

    def status(self) -> dict[str, object]:
        """Return the fields for the status."""
        config = self._config
        is_plain = config.tls is not None and config.peer_tls != "required" and not config.trusted_network
        return {
            "open_ports": self._why_open,
            "login_off": bool(self._clients) and not _checks_clients(config),
            "peer_tls_off": bool(self._peers) and is_plain,
        }

    def listening_for_clients(self, listeners: Iterable[trio.SocketListener], *, has_password: bool = False) -> None:
        """Record new client ports. With `has_password` they ask for a password, whatever the configuration says."""
        config = self._config
        addresses = _remote(addresses_of(listeners))
        self._warn_if_plain("clients", config.client_tls, addresses)
        if not has_password:
            self._clients += addresses
            self.reload(config)
            if why := why_open(config, (), addresses):
                self._log.event("login_off", why)

    def _warn_if_plain(self, kind: str, mode: str, addresses: Iterable[Address]) -> None:
        if mode in ("off", "optional") and not self._config.trusted_network:
            for address in addresses:
                text = f"{address} takes {kind} without TLS: keep it on a private network, or see `epaxos certs --help`"
                self._log.event("tls_off", text)


def _checks_clients(config: Config) -> bool:
    return config.needs_login or config.client_tls == "mutual"


def _remote(addresses: Iterable[Address]) -> list[Address]:
    return [each for each in addresses if not is_loopback(each.host)]
