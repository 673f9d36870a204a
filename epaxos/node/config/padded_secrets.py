"""Finds the files of secrets that begin or end with white space, for `epaxos config check`.

An editor or a shell adds such a space unseen, and it makes another secret. Stripping it would change existing keys.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from epaxos.errors import ConfigError
from epaxos.node.config.cluster import parsed
from epaxos.node.config.security import Secret
from epaxos.node.config.text_file import decode


def padded_files(path: str, overrides: Iterable[str]) -> list[Path]:
    """Return such files of a valid configuration. It reads no pipe, which would give its content only once."""
    secrets: list[Secret | None] = []

    def note(secret: Secret) -> bytes:
        secrets.append(secret)
        return b"unread"

    if not os.path.isfile(path):
        return []
    config = parsed(decode(Path(path).read_bytes()), path, overrides, note)
    secrets += [*config.peer_keys.values(), config.login.password]
    secrets += [each for user in config.users for each in (user.password, user.next_password)]
    files = dict.fromkeys(each.file for each in secrets if each is not None and each.file is not None)
    return [each for each in files if os.path.isfile(each) and _is_padded(each)]


def _is_padded(file: Path) -> bool:
    with suppress(ConfigError):  # the file may be that of another Unix user
        value = Secret(file=file).value
        return value != value.strip()
    return False
