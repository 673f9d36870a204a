"""Encoders of commands that say how many keys they have: `ZUNION numkeys key [key ...] [options]` and its relatives."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Final

from epaxos.command import Command, Entry
from epaxos.kv import replies
from epaxos.kv.commands.lists import LEFT, RIGHT
from epaxos.kv.commands.operations import NOT_AN_INTEGER, SYNTAX_ERROR, pack_words
from epaxos.kv.commands.zpops import HIGHEST, LOWEST
from epaxos.kv.keyspace.numbers import parse_i64
from epaxos.kv.parse.items import Refused

_NO_KEYS: Final = b"numkeys should be greater than 0"
_TOO_MANY_KEYS: Final = b"Number of keys can't be greater than number of args"


def sources(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Encode ZUNION and its relatives."""
    return _combine(op, flags, args, 1)


def target_and_sources(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Encode ZUNIONSTORE and its relatives. The first key is the target."""
    return _combine(op, flags, args, 2)


def _combine(op: int, flags: int, args: Sequence[bytes], at: int) -> Command | Refused:
    """Encode a command whose number of keys is the word at this place."""
    count = parse_i64(args[at])
    if count is None:
        return _refused(NOT_AN_INTEGER)
    if count < 1:
        return _refused(b"at least 1 input key is needed for '%b' command" % args[0].lower())
    end = at + 1 + count
    if end > len(args):
        return _refused(SYNTAX_ERROR)
    return on_keys(op, flags, [*args[1:at], *args[at + 1 : end]], args[end:])


def sintercard(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Encode SINTERCARD."""
    count = parse_i64(args[1])
    if count is None or count < 1:
        return _refused(_NO_KEYS)
    end = 2 + count
    return _refused(_TOO_MANY_KEYS) if end > len(args) else on_keys(op, flags, args[2:end], args[end:])


def lmpop(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Encode LMPOP."""
    return _pop(op, flags, args, (LEFT, RIGHT))


def zmpop(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Encode ZMPOP."""
    return _pop(op, flags, args, (LOWEST, HIGHEST))


def _pop(op: int, flags: int, args: Sequence[bytes], ends: Container[bytes]) -> Command | Refused:
    """Encode a command that takes elements out at one of these ends."""
    keys = parse_i64(args[1])
    if keys is None or keys < 1:
        return _refused(_NO_KEYS)
    end, *options = (word.lower() for word in args[2 + keys :]) if 2 + keys < len(args) else (b"",)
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
    return (Entry(op, flags, first, pack_words(options)), *(Entry(op, flags, key, b"") for key in others))
