"""How a client gets in: TLS, and the command that logs in."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import trio

from epaxos.client.link import encode
from epaxos.config import Config
from epaxos.config.endpoints import client_config
from epaxos.config.security import DEFAULT_USER, LoginConfig, Secret
from epaxos.errors import ConfigError
from epaxos.security import handshake
from epaxos.security.certificates import client_context


def as_user(config: Config | str | Path, user: str | None, password: str | bytes | None) -> Config:
    """Return the configuration with these arguments of a client in the place of `[login]`."""
    found = client_config(config)
    if password is None and user in (None, found.login.user):
        return found
    secret = None if password is None else Secret(password.encode() if isinstance(password, str) else password)
    return replace(found, login=LoginConfig(user=user or found.login.user, password=secret))


def greeting(config: Config) -> bytes:
    """Return the AUTH command, or nothing without a password. Raises ConfigError."""
    user = config.login.user or os.environ.get("EPAXOS_USER") or DEFAULT_USER
    listed = next((each for each in config.users if each.name == user), None)
    if config.login.password is not None:
        password = config.login.password.value
    elif os.environ.get("EPAXOS_PASSWORD"):
        password = Secret(env="EPAXOS_PASSWORD").value
    elif user == DEFAULT_USER and config.password is not None:
        password = config.password
    elif listed is not None:
        password = listed.password.value
    elif user == DEFAULT_USER:
        return b""
    else:
        name = user.partition(":")[0]  # other programs take `user:password`
        raise ConfigError(f"no password for user {name}: check the name, or set EPAXOS_PASSWORD")
    return encode(("AUTH", password) if user == DEFAULT_USER else ("AUTH", user, password))


class Encryption:
    """Encrypts the connections of a client, if its configuration requires that. Raises ConfigError."""

    def __init__(self, config: Config) -> None:
        self._tls = config.tls if config.tls is not None and config.tls.clients in ("required", "mutual") else None
        if self._tls is not None:
            self._context = client_context(self._tls, checks_host=not config.cluster)

    async def secure(self, under: trio.abc.Stream, host: str, cluster: str) -> trio.abc.Stream:
        """Return the stream for a new connection, or close it. Raises OSError.

        The certificate must name a replica of the cluster, or the host while the name of the cluster is not known.
        """
        if self._tls is None:
            return under
        with suppress(ConfigError):  # the files may be half replaced
            self._context = client_context(self._tls, checks_host=not cluster)
        return await handshake.call(under, self._context, cluster, host)
