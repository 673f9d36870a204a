"""From the words of a command to what the replica does with it, by the table of commands.

`plan` returns a command to be replicated, a command that this replica answers alone (`Local`), an error in the words of
Redis (`Refused`), or the end of the connection (`Foreign`). The parser packs the plain shapes itself, by the
same table. It calls `plan` for all other commands.
"""

from collections.abc import Sequence
from typing import Final

from epaxos.command import ENTRY, MAX_ENTRIES, PACKED_HEADER, WHOLE, Command, Entry
from epaxos.errors import Rejected
from epaxos.kv import replies
from epaxos.kv.commands.operations import TYPED, pack_args
from epaxos.kv.commands.registry import ALL, ONE
from epaxos.kv.parse.command_table import TABLE, Shape, Spec
from epaxos.kv.parse.items import Blocking, Foreign, Local, ParseLimits, Refused
from epaxos.kv.parse.numkeys import on_keys

# ------------------------------------------------------------------------------------------------------- error replies

_SHOWN_BYTES: Final = 128
"""The length to which an error repeats an unknown command, and the length to which it repeats the arguments."""


EXEC_MISCALLED: Final = Refused(
    replies.error(b"EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command"),
    fatal=True,
)
"""The reply to EXEC with arguments. It ends the transaction."""

_OF_SUBSCRIBERS: Final = frozenset(f"{arg}subscribe" for arg in ("", "un", "p", "pun", "s", "sun")) | {
    "ping",
    "quit",
    "reset",
}
"""The commands that a client may send while it takes messages in RESP2."""

_FOREIGN: Final = frozenset({b"post", b"host:"})
"""The first words of an HTTP request. A web page can make a browser send commands to a local port after them."""


def _shown(arg: bytes, limit: int = _SHOWN_BYTES) -> bytes:
    """Return the part of a word that an error repeats. As in Redis it ends at a NUL."""
    return arg.partition(b"\0")[0][:limit]


def unknown_command(args: Sequence[bytes]) -> bytes:
    """Return the reply to a command that is not in the table."""
    shown = b""
    for arg in args[1:]:
        if len(shown) >= _SHOWN_BYTES:
            break
        shown += b"'%b' " % _shown(arg, _SHOWN_BYTES - len(shown))
    return replies.error(b"ERR unknown command '%b', with args beginning with: %b" % (_shown(args[0]), shown))


def unknown_subcommand(name: str, subcommand: bytes) -> bytes:
    """Return the reply to a second word that the command does not know."""
    return replies.error(b"ERR unknown subcommand '%b'. Try %b HELP." % (_shown(subcommand), name.upper().encode()))


def wrong_arity(name: str) -> bytes:
    """Return the reply to too few or too many words."""
    return replies.error(b"ERR wrong number of arguments for '%b' command" % name.encode())


def arity_fits(arity: int, args: int) -> bool:
    """True if `arity` allows this number of words."""
    return args == arity if arity > 0 else args >= -arity


# ---------------------------------------------------------------------------------------------------------- the plan


def plan(args: Sequence[bytes], limits: ParseLimits) -> Command | Blocking | Local | Refused | Foreign:
    """Return what to do with the command of these words. There is at least one."""
    name = args[0].lower()
    spec = TABLE.get(name)
    if spec is None:
        if name in _FOREIGN:
            return Foreign(args[0])
        return Refused(unknown_command(args), fatal=True)
    if not arity_fits(spec.arity, len(args)):
        if spec.name == "exec":
            return EXEC_MISCALLED
        return Refused(wrong_arity(spec.name), fatal=True)
    if spec.subcommands and len(args) > 1 and (fault := _subcommand_fault(spec, args)):
        return Refused(fault, fatal=True)
    if limits.subscribed and spec.name not in _OF_SUBSCRIBERS:
        return Refused(_for_subscribers(spec, args), fatal=True)
    if spec.shape is Shape.LOCAL or (spec.subcommands and args[1].lower() == b"help"):
        return Local(list(args))
    command = encode(spec, args, limits.dialect)
    if isinstance(command, Refused):
        return command
    return too_large(command.first if isinstance(command, Blocking) else command, limits) or command


def _subcommand_fault(spec: Spec, args: Sequence[bytes]) -> bytes:
    """Return the reply to an unknown second word or to a wrong number of words, or nothing if both fit."""
    arg = args[1].lower()
    if arg == b"help":
        return b"" if len(args) == 2 else wrong_arity(f"{spec.name}|help")
    for known in spec.subcommands:
        if arg == known.name.encode():
            return b"" if arity_fits(known.arity, len(args)) else wrong_arity(f"{spec.name}|{known.name}")
    return unknown_subcommand(spec.name, args[1])


def _for_subscribers(spec: Spec, args: Sequence[bytes]) -> bytes:
    """Return the reply to a command that a subscriber may not send in RESP2."""
    name = spec.name + (f"|{args[1].lower().decode('latin-1')}" if spec.subcommands and len(args) > 1 else "")
    code = "EXECABORT Transaction discarded because of:" if name == "exec" else "ERR"
    text = (
        f"{code} Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in "
        "this context"
    )
    return replies.error(text.encode())


def encode(spec: Spec, args: Sequence[bytes], dialect: int) -> Command | Blocking | Refused:
    """Return the command of these words, whose number is right. It is one that is replicated."""
    op, flags = spec.op, spec.entry_flags | (TYPED if spec.typed and dialect == 3 else 0)
    if spec.encode is not None:
        encoded: Command | Blocking | Refused = spec.encode(op, flags, args)
        return encoded
    if spec.shape is Shape.ARGS:
        if spec.keys == ONE:
            return (Entry(op, flags, args[1], pack_args(args[2:])),)
        end = len(args) if spec.keys == ALL else spec.keys[1] + 1
        return on_keys(op, flags, args[1:end], args[end:])
    if spec.shape is Shape.WHOLE:
        return (Entry(op, flags | WHOLE, b"", pack_args(args[1:])),)
    if spec.shape is Shape.KEY:
        return (Entry(op, flags, args[1], spec.payload),)
    if spec.shape is Shape.KEY_VALUE:
        return (Entry(op, flags, args[1], args[2]),)
    if spec.shape is Shape.KEYS:
        return tuple(Entry(op, flags, key, b"") for key in args[1:])
    if len(args) % 2 == 0:
        return Refused(wrong_arity(spec.name))
    return tuple(Entry(op, flags, key, value) for key, value in zip(args[1::2], args[2::2], strict=True))


def packed_bytes(command: Command) -> int:
    """Return the number of bytes that the command adds to a packed buffer."""
    size = ENTRY.size * len(command)
    for entry in command:
        size += len(entry.key) + len(entry.payload)
    return size


def too_large(command: Command, limits: ParseLimits) -> Refused | None:
    """Return the reply to a command that exceeds a limit, or None if it fits."""
    for entry in command:
        if len(entry.key) > limits.key_bytes:
            return _over(f"a key of {len(entry.key)} bytes", limits.key_bytes)
        if len(entry.payload) > limits.value_bytes:
            return _over(f"a value of {len(entry.payload)} bytes", limits.value_bytes)
    if len(command) > MAX_ENTRIES:
        return _over(f"a command of {len(command)} keys", MAX_ENTRIES)
    size = PACKED_HEADER.size + packed_bytes(command)
    return _over(f"a command of {size} bytes", limits.packed_bytes) if size > limits.packed_bytes else None


def _over(what: str, limit: int) -> Refused:
    return Refused(replies.failure(Rejected("too_large", f"{what}, {limit} are allowed")), fatal=True)
