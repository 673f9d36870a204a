"""Encoders of commands that say how many keys they have: `ZUNION numkeys key [key ...] [options]` and its relatives."""

from collections.abc import Container, Sequence
from typing import Final

from epaxos.command import Command, Entry
from epaxos.kv import replies
from epaxos.kv.commands import lists, unions, zpops, zunions
from epaxos.kv.commands.lists import LEFT, RIGHT
from epaxos.kv.commands.operations import NOT_AN_INTEGER, SYNTAX_ERROR, pack_args
from epaxos.kv.commands.registry import LIST, NONE, SET, SORTED_SET
from epaxos.kv.commands.zpops import HIGHEST, LOWEST
from epaxos.kv.keyspace.numbers import parse_i64
from epaxos.kv.parse.items import Refused

_NO_KEYS: Final = b"numkeys should be greater than 0"
_TOO_MANY_KEYS: Final = b"Number of keys can't be greater than number of args"


@SORTED_SET.encoder(zunions.zunion, "zunion -3 6.2.0 readonly movablekeys", NONE, typed=True)
def zunion(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Get the members of all sorted sets (WEIGHTS, AGGREGATE, WITHSCORES)."""
    return _combine(op, flags, args, 1)


@SORTED_SET.encoder(zunions.zinter, "zinter -3 6.2.0 readonly movablekeys", NONE, typed=True)
def zinter(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Get the members that all sorted sets have (WEIGHTS, AGGREGATE, WITHSCORES)."""
    return _combine(op, flags, args, 1)


@SORTED_SET.encoder(zunions.zdiff, "zdiff -3 6.2.0 readonly movablekeys", NONE, typed=True)
def zdiff(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Get the members of the first sorted set that no other has (WITHSCORES)."""
    return _combine(op, flags, args, 1)


@SORTED_SET.encoder(zunions.zintercard, "zintercard -3 7.0.0 readonly movablekeys", NONE)
def zintercard(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Count the members that all sorted sets have (LIMIT)."""
    return _combine(op, flags, args, 1)


@SORTED_SET.encoder(zunions.zunionstore, "zunionstore -4 2.0.0 write denyoom movablekeys")
def zunionstore(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Store the members of all sorted sets (WEIGHTS, AGGREGATE)."""
    return _combine(op, flags, args, 2)


@SORTED_SET.encoder(zunions.zinterstore, "zinterstore -4 2.0.0 write denyoom movablekeys")
def zinterstore(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Store the members that all sorted sets have (WEIGHTS, AGGREGATE)."""
    return _combine(op, flags, args, 2)


@SORTED_SET.encoder(zunions.zdiffstore, "zdiffstore -4 6.2.0 write denyoom movablekeys")
def zdiffstore(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Store the members of the first sorted set that no other has."""
    return _combine(op, flags, args, 2)


def _combine(op: int, flags: int, args: Sequence[bytes], at: int) -> Command | Refused:
    """Encode a command whose number of keys is the word at this place. A word before it is the target."""
    count = parse_i64(args[at])
    if count is None:
        return _refused(NOT_AN_INTEGER)
    if count < 1:
        return _refused(b"at least 1 input key is needed for '%b' command" % args[0].lower())
    end = at + 1 + count
    if end > len(args):
        return _refused(SYNTAX_ERROR)
    return on_keys(op, flags, [*args[1:at], *args[at + 1 : end]], args[end:])


@SET.encoder(unions.sintercard, "sintercard -3 7.0.0 readonly movablekeys", NONE)
def sintercard(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Count the members that all sets have (LIMIT)."""
    count = parse_i64(args[1])
    if count is None or count < 1:
        return _refused(_NO_KEYS)
    end = 2 + count
    return _refused(_TOO_MANY_KEYS) if end > len(args) else on_keys(op, flags, args[2:end], args[end:])


@LIST.encoder(lists.lmpop, "lmpop -4 7.0.0 write movablekeys", NONE)
def lmpop(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Remove elements from the first of these lists that has any (COUNT)."""
    return _pop(op, flags, args, (LEFT, RIGHT))


@SORTED_SET.encoder(zpops.zmpop, "zmpop -4 7.0.0 write movablekeys", NONE, typed=True)
def zmpop(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Remove members from the first of these sorted sets that has any (COUNT)."""
    return _pop(op, flags, args, (LOWEST, HIGHEST))


def _pop(op: int, flags: int, args: Sequence[bytes], ends: Container[bytes]) -> Command | Refused:
    """Encode a command that takes elements out at one of these ends."""
    keys = parse_i64(args[1])
    if keys is None or keys < 1:
        return _refused(_NO_KEYS)
    end, *options = (arg.lower() for arg in args[2 + keys :]) if 2 + keys < len(args) else (b"",)
    if end not in ends or (options and (options[0] != b"count" or len(options) == 1)):
        return _refused(SYNTAX_ERROR)
    count = options[1] if options else b"1"
    if (parse_i64(count) or 0) < 1:
        return _refused(b"count should be greater than 0")
    return _refused(SYNTAX_ERROR) if len(options) > 2 else on_keys(op, flags, args[2 : 2 + keys], (end, count))


def _refused(why: bytes) -> Refused:
    return Refused(replies.error(b"ERR " + why))


def on_keys(op: int, flags: int, keys: Sequence[bytes], options: Sequence[bytes]) -> Command:
    """Return a command on these keys."""
    first, *others = keys
    return (Entry(op, flags, first, pack_args(options)), *(Entry(op, flags, key, b"") for key in others))
