"""Makes TLS contexts from PEM files. Each load makes new contexts, so a failed load changes nothing."""

import os
import ssl
from collections.abc import Callable, Sequence
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from epaxos.errors import ConfigError
from epaxos.net.encrypted import Certificate, Chain, Cipher, TlsStream, cause, member_uri, members_in
from epaxos.node.config.security import TlsConfig
from epaxos.node.security import chains

FILE_BYTES_MAX: Final = 1 << 22
RENEW_BEFORE_S: Final = 14 * 86_400
RENEW_SHARE: Final = 0.25
"""A renewal is overdue in the last `RENEW_BEFORE_S` of a certificate, or in this share of its life if that is shorter.
Tools that renew short-lived certificates do so when a third is left."""
_VERDICTS_MAX: Final = 256
"""The most chains whose verdict is cached. Many connections show the same chain."""


class Loaded(NamedTuple):
    """The contexts of a replica."""

    calling: ssl.SSLContext
    for_peers: ssl.SSLContext
    for_clients: ssl.SSLContext
    expires_at_s: int
    """The first expiry in the chain from the replica's certificate to its root CA."""
    renew_at_s: int
    """The time from which a renewal of that chain is overdue."""
    authorities: int
    """The number of trusted certificates."""
    trusts: Callable[[Chain], bool]
    """Returns True if a chain leads to a trusted certificate, whatever its dates."""


Verified = WeakKeyDictionary[TlsStream, Loaded]
"""For each connection, the contexts that verified the chain of its other end."""


class Certificates:
    """The TLS contexts of a replica, from the last files that could be loaded. Raises ConfigError."""

    def __init__(self, tls: TlsConfig, cluster: str, name: str) -> None:
        self._arguments = tls, cluster, name
        self.in_use = self.on_disk()
        """The contents of the files that `loaded` was made of."""
        self.loaded = load(tls, cluster, name)
        self.streams: Verified = WeakKeyDictionary()
        """The accepted connections."""

    def on_disk(self) -> tuple[bytes, ...]:
        """Return the contents of the files. Raises ConfigError."""
        tls, _, name = self._arguments
        return tuple(read(path) for path in (_ca_of_replica(tls), *tls.pair(name)) if path is not None)

    def reload(self) -> None:
        """Load the files again. Raises ConfigError."""
        self.in_use, self.loaded = self.on_disk(), load(*self._arguments)


certificates_of = cache(Certificates)
"""Caches `Certificates` for the process, so that a restart on a fetched snapshot survives broken files too."""


def read(path: Path) -> bytes:
    """Return a PEM file. Raises ConfigError."""
    try:
        with path.open("rb") as file:
            return file.read(FILE_BYTES_MAX)
    except OSError as error:
        hint = ". Copy it to this machine, or make it with `epaxos certs`" * isinstance(error, FileNotFoundError)
        raise ConfigError(f"cannot read {path}: {error.strerror}{hint}") from None


def load(tls: TlsConfig, cluster: str, name: str) -> Loaded:
    """Load the files of a replica, and test them by a handshake in memory. Raises ConfigError."""
    pair, ca = tls.pair(name), _ca_of_replica(tls)
    calling = _context(ca, pair, is_server=False)
    for_peers, timeless = (_context(ca, pair, is_server=True) for _ in range(2))
    for_clients = _context(ca if tls.clients == "mutual" else None, pair, is_server=True)
    calling.minimum_version = for_peers.minimum_version = ssl.TLSVersion.TLSv1_3
    timeless.verify_flags |= chains.NO_CHECK_TIME
    authorities = calling.cert_store_stats()["x509"]
    path = (
        _path_for_clients(ca, pair) if tls.peers == "off" else _path_for_peers(calling, for_peers, tls, cluster, name)
    )
    trusts = lru_cache(_VERDICTS_MAX)(partial(chains.is_trusted, timeless))
    return Loaded(calling, for_peers, for_clients, min(map(_expiry_s, path)), _renew_at_s(path), authorities, trusts)


def _ca_of_replica(tls: TlsConfig) -> Path | None:
    """Return the file of the CAs. A replica that verifies no peer or client may lack it."""
    return tls.ca_path if tls.peers != "off" or tls.clients == "mutual" or os.path.exists(tls.ca_path) else None


def _path_for_peers(
    calling: ssl.SSLContext, answering: ssl.SSLContext, tls: TlsConfig, cluster: str, name: str
) -> list[Certificate]:
    """Return the `_lasting_path` of a certificate that peers accept at both ends of a link. Raises ConfigError."""
    pair = tls.pair(name)
    try:
        caller = _shake_hands(calling, answering)
    except ssl.SSLError as error:
        raise ConfigError(
            f"{pair[0]}: {cause(error)}. A replica needs a current certificate for serverAuth and clientAuth, from a "
            f"CA in {tls.ca_path}, unless `tls.peers` is off: see `epaxos certs --help`"
        ) from None
    if name not in (named := members_in(caller.certificate(), cluster)):
        whose = f"that of {', '.join(named)}" if named else f"that of no replica of {cluster}"
        raise ConfigError(
            f"{pair[0]} is {whose}: it lacks the subject alternative name URI:{member_uri(cluster, name)}"
        )
    return _lasting_path(caller, calling, pair)


def _path_for_clients(ca: Path | None, pair: tuple[Path, Path]) -> list[Certificate]:
    """Return the `_lasting_path` of a certificate that only clients see. Raises ConfigError.

    The replica cannot know which CAs its clients trust. So it trusts its own chain, and checks dates and purpose.
    """
    calling = _context(pair[0], None, is_server=False)
    if ca is not None:
        calling.load_verify_locations(ca)
    try:
        caller = _shake_hands(calling, _context(None, pair, is_server=True))
    except ssl.SSLError as error:
        raise ConfigError(f"{pair[0]}: {cause(error)}. A replica needs a current certificate for serverAuth") from None
    return _lasting_path(caller, calling, pair)


def refusal_reason(ca: Path, pair: tuple[Path, Path], *, is_replica: bool) -> str:
    """Return why a handshake refuses a certificate and its key, or nothing. Raises ConfigError for malformed files."""
    calling, answering = (_context(ca, pair, is_server=each) for each in (False, True))
    if not is_replica:
        calling.verify_mode = ssl.CERT_NONE  # a client's certificate is not for servers
    try:
        _shake_hands(calling, answering)
    except ssl.SSLError as error:
        return cause(error)
    return ""


def _shake_hands(calling: ssl.SSLContext, answering: ssl.SSLContext) -> Cipher:
    """Do a handshake in memory, and return the calling end. Raises SSLError."""
    caller, called = Cipher(calling), Cipher(answering)
    while not all([caller.shake(called.outgoing.read()), called.shake(caller.outgoing.read())]):
        pass
    return caller


def _lasting_path(caller: Cipher, trusting: ssl.SSLContext, pair: tuple[Path, Path]) -> list[Certificate]:
    """Return the certificates whose expiry would end the trust in a replica's certificate, which `caller` verified."""
    path = caller.verified_path()
    trusted: list[tuple[Certificate, bytes]] = sorted(
        zip(trusting.get_ca_certs(), trusting.get_ca_certs(binary_form=True), strict=True),
        key=lambda each: -_expiry_s(each[0]),
    )
    for ca, encoded in trusted:  # a CA that was extended may be listed twice, and the later certificate takes over
        if ca["subject"] == path[-1]["subject"] and _expiry_s(ca) > _expiry_s(path[-1]):
            alone = _context(None, pair, is_server=True)
            alone.verify_mode = ssl.CERT_REQUIRED
            alone.load_verify_locations(cadata=encoded)
            if chains.is_trusted(alone, caller.chain()):
                path[-1] = ca
    # Replicas stop at the first trusted CA, while most Redis clients go on to the root.
    while all(each["subject"] != path[-1]["issuer"] for each in path):
        if not (issuers := [ca for ca, _ in trusted if ca["subject"] == path[-1]["issuer"]]):
            break
        path.append(issuers[0])
    return path


def _renew_at_s(path: Sequence[Certificate]) -> int:
    """Return when a renewal is overdue. A CA counts as short-lived only if the replica's certificate is too."""
    lives_s = [_expiry_s(each) - ssl.cert_time_to_seconds(each["notBefore"]) for each in path]
    return min(
        _expiry_s(each) - min(RENEW_BEFORE_S, int(RENEW_SHARE * max(life_s, lives_s[0])))
        for each, life_s in zip(path, lives_s, strict=True)
    )


def client_context(tls: TlsConfig, *, checks_host: bool = False) -> ssl.SSLContext:
    """Return the context of a client, for the files as they are now. Raises ConfigError.

    It trusts the CAs of the system if `tls.trusts_system`. Those vouch only for hosts, so it then checks the host.
    """
    pair = tls.pair(None)
    try:
        contents = tuple(map(read, pair))
    except ConfigError:
        if tls.clients == "mutual":
            raise
        contents = ()
    shown = pair if contents else None
    if tls.trusts_system:
        return _client_context(None, shown, True, contents)
    return _client_context(tls.ca_path, shown, checks_host, (read(tls.ca_path), *contents))


@lru_cache(maxsize=8)
def _client_context(
    ca: Path | None, pair: tuple[Path, Path] | None, checks_host: bool, _contents: object
) -> ssl.SSLContext:
    context = _context(ca, pair, is_server=False)
    if ca is None:
        context.load_default_certs()
    context.check_hostname = checks_host
    return context


def _context(ca: Path | None, pair: tuple[Path, Path] | None, *, is_server: bool) -> ssl.SSLContext:
    """Return a context that demands a certificate from `ca`, if given. It relies on none of Python's defaults."""

    def passphrase() -> bytes:  # without this, OpenSSL would ask on the terminal
        raise ConfigError(f"{files}: the key is encrypted. Store it without a passphrase")

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # callers compare the name of the replica instead
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
    if is_server:
        context.num_tickets = 0
    files = str(ca)
    try:
        if ca is not None:
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(ca)
        if pair is not None:
            files = f"{pair[0]} and {pair[1]}"
            context.load_cert_chain(*pair, password=passphrase)
    except ssl.SSLError as error:
        raise ConfigError(f"cannot load {files} as PEM: {cause(error)}") from None
    except OSError as error:
        raise ConfigError(f"cannot read {files}: {error.strerror}") from None
    return context


def _expiry_s(certificate: Certificate) -> int:
    return ssl.cert_time_to_seconds(certificate["notAfter"])
