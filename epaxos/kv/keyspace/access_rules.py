"""The access rules for a user with key prefixes. The server checks each command, and scripts check each call.

Scripts observe these rules, so a change needs a new cluster version.
"""

from typing import Final

from epaxos.command import WHOLE, Command
from epaxos.kv.keyspace.channels import NOTIFICATION
from epaxos.kv.keyspace.codes import Op

Prefixes = tuple[bytes, ...]

NO_KEY: Final = b"NOPERM this user has no permissions to access one of the keys used as arguments"
NO_CHANNEL: Final = b"NOPERM this user has no permissions to access one of the channels used as arguments"
NOT_ALL: Final = b"NOPERM this command is not for a user with key prefixes"
_LISTING: Final = frozenset((Op.SCAN, Op.KEYS))
_PUBLISH: Final = int(Op.PUBLISH)


def refusal_reason(prefixes: Prefixes, command: Command) -> bytes:
    """Return the error for a command that leaves the prefixes, or nothing. SCAN and KEYS filter their replies."""
    for op, flags, key, _ in command:
        if flags & WHOLE:
            if op not in _LISTING:
                return NOT_ALL
        elif op == _PUBLISH:
            channel = key.partition(b":")[2]
            if not channel.startswith(prefixes) or channel.startswith(NOTIFICATION):
                return NO_CHANNEL
        elif not key.startswith(prefixes):
            return NO_KEY
    return b""
