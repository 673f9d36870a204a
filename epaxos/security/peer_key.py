"""Mutual TLS between replicas without files. Each derives the same CA from `peer_key`, and signs its own certificate.

The certificates never expire, so no clock matters. Whoever connects to a peer port gets a certificate, and can test
guesses of the key against its signature. That is why the key must be long and random.
"""

from __future__ import annotations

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

from epaxos.config.security import TlsConfig
from epaxos.errors import ConfigError
from epaxos.net.encrypted import member_uri
from epaxos.runtime import system
from epaxos.security.certificates import Loaded, load

_FIRST_DAY: Final = datetime(1970, 1, 1, tzinfo=UTC)
_LAST_DAY: Final = datetime(9999, 1, 1, tzinfo=UTC)
_SEED_BYTES: Final = 32


@cache
def derived(peer_key: bytes, cluster: str, name: str) -> Loaded:
    """Return the TLS contexts of the replica `name`. Raises ConfigError.

    All releases must derive the same key and name for the CA, or their replicas could not connect to each other.
    """
    ca_key = Ed25519PrivateKey.from_private_bytes(HKDF(SHA256(), _SEED_BYTES, None, b"epaxos peer CA").derive(peer_key))
    # With its own name, the CA of another key is reported as unknown. Otherwise its signatures would look corrupt.
    ca_name = _name(f"peer_key {hashlib.sha256(ca_key.public_key().public_bytes_raw()).hexdigest()[:16]}")

    def signed(subject: x509.Name, key: Ed25519PrivateKey, extension: x509.ExtensionType) -> bytes:
        serial = x509.random_serial_number()
        draft = x509.CertificateBuilder(ca_name, subject, key.public_key(), serial, _FIRST_DAY, _LAST_DAY)
        return draft.add_extension(extension, critical=True).sign(ca_key, None).public_bytes(Encoding.PEM)

    own_key = Ed25519PrivateKey.generate()
    own_uri = x509.UniformResourceIdentifier(member_uri(cluster, name))
    own = signed(_name(name), own_key, x509.SubjectAlternativeName([own_uri]))
    own += own_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    ca = signed(ca_name, ca_key, x509.BasicConstraints(ca=True, path_length=0))
    try:
        with _private_file(ca) as ca_path, _private_file(own) as own_path:
            return load(TlsConfig(clients="off", ca=ca_path, cert=own_path, key=own_path), cluster, name)
    except OSError as error:
        raise ConfigError(f"`peer_key` needs a temporary file: {error.strerror}. Set TMPDIR to a folder") from None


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
