"""Detects that the file of a running replica has other users or passwords than the replica uses."""

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from epaxos.errors import ConfigError, redacted
from epaxos.node.config.cluster import Config, parsed
from epaxos.node.config.security import DEFAULT_USER, Secret
from epaxos.node.config.text_file import decode

_UNKNOWN: Final = b"\0unknown\0"
"""Stands for a password that cannot be read a second time."""


class WatchedFile:
    """Compares a configuration file and its password files with the configuration in use.

    Only regular files are compared. A pipe gives its password once, and a file may have been deleted on purpose.
    """

    def __init__(self, path: str, overrides: Sequence[str]) -> None:
        self._path = path
        self._overrides = overrides
        self._data = b""
        self._secrets: dict[Secret, bytes] = {}
        self._logins: dict[str, _Login] | None = None
        """The logins in `_data` and `_secrets`. Parsing delays commands, so it is repeated only if those change."""

    def difference(self, used: Config) -> str:
        """Say how the files differ from the users and passwords in use, or return an empty text. It blocks."""
        try:
            found = self._read()
        except (ConfigError, ValueError) as error:  # ValueError: a number is too long to print
            return f"the file is invalid, so a reload or a restart would fail: {redacted(str(error))}"
        if found is None:
            return ""
        old = _logins(used, lambda secret: secret.value)
        names = [name for name in old | found if not (name in old and name in found and found[name].fits(old[name]))]
        if not names:
            return ""
        return f"the file has other passwords or rights for these users: {' '.join(names)}. SIGHUP loads it"

    def _read(self) -> dict[str, _Login] | None:
        def value_of(secret: Secret) -> bytes:
            return self._secrets.setdefault(secret, _peek(secret))

        data = None
        with suppress(OSError):
            data = Path(self._path).read_bytes() if os.path.isfile(self._path) else None
        if data is None:
            return None
        if self._logins is None or data != self._data or any(_peek(at) != was for at, was in self._secrets.items()):
            self._data, self._secrets, self._logins = data, {}, None
            self._logins = _logins(parsed(decode(data), self._path, self._overrides, value_of), value_of)
        return self._logins


class _Login(NamedTuple):
    role: str
    prefixes: set[bytes]
    passwords: list[bytes]

    def fits(self, used: _Login) -> bool:
        """True unless this login is known to differ from the login in use."""
        if (self.role, self.prefixes, len(self.passwords)) != (used.role, used.prefixes, len(used.passwords)):
            return False
        return all(new in (old, _UNKNOWN) for new, old in zip(self.passwords, used.passwords, strict=True))


def _logins(config: Config, value_of: Callable[[Secret], bytes]) -> dict[str, _Login]:
    found = {}
    if config.password is not None:
        found[DEFAULT_USER] = _Login("admin", set(), [each for each in (config.password, config.next_password) if each])
    for user in config.users:
        passwords = [value_of(each) for each in (user.password, user.next_password) if each]
        found[user.name] = _Login(user.role, set(user.prefixes), passwords)
    return found


def _peek(secret: Secret) -> bytes:
    """Read a secret anew. Raises ConfigError."""
    return replace(secret).value if secret.file is None or os.path.isfile(secret.file) else _UNKNOWN
