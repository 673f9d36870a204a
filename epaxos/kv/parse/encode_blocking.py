"""Encoders of commands that wait for an element."""

from __future__ import annotations

import math
from collections.abc import Sequence, Sized
from functools import partial
from typing import Final, NamedTuple

from epaxos.command import Command, Entry
from epaxos.kv import replies
from epaxos.kv.commands.lists import LEFT, RIGHT
from epaxos.kv.commands.operations import pack_words, unpack_words
from epaxos.kv.commands.zpops import HIGHEST, LOWEST
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.keyspace.numbers import I64_MAX, is_infinite, parse_float, round_float
from epaxos.kv.keyspace.sorted_set import SortedSet
from epaxos.kv.keyspace.store import List
from epaxos.kv.parse import encode_lists, numkeys
from epaxos.kv.parse.items import Blocking, Refused

_NO_FLOAT: Final = Refused(replies.error(b"ERR timeout is not a float or out of range"))
_NEGATIVE: Final = Refused(replies.error(b"ERR timeout is negative"))


class _Ways(NamedTuple):
    """How a client waits that sent a command with some operation."""

    again: Op
    """The operation of later attempts. They pass over values of other types, as Redis does."""
    kind: type[Sized] = List
    keys: int | None = None
    """The number of keys that may have an element, or None for all."""


_WAYS: Final[dict[int, _Ways]] = {
    Op.BLPOP: _Ways(Op.BLPOP_AGAIN),
    Op.LMPOP: _Ways(Op.LMPOP_AGAIN),
    Op.LMOVE: _Ways(Op.LMOVE_AGAIN, keys=1),
    Op.BZPOP: _Ways(Op.BZPOP_AGAIN, SortedSet),
    Op.ZMPOP: _Ways(Op.ZMPOP_AGAIN, SortedSet),
}


class Elements(NamedTuple):
    """The elements of values of one type."""

    kind: type[Sized]

    def attempts(self, key: bytes, value: object) -> int:
        """See `Stock.attempts`."""
        return len(value) if isinstance(value, self.kind) else 0


def blpop(op: int, flags: int, args: Sequence[bytes]) -> Blocking | Refused:
    """Encode BLPOP."""
    return _pop_one(op, flags, args, LEFT)


def brpop(op: int, flags: int, args: Sequence[bytes]) -> Blocking | Refused:
    """Encode BRPOP."""
    return _pop_one(op, flags, args, RIGHT)


def bzpopmin(op: int, flags: int, args: Sequence[bytes]) -> Blocking | Refused:
    """Encode BZPOPMIN."""
    return _pop_one(op, flags, args, LOWEST)


def bzpopmax(op: int, flags: int, args: Sequence[bytes]) -> Blocking | Refused:
    """Encode BZPOPMAX."""
    return _pop_one(op, flags, args, HIGHEST)


def _pop_one(op: int, flags: int, args: Sequence[bytes], end: bytes) -> Blocking | Refused:
    return _blocking(numkeys.on_keys(op, flags, args[1:-1], (end,)), args[-1])


def blmpop(op: int, flags: int, args: Sequence[bytes]) -> Blocking | Refused:
    """Encode BLMPOP."""
    return _blocking(numkeys.lmpop(op, flags, (args[0], *args[2:])), args[1])


def bzmpop(op: int, flags: int, args: Sequence[bytes]) -> Blocking | Refused:
    """Encode BZMPOP."""
    return _blocking(numkeys.zmpop(op, flags, (args[0], *args[2:])), args[1])


def blmove(op: int, flags: int, args: Sequence[bytes]) -> Blocking | Refused:
    """Encode BLMOVE."""
    return _blocking(encode_lists.lmove(op, flags, args[:-1]), args[-1])


def brpoplpush(op: int, flags: int, args: Sequence[bytes]) -> Blocking | Refused:
    """Encode BRPOPLPUSH as BLMOVE."""
    return blmove(op, flags, (*args[:-1], RIGHT, LEFT, args[-1]))


def _blocking(command: Command | Refused, timeout: bytes) -> Blocking | Refused:
    """Return the command as one that waits for so many seconds."""
    if isinstance(command, Refused):
        return command
    timeout_ms = _parse_timeout(timeout)
    if isinstance(timeout_ms, Refused):
        return timeout_ms
    first, ways = command[0], _WAYS[command[0].op]
    others = [entry.key for entry in command[ways.keys :]] if ways.keys else []
    return Blocking(
        first=command,
        after=partial(_after, tuple(entry._replace(op=ways.again) for entry in command)),
        stock=Elements(ways.kind),
        keys=[entry.key for entry in command[: ways.keys]],
        how=pack_words((b"%d %d" % (ways.again, first.flags), first.payload, *others)),
        back=partial(_put_back, first),
        timeout_ms=timeout_ms,
    )


def _after(again: Command, reply: bytes) -> Command | None:
    return again if reply in (replies.NIL, replies.NIL_ARRAY) else None


def _put_back(first: Entry, reply: bytes) -> Sequence[Command]:
    """Return the commands that put elements back where they were, the last one first."""
    if first.op == Op.LMOVE:  # it stays where it was moved to: such lists are kept for clients that go
        return ()
    key, *words = replies.strings(reply)
    if first.op in (Op.BZPOP, Op.ZMPOP):
        return [_one(Op.ZADD, key, score, member) for member, score in zip(words[::2], words[1::2], strict=True)]
    (end, *_) = unpack_words(first.payload) or (b"",)
    return [_one(Op.LPUSH if end == LEFT else Op.RPUSH, key, word) for word in reversed(words)]


def _one(op: Op, key: bytes, *words: bytes) -> Command:
    return (Entry(op, 0, key, pack_words(words)),)


def _parse_timeout(word: bytes) -> int | Refused:
    """Return a timeout in seconds as milliseconds, rounded up."""
    value = parse_float(word)
    if value is None:
        return _NEGATIVE if is_infinite(word) else _NO_FLOAT
    product = round_float(value * 1_000)
    timeout_ms = I64_MAX + 1 if product is None else math.ceil(product)
    return timeout_ms if 0 <= timeout_ms <= I64_MAX else _NEGATIVE
