"""Certificates for tests: valid ones, and each kind of unusable one."""

import shutil
import ssl
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import patch

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from epaxos.node.config import Config
from epaxos.node.config.security import TlsConfig
from epaxos.node.security import authority
from epaxos.node.security.authority import Authority


class Signed:
    """A certificate from another tool than `epaxos certs`. `days` has its first and its last day, counted from now.

    With a `host` it is as public CAs issue them: only for servers, and without the name of a replica.
    """

    def __init__(
        self,
        name: str,
        issuer: Signed | None = None,
        *,
        is_ca: bool = False,
        host: str = "",
        days: tuple[float, float] = (-1, 400),
        key: ec.EllipticCurvePrivateKey | None = None,
    ) -> None:
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self.subject = x509.Name.from_rfc4514_string(f"CN={name}")
        issuer, public = issuer or self, self.key.public_key()
        dates = (datetime.now(UTC).replace(tzinfo=None) + timedelta(days=each) for each in days)
        draft = x509.CertificateBuilder(issuer.subject, self.subject, public, x509.random_serial_number(), *dates)
        for extension in (
            x509.BasicConstraints(is_ca, None),
            x509.SubjectKeyIdentifier.from_public_key(public),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.key.public_key()),
            x509.SubjectAlternativeName(
                [x509.DNSName(host) if host else x509.UniformResourceIdentifier(f"epaxos://test/{name}")]
            ),
            *[x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.SERVER_AUTH])] * bool(host),
        ):
            draft = draft.add_extension(extension, critical=False)
        self.pem = draft.sign(issuer.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def write(self, pair: tuple[Path, Path], *intermediates: Signed) -> None:
        """Write the files of the certificate and of its key."""
        write_pem(pair[0], self, *intermediates)
        form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        pair[1].write_bytes(self.key.private_bytes(*form))


def write_pem(path: Path, *certificates: Signed) -> None:
    path.write_bytes(b"".join(each.pem for each in certificates))


def secured(config: Config, folder: Path, **modes: str) -> Config:
    """Return the configuration with TLS. The certificates are made unless they exist."""
    config = replace(config, tls=TlsConfig(dir=folder / "certs", **modes))
    if not (folder / "certs").exists():
        Authority(config).create(days=30)
    return config


def corrupt(config: Config, name: str, how: str) -> None:
    """Replace the files of a replica other than CA."""
    tls = config.tls
    cert, key = sources = tls.pair(name)
    if how == "foreign":
        sources = secured(config, tls.dir / "foreign").tls.pair(name)
    elif how in ("another's", "client's"):
        sources = tls.pair("CA" if how == "another's" else None)
    elif how == "wrong key":
        sources = cert, tls.pair("CA")[1]
    elif how == "cut":
        cert.write_bytes(cert.read_bytes()[:200])
    elif how != "sound":
        cert.unlink()
        key.unlink()
        if how == "expired":
            with patch.multiple(authority, BACKDATED=timedelta(days=2), refusal_reason=lambda *_, **__: ""):
                Authority(config).add_replica(name, -1)
        elif how == "other cluster":
            Authority(replace(config, cluster="other")).add_replica(name, 1)
        elif how == "other case":
            Authority(config).add_replica(name.lower(), 1)
            sources = tls.pair(name.lower())
    for source, target in zip(sources, (cert, key), strict=True):
        if source != target:
            shutil.copy(source, target)


def context_of(config: Config, name: str | None, *, is_server: bool = False) -> ssl.SSLContext:
    """Return a strict context that shows the certificate of `name`, whatever it is."""
    purpose = ssl.Purpose.CLIENT_AUTH if is_server else ssl.Purpose.SERVER_AUTH
    context = ssl.create_default_context(purpose, cafile=config.tls.ca_path)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_cert_chain(*config.tls.pair(name))
    return context
