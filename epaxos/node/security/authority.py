"""A small certificate authority for one cluster."""

import ipaddress
import os
import re
import secrets
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from epaxos.errors import ConfigError
from epaxos.net.encrypted import member_uri
from epaxos.node.config import Config
from epaxos.node.config.security import TlsConfig
from epaxos.node.security.certificates import read, refusal_reason
from epaxos.runtime import system
from epaxos.storage.syncs import make_directory

CA_DAYS: Final = 3650
BACKDATED: Final = timedelta(hours=1)
"""A certificate is valid from this long ago, since clocks differ."""
_LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
_PEM: Final = serialization.Encoding.PEM
_OWN_CA: Final = r"[\w-]+ CA [0-9a-f]{8}"
"""The common name of a CA that this module has made."""

Pair = tuple[Path, Path]
"""The files of a certificate and of its key."""
_CaKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey


class Summary(NamedTuple):
    """A certificate, for people."""

    file: str
    name: str
    expires: str
    issuer: str
    hosts: list[str]


class _Request(NamedTuple):
    """A certificate to be made."""

    pair: Pair
    subject: x509.Name
    names: Sequence[x509.GeneralName]
    """The subject alternative names."""
    is_replica: bool


class Authority:
    """Manages the files in `tls.dir`. `ca.key` is the key of the signing CA, which another tool may have made.

    New files replace the old ones only after all of them have passed a handshake. All methods raise ConfigError.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self.tls = config.tls_files or TlsConfig()
        self.key_path = self.tls.ca_path.with_suffix(".key")

    def create(self, days: int, hosts: Sequence[str] = ()) -> None:
        """Make a certificate for each replica and one for clients. Make a CA first, unless there is one with a key."""
        requests = [*(self._for_replica(name, hosts) for name in self._config.names), self._for_client(None)]
        self._refuse_shared([each.pair for each in requests])
        _refuse_existing(path for each in requests for path in each.pair)
        if not (self.tls.ca_path.exists() or self.key_path.exists()):
            self._new_ca(b"")
        self._issue(requests, days)

    def add_replica(self, name: str, days: int, hosts: Sequence[str] = ()) -> None:
        """Make the certificate of a replica, which need not be in the configuration."""
        self._add(self._for_replica(name, hosts), days)

    def add_client(self, name: str | None, days: int) -> None:
        """Make a certificate that only the client port takes."""
        self._add(self._for_client(name), days)

    def renew(self, days: int, hosts: Sequence[str] = ()) -> None:
        """Replace every certificate and key by new ones from the CA that signs. Subjects and hosts stay."""
        requests = []
        for pair, old in self._issued().items():
            replicas = self._replicas_in(old)
            names = [*_names(old), *(host for name in replicas for host in self._hosts(name, hosts))]
            requests.append(_Request(pair, old.subject, names, bool(replicas)))
        self._refuse_shared(list(self._found()))
        self._issue(requests, days)

    def add_ca(self) -> None:
        """Make a new CA, which signs from now on. The earlier CAs stay trusted."""
        _certificates(self.tls.ca_path)
        if self.key_path.exists() and not re.fullmatch(_OWN_CA, _common_name(self._signer()[0][0].subject)):
            raise ConfigError(f"{self.key_path} is the key of another tool's CA, and would be lost: first move it away")
        self._new_ca(read(self.tls.ca_path).rstrip() + b"\n")

    def drop_old_cas(self) -> None:
        """Trust only the signing CA, and the CAs above it."""
        cas, trusted = self._signer()[0], _certificates(self.tls.ca_path)
        kept = [each for each in trusted if each in cas]
        if old := [str(pair[0]) for pair in self._issued() if not _is_issued(pair[0], kept)]:
            raise ConfigError(f"an old CA has signed {', '.join(old)}: first run `epaxos certs renew`, and copy them")
        with _replacing() as stage:
            new = stage(self.tls.ca_path, _pem(kept), 0o644)
            for pair in filter(self._works, self._issued()):
                if why := refusal_reason(new, pair, is_replica=False):
                    raise ConfigError(f"{pair[0]} would be refused: {why}. First run `epaxos certs renew`")

    def summaries(self) -> list[Summary]:
        """Describe the CAs and their certificates. An intermediate CA is listed with the first file that holds it."""
        files: dict[x509.Certificate, Path] = {}
        for path in (*self._ca_files(), *(pair[0] for pair in self._found())):
            for each in _certificates(path):
                files.setdefault(each, path)
        return [
            Summary(
                os.path.relpath(path, self.tls.dir),
                _common_name(each.subject),
                f"{each.not_valid_after_utc:%Y-%m-%d}",
                _common_name(each.issuer),
                [str(name.value) for name in _names(each) if isinstance(name, x509.DNSName | x509.IPAddress)],
            )
            for each, path in files.items()
        ]

    def faults(self) -> list[str]:
        """Return a sentence for each certificate without a trusted CA, or that has expired, or whose CA has."""
        issued, trusted, faults = self._issued(), self._trusted(), []
        for pair, each in self._found().items():
            expired = [ca for ca in _path(each, [*_certificates(pair[0]), *trusted]) if _has_expired(ca)]
            is_public = self.tls.peers == "off" and pair in map(self.tls.pair, self._config.names)
            if pair not in issued and (self._replicas_in(each) or not is_public):
                faults.append(f"{pair[0]} is of no trusted CA: move it and its key aside, and run `epaxos certs add`")
            elif expired == [each]:
                faults.append(f"{pair[0]} has expired: run `epaxos certs renew`")
            elif expired:
                faults.append(f"the CA {_common_name(expired[-1].subject)} of {pair[0]} has expired: replace the CA")
        return faults

    def _ca_files(self) -> list[Path]:
        return [] if self.tls.trusts_system else [self.tls.ca_path]

    def _trusted(self) -> list[x509.Certificate]:
        return [each for path in self._ca_files() for each in _certificates(path)]

    def _found(self) -> dict[Pair, x509.Certificate]:
        """Return the certificates of replicas and clients, by the files of certificate and key."""
        pattern = self.tls.pair("*")[0].absolute()
        paths = sorted(Path(pattern.anchor).glob(str(pattern.relative_to(pattern.anchor))))
        unlisted = (name for path in paths for name in self._replicas_in(_certificates(path)[0]))
        replicas = map(self.tls.pair, (*self._config.names, *unlisted, None))
        clients = ((path, path.with_suffix(".key")) for path in sorted(self.tls.dir.glob("client-*.crt")))
        return {pair: _certificates(pair[0])[0] for pair in (*replicas, *clients) if pair[0].exists()}

    def _issued(self) -> dict[Pair, x509.Certificate]:
        """Return the certificates whose chain leads to a trusted CA."""
        trusted = self._trusted()
        return {pair: each for pair, each in self._found().items() if _is_issued(pair[0], trusted)}

    def _works(self, pair: Pair) -> bool:
        with suppress(ConfigError):  # the key may be only on its machine
            return not refusal_reason(self.tls.ca_path, pair, is_replica=False)
        return False

    def _replicas_in(self, certificate: x509.Certificate) -> list[str]:
        start = member_uri(self._config.cluster, "")
        uris = (name.value for name in _names(certificate) if isinstance(name, x509.UniformResourceIdentifier))
        return [uri.removeprefix(start) for uri in uris if uri.startswith(start)]

    def _for_replica(self, name: str, hosts: Sequence[str]) -> _Request:
        uri = x509.UniformResourceIdentifier(member_uri(self._config.cluster, name))
        return _Request(self.tls.pair(name), _subject(name), [uri, *self._hosts(name, hosts)], is_replica=True)

    def _for_client(self, name: str | None) -> _Request:
        cert = self.tls.dir / f"client-{name}.crt"
        pair = self.tls.pair(None) if name is None else (cert, cert.with_suffix(".key"))
        return _Request(pair, _subject(name or "client"), [], is_replica=False)

    def _hosts(self, name: str, further: Sequence[str]) -> list[x509.GeneralName]:
        """Return the hosts by which Redis clients may know a replica."""
        own = [at.host for each in self._config.replicas if each.name == name for at in (each.client, each.peer)]
        return [_host(each) for each in (*own, *further, *_LOOPBACK)]

    def _refuse_shared(self, pairs: Iterable[Pair]) -> None:
        paths = [self.tls.ca_path, self.key_path, *(path for pair in pairs for path in pair)]
        if len({os.path.normpath(path) for path in paths}) < len(paths):
            raise ConfigError("every certificate and key needs a file of its own: put {name} into tls.cert and tls.key")

    def _signer(self) -> tuple[list[x509.Certificate], _CaKey]:
        """Return the signing CA with the CAs above it, and its key. An intermediate CA may be in any issued chain."""
        if not os.path.exists(self.key_path):
            raise ConfigError(
                f"there is no {self.key_path}: run this where `epaxos certs new` has made the CA, or put the key of "
                "your own CA there"
            )
        try:
            key = serialization.load_pem_private_key(read(self.key_path), None)
        except TypeError:
            raise ConfigError(f"{self.key_path} is encrypted. Store it without a passphrase") from None
        except ValueError, UnsupportedAlgorithm:
            key = None
        if not isinstance(key, _CaKey):
            raise ConfigError(f"{self.key_path} holds no EC, RSA or EdDSA key in PEM format")
        trusted = _certificates(self.tls.ca_path)
        known = [*trusted, *(ca for pair in self._issued() for ca in _certificates(pair[0])[1:])]
        for ca in _latest_first(known):
            with suppress(UnsupportedAlgorithm):
                if ca.public_key() == key.public_key() and not set(cas := _path(ca, known)).isdisjoint(trusted):
                    return cas, key
        raise ConfigError(f"{self.key_path} is not the key of a CA in {self.tls.ca_path}: add its certificate there")

    def _new_ca(self, earlier: bytes) -> None:
        key = ec.generate_private_key(ec.SECP256R1())
        subject = _subject(f"{self._config.cluster:.48} CA {secrets.token_hex(4)}")
        ca = _draft(subject, key, CA_DAYS, is_ca=True).issuer_name(subject).sign(key, hashes.SHA256())
        with _replacing() as stage:  # in this order the stored key belongs to a trusted CA at every moment
            stage(self.tls.ca_path, earlier + _pem([ca]), 0o644)
            stage(self.key_path, _key_pem(key), 0o600)

    def _add(self, request: _Request, days: int) -> None:
        self._refuse_shared([request.pair])
        _refuse_existing(request.pair)
        self._issue([request], days)

    def _issue(self, requests: Iterable[_Request], days: int) -> None:
        cas, ca_key = self._signer()
        if any(map(_has_expired, cas)):
            raise ConfigError("the CA has expired: make a new one with `epaxos certs new-ca`")
        intermediates = [ca for ca in cas if ca.issuer != ca.subject]
        with _replacing() as stage:
            for request in requests:
                key = ec.generate_private_key(ec.SECP256R1())
                chain = [_signed(request, key, days, cas[0], ca_key), *intermediates]
                new_key = stage(request.pair[1], _key_pem(key), 0o600)
                new_chain = stage(request.pair[0], _pem(chain), 0o644)
                if why := refusal_reason(self.tls.ca_path, (new_chain, new_key), is_replica=request.is_replica):
                    raise ConfigError(
                        f"a new {request.pair[0]} from the CA {_common_name(cas[0].subject)} would be refused: {why}. "
                        "No certificate was changed. Issue it with the tool of that CA"
                    )


def _signed(
    request: _Request,
    key: ec.EllipticCurvePrivateKey,
    days: int,
    ca: x509.Certificate,
    ca_key: _CaKey,
) -> x509.Certificate:
    draft = _draft(request.subject, key, days, is_ca=False).issuer_name(ca.subject)
    for extension in ca.extensions:  # tools compute key identifiers in different ways
        if isinstance(extension.value, x509.SubjectKeyIdentifier):
            identifier = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(extension.value)
            draft = draft.add_extension(identifier, critical=False)
    if request.names:
        draft = draft.add_extension(x509.SubjectAlternativeName(dict.fromkeys(request.names)), not request.subject)
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH, *[ExtendedKeyUsageOID.SERVER_AUTH] * request.is_replica]
    is_edwards = isinstance(ca_key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
    return draft.add_extension(x509.ExtendedKeyUsage(uses), False).sign(ca_key, None if is_edwards else hashes.SHA256())


def _draft(subject: x509.Name, key: ec.EllipticCurvePrivateKey, days: int, *, is_ca: bool) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATED)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _common_name(name: x509.Name) -> str:
    return " ".join(str(each.value) for each in name.get_attributes_for_oid(NameOID.COMMON_NAME))


def _names(certificate: x509.Certificate) -> list[x509.GeneralName]:
    values = (each.value for each in certificate.extensions)
    return [name for value in values if isinstance(value, x509.SubjectAlternativeName) for name in value]


def _host(text: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(text))
    except ValueError:
        return x509.DNSName(text.removesuffix("."))


def _has_signed(ca: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(ca)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def _has_expired(certificate: x509.Certificate) -> bool:
    return certificate.not_valid_after_utc <= datetime.now(UTC)


def _latest_first(certificates: Iterable[x509.Certificate]) -> list[x509.Certificate]:
    return sorted(certificates, key=lambda each: each.not_valid_after_utc, reverse=True)


def _path(certificate: x509.Certificate, known: Iterable[x509.Certificate]) -> list[x509.Certificate]:
    """Return a certificate and the CAs above it, as far as they are known."""
    path, cas = [certificate], _latest_first(known)
    while not _has_signed(path[-1], path[-1]):
        if not (issuers := [ca for ca in cas if ca not in path and _has_signed(ca, path[-1])]):
            break
        path.append(issuers[0])
    return path


def _is_issued(file: Path, trusted: Sequence[x509.Certificate]) -> bool:
    """True if the chain in a file leads to a trusted certificate, whatever the dates."""
    own, *others = _certificates(file)
    return any(each == ca or _has_signed(ca, each) for each in _path(own, others) for ca in trusted)


def _certificates(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(read(path))
    except ValueError:
        raise ConfigError(f"{path} holds no certificate in PEM format") from None


def _refuse_existing(paths: Iterable[Path]) -> None:
    for path in paths:
        if path.exists():
            raise ConfigError(f"{path} exists, and is not overwritten: `epaxos certs renew` replaces certificates")


def _pem(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(each.public_bytes(_PEM) for each in certificates)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


@contextmanager
def _replacing() -> Iterator[Callable[[Path, bytes, int], Path]]:
    """Yield a function that writes the new content of a file to a temporary file, and returns that file's path.

    The files are replaced if the block ends without an error, each atomically, since a running replica reads them. A
    file keeps its mode and, under root, its owner.
    """
    staged: dict[Path, Path] = {}

    def stage(path: Path, data: bytes, mode: int) -> Path:
        with _writing(path):
            make_directory(path.parent, 0o777)
            folder = folders.enter_context(tempfile.TemporaryDirectory(dir=path.parent, prefix="."))
            with (new := Path(folder, path.name)).open("wb") as file:
                file.write(data)
                file.flush()
                system.sync(file.fileno())
            old = path.stat() if path.exists() else None
            new.chmod(old.st_mode if old else mode)
            if old:
                system.copy_owner(old, new)
        staged[path] = new
        return new

    with ExitStack() as folders:
        yield stage
        for path, new in staged.items():
            with _writing(path):
                new.replace(path)
                system.sync_directory(path.parent)


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}") from None
