"""TLS without files. Each replica derives the same CA from `peer_key`, and signs its own certificate.

Peers verify each other by that CA. A client that has the key verifies the replica by it, and then logs in as usual.

The certificates never expire, so no clock matters. Whoever connects to a replica gets a certificate, and can test
guesses of the key against its signature. That is why the key must be long and random.
"""

import hashlib
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from epaxos.errors import ConfigError
from epaxos.net.encrypted import member_uri
from epaxos.node.config import Config
from epaxos.node.config.security import TlsConfig, read_peer_key
from epaxos.node.security.certificates import Loaded, load
from epaxos.runtime import system

_FIRST_DAY: Final = datetime(1970, 1, 1, tzinfo=UTC)
_LAST_DAY: Final = datetime(9999, 1, 1, tzinfo=UTC)
_SEED_BYTES: Final = 32
_FORBIDDEN: Final = (
    "`peer_key` needs TLS 1.3 with Ed25519 signatures, and the OpenSSL of this host forbids them. Allow them in its "
    "configuration (openssl.cnf, or OPENSSL_CONF), or replace `peer_key` by certificates: see `epaxos certs --help`"
)


def contexts_of(config: Config, name: str = "client") -> Loaded:
    """Return the TLS contexts of a replica, or of a client, whose file has a `peer_key`. Raises ConfigError."""
    keys = tuple(read_peer_key(setting, key) for setting, key in config.peer_keys.items())
    return derived(keys, config.cluster, name)


@cache
def derived(peer_keys: tuple[bytes, ...], cluster: str, name: str) -> Loaded:
    """Return contexts that show a certificate from the first key, and trust every key's CA. Raises ConfigError."""
    authorities = [_Authority(key) for key in peer_keys]
    own_key = Ed25519PrivateKey.generate()
    own_uri = x509.UniformResourceIdentifier(member_uri(cluster, name))
    own = authorities[0].sign(_name(name), own_key, x509.SubjectAlternativeName([own_uri]))
    own += own_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    trusted = b"".join(each.certificate() for each in authorities)
    try:
        with _private_file(trusted) as ca_path, _private_file(own) as own_path:
            return load(TlsConfig(clients="off", ca=ca_path, cert=own_path, key=own_path), cluster, name)
    except ConfigError:  # the files are valid, so only a policy of OpenSSL can refuse them
        raise ConfigError(_FORBIDDEN) from None
    except OSError as error:
        raise ConfigError(f"`peer_key` needs a temporary file: {error.strerror}. Set TMPDIR to a folder") from None


class _Authority:
    """The CA of a key. Every release must derive the same CA, or their replicas could not connect to each other."""

    def __init__(self, peer_key: bytes) -> None:
        seed = HKDF(SHA256(), _SEED_BYTES, None, b"epaxos peer CA").derive(peer_key)
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        # Each key's CA has its own name, so that a wrong key shows as an unknown CA, and not as a corrupt signature.
        self._name = _name(f"peer_key {hashlib.sha256(self._key.public_key().public_bytes_raw()).hexdigest()[:16]}")

    def certificate(self) -> bytes:
        return self.sign(self._name, self._key, x509.BasicConstraints(ca=True, path_length=0))

    def sign(self, subject: x509.Name, key: Ed25519PrivateKey, extension: x509.ExtensionType) -> bytes:
        serial = x509.random_serial_number()
        draft = x509.CertificateBuilder(self._name, subject, key.public_key(), serial, _FIRST_DAY, _LAST_DAY)
        return draft.add_extension(extension, critical=True).sign(self._key, None).public_bytes(Encoding.PEM)


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


@contextmanager
def _private_file(data: bytes) -> Iterator[str]:
    """Yield the path of a file that only this user can read, and delete it. `ssl` loads a key only from a file.

    The file is in memory where the system allows that, since a replica must start on a full or read-only disk too.
    """
    with system.file_in_memory() as path:
        if path is not None:
            path.write_bytes(data)
            yield str(path)
            return
    with tempfile.TemporaryDirectory(prefix="epaxos-") as folder:
        path = Path(folder, "peer.pem").absolute()
        path.write_bytes(data)
        yield str(path)
