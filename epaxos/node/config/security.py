"""The settings for TLS, users and secrets."""

import codecs
import hashlib
import os
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Final

from epaxos.errors import ConfigError
from epaxos.node.config.limits import BadValue
from epaxos.node.config.older import pickled_by_name

ROLES: Final = ("read", "write", "admin")
DEFAULT_USER: Final = "default"
"""The user of an AUTH that names none."""
PEER_MODES: Final = ("required", "optional", "off")
CLIENT_MODES: Final = ("mutual", *PEER_MODES)
SECRET_BYTES_MAX: Final = 4096
PEER_KEY_BYTES_MIN: Final = 32
"""The key must be long, since whoever reaches a peer port can test guesses offline."""
PREFIXES_MAX: Final = 64
PREFIX_BYTES_MAX: Final = 256
_CA: Final = "ca.crt"


@dataclass(frozen=True)
class Secret:
    """A password or key, or its source. It is read on first use, since a client cannot read other users' secrets."""

    text: bytes = field(default=b"", repr=False)
    file: Path | None = None
    env: str | None = None

    @cached_property
    def value(self) -> bytes:
        """The secret, without a byte order mark or a line end. Raises ConfigError."""
        if self.file is not None:
            source = f"the file {self.file}"
            try:
                with self.file.open("rb") as file:
                    found = file.read(2 * SECRET_BYTES_MAX).removeprefix(codecs.BOM_UTF8)
            except OSError as error:
                raise ConfigError(f"cannot read the secret in {self.file}: {error.strerror}") from None
            if found.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) and 0 in found[2:4]:
                raise ConfigError(f"cannot read the secret in {self.file}: it is UTF-16. Save it as UTF-8")
        elif self.env is not None:
            source, found = f"the environment variable {self.env}", os.fsencode(os.environ.get(self.env, ""))
        else:
            return self.text
        found = found.rstrip(b"\r\n")
        if not 0 < len(found) <= SECRET_BYTES_MAX:
            raise ConfigError(f"{source} must hold a secret of 1 to {SECRET_BYTES_MAX} bytes")
        return found


def read_peer_key(setting: str, key: Secret) -> bytes:
    """Return the value of the setting `peer_key` or `next_peer_key`. Raises ConfigError."""
    if len(key.value) < PEER_KEY_BYTES_MIN:
        allowed = f"at least {PEER_KEY_BYTES_MIN} random characters, such as the output of `openssl rand -hex 32`"
        raise BadValue((setting,), "…", allowed)
    return key.value


@pickled_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class UserConfig:
    """A user of the client port."""

    name: str
    role: str
    """One of `ROLES`. Each role includes the roles before it."""
    password: Secret
    next_password: Secret | None = None
    """A second password that replicas accept, while clients move to it."""
    prefixes: tuple[bytes, ...] = ()
    """The user may use only keys and channels that begin with one of these. Without prefixes, it may use all."""

    @property
    def passwords(self) -> list[bytes]:
        """The passwords that replicas accept. Raises ConfigError."""
        return [each.value for each in (self.password, self.next_password) if each is not None]

    def includes(self, other: UserConfig) -> bool:
        """True if this user has all the rights of `other`."""
        has_keys = not self.prefixes or all(each.startswith(self.prefixes) for each in other.prefixes or [b""])
        return has_keys and ROLES.index(self.role) >= ROLES.index(other.role)

    @property
    def is_free(self) -> bool:
        """True if the user may read and write every key."""
        return self.role != "read" and not self.prefixes

    @property
    def tag(self) -> int:
        """31 bits that mark the sessions of this user. Never 0."""
        return int.from_bytes(hashlib.sha256(self.name.encode()).digest()[:4]) >> 1 or 1


@dataclass(frozen=True, slots=True, kw_only=True)
class LoginConfig:
    """The user of the native clients and the command line. Replicas ignore it."""

    user: str | None = None
    password: Secret | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsConfig:
    """Which connections are encrypted, and where the PEM files are."""

    peers: str = "required"
    clients: str = "required"
    dir: Path = Path("certs")
    ca: str = _CA
    cert: str = "replica-{name}.crt"
    key: str = "replica-{name}.key"
    client_cert: str = "client.crt"
    client_key: str = "client.key"

    def __post_init__(self) -> None:
        for key, mode, modes in (("peers", self.peers, PEER_MODES), ("clients", self.clients, CLIENT_MODES)):
            if mode not in modes:
                raise BadValue(("tls", key), mode, f"one of: {', '.join(modes)}")

    @property
    def ca_path(self) -> Path:
        """The file of the trusted CAs."""
        return self.dir / self.ca

    @property
    def trusts_system(self) -> bool:
        """True if clients trust the CAs of the system: peers need no CA, `ca` names none, and the default is absent."""
        return self.peers == "off" and self.ca == _CA and not os.path.lexists(self.ca_path)

    def pair(self, name: str | None) -> tuple[Path, Path]:
        """Return the files with the certificate and the key of a replica, or of a client for None."""
        if name is None:
            return self.dir / self.client_cert, self.dir / self.client_key
        return self.dir / self.cert.replace("{name}", name), self.dir / self.key.replace("{name}", name)
