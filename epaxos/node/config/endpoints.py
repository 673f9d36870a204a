"""The configuration of a client without a file: `HOST:PORT` or a URL, or several of them between commas.

Such a configuration has no name of the cluster, and each replica in it goes by its address. The client learns the names
and the other members from the first replica that answers. No error repeats a URL, which may hold a password.
"""

import os
import re
from collections.abc import Iterable
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, unquote, unquote_to_bytes, urlsplit

from epaxos.errors import ConfigError
from epaxos.net.address import Address
from epaxos.node.config.cluster import NAME, Config, ReplicaConfig, nearest
from epaxos.node.config.security import LoginConfig, Secret, TlsConfig

DEFAULT_PORT: Final = 6379
_FORMS: Final = "HOST:PORT, redis://HOST:PORT or rediss://HOST:PORT"
_ADDRESS: Final = re.compile(r".*://.*|[^/]*:\d+\s*", re.DOTALL)
_TLS_FILES: Final = {"ssl_ca_certs": "ca", "ssl_certfile": "client_cert", "ssl_keyfile": "client_key"}
"""The parameters of a URL, as redis-py names them -> their keys in `[tls]`."""
_NO_FILE: Final = 'cluster = "_"\n[[replica]]\nname = "_"\npeer = "_:0"\nclient = "_:0"'
"""The text to which overrides apply."""


def client_config(config: Config | str | Path) -> Config:
    """Return a `Config` as it is, or load it from a file or from endpoints. An existing file takes precedence."""
    if isinstance(config, list | tuple):
        raise TypeError("several endpoints are one string, between commas: ','.join(endpoints)")
    if isinstance(config, str) and _ADDRESS.fullmatch(config) and not os.path.exists(config):
        return of_endpoints(config)
    return Config.of(config)


def of_endpoints(text: str, overrides: Iterable[str] = ()) -> Config:
    """Return the configuration for these endpoints, with `key=value` overrides. Raises ConfigError.

    The login and the TLS of a URL count for all endpoints. Its password and files take precedence over the overrides.
    """
    base = Config.parse(_NO_FILE, source="the endpoints", overrides=overrides)
    addresses: dict[Address, None] = {}
    accesses: set[tuple[LoginConfig, TlsConfig | None]] = set()
    parts = [each.strip() for each in text.split(",")]
    if any("://" in one and "@" in other and "://" not in other for one, other in combinations(parts, 2)):
        raise ConfigError("a password in a URL has a comma. Percent-encode , / ? # in it")
    for number, each in enumerate(parts, start=1):
        try:
            if "://" in each:
                address, login, tls = _split_url(each, base)
                accesses.add((login, tls))
            else:
                address = Address.parse(each)
            addresses[address] = None
        except ValueError as error:
            raise ConfigError(f"endpoint {number}: {error}. An endpoint is {_FORMS}") from None
    if len(accesses) > 1:
        raise ConfigError("the endpoints differ in their login or TLS: write one as a URL, and the others as HOST:PORT")
    login, tls = accesses.pop() if accesses else (base.login, base.tls)
    replicas = tuple(ReplicaConfig(name=str(each), peer=Address("", 0), client=each) for each in addresses)
    cluster = "" if base.cluster == "_" else base.cluster
    return replace(base, cluster=cluster, replicas=replicas, login=login, tls=tls, is_of_endpoints=True)


def _split_url(text: str, base: Config) -> tuple[Address, LoginConfig, TlsConfig | None]:
    """Return the address, the login and the TLS of a URL. Raises ValueError."""
    try:
        url = urlsplit(text)
        host, port = url.hostname, url.port
        files = dict(parse_qsl(url.query, strict_parsing=True))
    except ValueError:
        host = None
    if not host or url.path not in ("", "/", "/0") or url.fragment or "@" in url.query:
        raise ValueError("the URL is malformed, or names a database other than 0. Percent-encode , / ? # in a password")
    if url.scheme not in ("redis", "rediss"):
        raise ValueError("the scheme is unknown")
    for name in files.keys() - _TLS_FILES.keys():
        raise ValueError(f"the parameter {name} is unknown{nearest(name, _TLS_FILES)}")
    tls = base.tls
    if url.scheme == "rediss":
        paths = {_TLS_FILES[name]: os.path.abspath(path) for name, path in files.items()}
        if "client_cert" in paths:
            paths = {"client_key": paths["client_cert"], **paths}
        tls = tls or TlsConfig(peers="off")
        is_mutual = "client_cert" in paths or tls.clients == "mutual"
        tls = replace(tls, clients="mutual" if is_mutual else "required", **paths)  # type: ignore[arg-type]  # no `dir`
    elif files:
        raise ValueError("certificates need the scheme rediss")
    password = Secret(unquote_to_bytes(url.password)) if url.password else base.login.password
    login = LoginConfig(user=unquote(url.username or "") or base.login.user, password=password)
    if login.user and not NAME.fullmatch(login.user):
        raise ValueError("the user is malformed. A password stands behind a colon, as in redis://:PASSWORD@HOST")
    if base.login.user and base.login.user != login.user:
        raise ValueError("the URL names another user than --user")
    return Address.parse(str(Address(host, DEFAULT_PORT if port is None else port))), login, tls
