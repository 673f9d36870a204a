"""A host and a port, as `cluster.toml` and the command line write them."""

import ipaddress
import re
import socket
from contextlib import suppress
from typing import Final, NamedTuple

_HOST: Final = re.compile(r"(?=.{1,253}$)[A-Za-z0-9_-]{1,63}(?:\.[A-Za-z0-9_-]{1,63})*\.?")
_NUMERIC: Final = re.compile(r"[0-9.]+")
EVERY_HOST: Final = "*"
"""In an address to listen on: all addresses of the machine, in IPv4 and IPv6."""


class Address(NamedTuple):
    """A host and a port. In an address to listen on, port 0 lets the system choose."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str, *, to_listen: bool = False) -> Address:
        """Read `host:port` or `[v6]:port`; spaces around it do not count. Raises ValueError saying what is wrong.

        An address `to_listen` on may have `EVERY_HOST`.
        """
        if "@" in text or "://" in text:
            raise ValueError("expected host:port, without a scheme, a user or a password")
        host, colon, port = (part.strip() for part in text.rpartition(":"))
        if host.startswith("[") and host.endswith("]"):
            host = host[1:-1]
        elif ":" in host:
            raise ValueError("an IPv6 address stands in brackets: [::1]:7400")
        if not colon or not host or not (port.isascii() and port.isdigit()) or int(port) > 65535:
            raise ValueError("expected host:port with a port from 0 to 65535")
        return cls(host if to_listen and host == EVERY_HOST else _host(host), int(port))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def _host(text: str) -> str:
    """Return a host in the ASCII form for a lookup. Raises ValueError for one that no lookup takes."""
    with suppress(ValueError, OSError):
        if ":" in text:
            return str(ipaddress.IPv6Address(text))
        host = text.encode("idna").decode()
        if _NUMERIC.fullmatch(host):
            socket.inet_aton(host)
        if _HOST.fullmatch(host):
            return host
    raise ValueError(f"{text!r} is not a host: use an IP address or a name such as ca.example.org")
