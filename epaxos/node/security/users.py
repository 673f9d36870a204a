"""The users of a client port, and the check of their passwords."""

import hashlib
import hmac
import ssl
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import Final

from epaxos.node.config.security import DEFAULT_USER, Secret, UserConfig
from epaxos.node.observe.logger import Log
from epaxos.node.security import password_tls
from epaxos.node.security.refusal_log import RefusalLog

_OPEN: Final = frozenset({b"help", b"status", b"metrics", b"session", b"call", b"stale", b"unordered"})
_ANONYMOUS: Final = UserConfig(name=DEFAULT_USER, role="admin", password=Secret())
"""The user of every connection while there are no users."""


class Users:
    """The configured users. The two passwords are those of the user `default`, an admin. Raises ConfigError."""

    def __init__(
        self,
        password: bytes | None = None,
        users: Sequence[UserConfig] = (),
        log: Log | None = None,
        next_password: bytes | None = None,
    ) -> None:
        second = None if next_password is None else Secret(next_password)
        default = replace(_ANONYMOUS, password=Secret(password or b""), next_password=second)
        known = users if password is None else (default, *users)
        self.anonymous = None if known else _ANONYMOUS
        """The user of a new connection, or None if it must log in."""
        self._known = {user.name.encode(): (user, [*map(_digest, user.passwords)]) for user in known}
        self._log = log
        self._refusal_log = RefusalLog()

    @cached_property
    def tls_context(self) -> ssl.SSLContext:
        """The context for native clients whose TLS comes from the password of one of these users."""
        return password_tls.answering({name: user.passwords for name, (user, _) in self._known.items()})

    def log_in(self, name: bytes | None, password: bytes, address: str) -> UserConfig | None:
        """Return the user if the password is right. The timing reveals neither the password nor its length."""
        name = DEFAULT_USER.encode() if name is None else name
        if self.anonymous is not None:
            return self.anonymous if name == DEFAULT_USER.encode() else None
        user, digests = self._known.get(name, (None, [bytes(32)]))
        given = _digest(password)
        if hmac.compare_digest(given, digests[0]) | hmac.compare_digest(given, digests[-1]):
            return user
        # Never log an unknown name: it may be a password in the wrong place.
        why = "no such user" if user is None else f"wrong password for {user.name}"
        if self._log is not None and self._refusal_log.should_log(address, why):
            self._log.event("auth_failed", f"client {address}: {why}")
        return None

    def current(self, user: UserConfig) -> UserConfig | None:
        """Return the present settings of a logged-in user, or None if a reload has taken away any of its rights."""
        if user is _ANONYMOUS:
            return self.anonymous
        found, _ = self._known.get(user.name.encode(), (None, ()))
        return found if found is not None and found.includes(user) else None


def needs_admin(args: Sequence[bytes]) -> bool:
    """True for every `EPAXOS` command that is not known to be harmless."""
    if len(args) < 2 or args[0].lower() != b"epaxos":
        return False
    return args[1].lower() not in _OPEN and (args[1].lower(), len(args)) != (b"members", 2)


def no_permission(user: UserConfig, role: str) -> bytes:
    """Return the error reply to a command that needs another role."""
    return f"-NOPERM this command needs the role {role}, and user {user.name} has the role {user.role}\r\n".encode()


def _digest(password: bytes) -> bytes:
    return hashlib.sha256(password).digest()
