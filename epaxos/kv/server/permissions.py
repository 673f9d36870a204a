"""Roles and key prefixes: a step between the parser of a connection and its transactions.

A replicated command is judged by its footprint, so a new one needs no rule here. A new local command is for admins
until it is listed. The packed buffers of a user that may write every key do not pass this step.
"""

import re
from collections.abc import Sequence
from itertools import groupby
from typing import Final

from epaxos.command import READ, WHOLE, Command, Entry
from epaxos.kv import replies
from epaxos.kv.commands.operations import unpack_args
from epaxos.kv.commands.within import confined
from epaxos.kv.keyspace import access_rules
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.keyspace.key_events import OF_EVENT, OF_KEY
from epaxos.kv.parse.commands import too_large
from epaxos.kv.parse.items import Blocking, Item, Packed, ParseLimits, Refused
from epaxos.node.config.security import PREFIX_BYTES_MAX, UserConfig
from epaxos.node.security.users import needs_admin, no_permission
from epaxos.packing import pack_commands, unpack_commands

_SUBCOMMANDS: Final = {
    b"client": b"getname id info no-evict setinfo setname",
    b"config": b"get set",
    b"latency": b"history latest",
    b"memory": b"usage",
    b"pubsub": b"channels numpat numsub shardchannels shardnumsub",
    b"script": b"exists kill load",
    b"slowlog": b"",
    b"sentinel": b"get-master-addr-by-name master masters replicas sentinels slaves",
    b"xgroup": b"",
    b"xinfo": b"",
}
_FOR_ALL: Final = frozenset(
    (
        *b"auth hello reset quit ping echo select readonly readwrite command info role time wait epaxos".split(),
        *b"multi exec discard watch unwatch eval evalsha eval_ro evalsha_ro".split(),
        *b"subscribe unsubscribe psubscribe punsubscribe ssubscribe sunsubscribe".split(),
        *(b"%b %b" % (name, arg) for name, args in _SUBCOMMANDS.items() for arg in (b"help", *args.split())),
    )
)
"""The local commands of every role. `needs_admin` judges those of EPAXOS."""
_FOR_FREE: Final = frozenset((b"client list", b"script flush", b"slowlog get", b"slowlog len"))
"""The local commands that concern all users. They need the role write, without prefixes."""
_KEYS: Final = {b"watch": slice(1, None), b"memory usage": slice(2, 3)}
_CHANNELS_FROM: Final = {b"subscribe": 1, b"ssubscribe": 1, b"pubsub numsub": 2, b"pubsub shardnumsub": 2}
_READ_ONLY: Final[dict[int, int]] = {
    **dict.fromkeys((Op.EVAL, Op.EVAL_RO), Op.EVAL_RO),
    **dict.fromkeys((Op.EVALSHA, Op.EVALSHA_RO), Op.EVALSHA_RO),
}
"""The operations of scripts -> the one that refuses their writes."""
_PROBE: Final = (Entry(Op.EXISTS, READ, b"", b""),)
_BEAT: Final = b"\0beat"
"""The command and the channel by which native clients test for a quorum."""
_FIXED: Final = re.compile(rb"(?:\\.|[^\\*?\[])*+", re.DOTALL)
"""The beginning of a pattern, up to its first wildcard."""
_HEAD_BYTES: Final = 2 * (len(OF_KEY) + PREFIX_BYTES_MAX)
"""The part of a pattern that can hold the longest prefix, with every byte escaped."""
_ESCAPED: Final = re.compile(rb"\\(.)", re.DOTALL)


def refusal(user: UserConfig, args: Sequence[bytes]) -> Refused | None:
    """Return the reply to a local command that the user may not send."""
    if user.role == "admin":
        return None
    name = b" ".join(args[: 2 if args[0].lower() in _SUBCOMMANDS else 1]).lower()
    if name in _FOR_FREE:
        if user.role == "read":
            return _needs(user, "write")
        return _refused(access_rules.NOT_ALL) if user.prefixes else None
    if name not in _FOR_ALL or needs_admin(args):
        return _needs(user, "admin")
    if user.prefixes and not all(key.startswith(user.prefixes) for key in args[_KEYS.get(name, slice(0))]):
        return _refused(access_rules.NO_KEY)
    channels = args[_CHANNELS_FROM.get(name, len(args)) :]
    if not all(each == _BEAT or each.startswith(OF_EVENT) or may_hear(user, each) for each in channels):
        return _refused(access_rules.NO_CHANNEL)
    if name == b"psubscribe" and not all(_may_match(user, pattern) for pattern in args[1:]):
        return _refused(access_rules.NO_KEY)
    return None


def _may_match(user: UserConfig, pattern: bytes) -> bool:
    """False for a pattern of notifications whose fixed beginning rules out every key of this user."""
    fixed = _ESCAPED.sub(rb"\1", next(_FIXED.finditer(pattern, 0, _HEAD_BYTES))[0])
    if not (user.prefixes and fixed.startswith(OF_KEY)):
        return True
    key = fixed.removeprefix(OF_KEY)
    return any(key.startswith(prefix) or prefix.startswith(key) for prefix in user.prefixes)


def may_hear(user: UserConfig | None, channel: bytes, text: bytes = b"") -> bool:
    """True if a message is for this user. A notification is judged by its key."""
    if user is None or not user.prefixes:
        return user is not None
    return (text if channel.startswith(OF_EVENT) else channel.removeprefix(OF_KEY)).startswith(user.prefixes)


def permit(user: UserConfig, command: Command, limits: ParseLimits) -> Command | Refused:
    """Return the command as this user may run it, or its refusal."""
    op = command[0].op
    if user.is_free or op == Op.SCRIPT_LOAD or command == _PROBE:
        return command
    is_script = op in _READ_ONLY
    if user.role == "read":
        if is_script:
            command = tuple(entry._replace(op=_READ_ONLY[op]) for entry in command)
        elif not all(entry.flags & READ for entry in command):
            return _needs(user, "write")
    if not user.prefixes:
        return command
    if is_script:  # unless it touches the whole state, it is undone at any other key than these
        _, count, *args = unpack_args(command[0].payload) or []
        if not all(key.startswith(user.prefixes) for key in args[: int(count)]):
            return _refused(access_rules.NO_KEY)
    elif error := access_rules.refusal_reason(user.prefixes, command):
        return _refused(error)
    if not command[0].flags & WHOLE:
        return command
    command = confined(command[0], user.prefixes)
    return too_large(command, limits) or command


def permitted(user: UserConfig | None, item: Item, secret: bytes, limits: ParseLimits) -> Sequence[Item]:
    """Return the items that take the place of one. `local.admit` has judged local commands and strangers."""
    if user is None or user.is_free:
        return (item,)
    if isinstance(item, Blocking):
        verdict = permit(user, item.first, limits)
        return (verdict if isinstance(verdict, Refused) else item,)
    if not isinstance(item, Packed):
        return (item,)
    judged = [(command, permit(user, command, limits)) for command in unpack_commands(item.packed)]
    items: list[Item] = []
    for is_unchanged, group in groupby(judged, lambda pair: pair[0] is pair[1]):
        if not is_unchanged:
            items += (
                each if isinstance(each, Refused) else Packed(pack_commands(secret, [each]), 1) for _, each in group
            )
        elif len(commands := [command for command, _ in group]) == item.commands:
            items.append(item)
        else:
            items.append(Packed(pack_commands(secret, commands), len(commands)))
    return items


def _needs(user: UserConfig, role: str) -> Refused:
    return Refused(no_permission(user, role), fatal=True)


def _refused(error: bytes) -> Refused:
    return Refused(replies.error(error), fatal=True)
