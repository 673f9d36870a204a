"""The limits of the Redis protocol, and the words of its refusals. `ext/resp.py` has the parser."""

from typing import Final

from epaxos.command import MAX_KEY_BYTES, Command
from epaxos.errors import Rejected
from epaxos.kv import replies
from epaxos.kv.parse.items import Broken, Foreign, Item, Local, ParseLimits, Refused

LINE_BYTES: Final = 64 * 1024
"""The longest line of an inline command or of a length."""

MAX_ARGS: Final = (1 << 31) - 1
"""The most words that a command may announce. `command_bytes` bounds the words that it can have."""

MAX_BULK_BYTES: Final = 1 << 29
"""The longest word that a client may announce. As in Redis, a longer one is a breach of the protocol."""

STRANGER_ARGS: Final = 10
STRANGER_BULK_BYTES: Final = 16 * 1024
"""The limits of a command before the client has shown the password, as in Redis."""


def command_bytes(limits: ParseLimits) -> int:
    """Return the largest size of a command on the wire. A command that fits a packed buffer is smaller, however it is
    framed."""
    return 2 * limits.packed_bytes


def bulk_bytes(limits: ParseLimits) -> int:
    """Return the length of the longest word. It leaves room for a key over `key_bytes`, whose refusal names it."""
    return max(limits.value_bytes, MAX_KEY_BYTES)


def broken(why: bytes) -> Broken:
    """Return the item for a breach of the protocol, in the words of Redis."""
    return Broken(replies.error(b"ERR Protocol error: " + why))


def oversized(name: bytes, size: int, limits: ParseLimits) -> Refused:
    """Return the reply to a command that a word of `size` bytes makes too large."""
    if size > bulk_bytes(limits):
        detail = f"a value of {size} bytes, {limits.value_bytes} are allowed"
    else:
        detail = f"a command of more than {command_bytes(limits)} bytes on the wire"
    return Refused(replies.failure(Rejected("too_large", detail)), fatal=True, is_watch=name.lower() == b"watch")


def halts(outcome: Command | Item) -> bool:
    """True if the parser must pause after this item: the next one needs other limits, or is ignored."""
    return isinstance(outcome, Foreign) or (isinstance(outcome, Local) and outcome.args[0].lower() in _HALTING)


_HALTING: Final = frozenset({b"auth", b"hello", b"reset"}) | {
    arg + b"subscribe" for arg in (b"", b"un", b"p", b"pun", b"s", b"sun")
}
