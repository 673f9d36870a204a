"""Operations on keys of any type, and on all of them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from epaxos.kv import replies
from epaxos.kv.commands.operations import NOT_AN_INTEGER, SYNTAX_ERROR, Call
from epaxos.kv.commands.registry import ALL, GENERIC, NONE, SERVER, TWO
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.keyspace.glob import matcher
from epaxos.kv.keyspace.numbers import parse_i64
from epaxos.kv.keyspace.store import NAMES, refuse

_PAGE: Final = 10
"""The number of keys on a page of SCAN, unless COUNT says otherwise."""
_CURSOR_MAX: Final = (1 << 64) - 1
_CURSOR_DIGITS: Final = 21
"""A number with this many digits is beyond every cursor."""


@GENERIC.command(Op.DEL, "del -2 1.0.0 write", ALL, raw=True)
def del_(call: Call) -> bytes:
    """Delete keys."""
    return replies.integer(sum(call.store.drop(entry.key) for entry in call.command))


GENERIC.alias(del_, "unlink -2 4.0.0 write fast", "Delete keys: the same as DEL", ALL)


@GENERIC.command(Op.EXISTS, "exists -2 1.0.0 readonly fast", ALL, raw=True)
def exists(call: Call) -> bytes:
    """Count the keys that exist."""
    return replies.integer(sum(entry.key in call.store.values for entry in call.command))


GENERIC.alias(exists, "touch -2 3.2.1 readonly fast", "Count the keys that exist: the same as EXISTS", ALL)


@GENERIC.command(0x10, "type 2 1.0.0 readonly fast")
def type_(call: Call) -> bytes:
    """Get the type of the value of a key."""
    value = call.store.values.get(call.key)
    return replies.status(b"none" if value is None else NAMES[type(value)])


@GENERIC.command(0x11, "rename 3 1.0.0 write", TWO, event=b"rename_to")
def rename(call: Call) -> bytes:
    """Rename a key."""
    _move(call, replace=True)
    return replies.OK


@GENERIC.command(0x12, "renamenx 3 1.0.0 write fast", TWO, event=b"rename_to")
def renamenx(call: Call) -> bytes:
    """Rename a key unless the new name exists."""
    return replies.integer(_move(call, replace=False))


def _move(call: Call, *, replace: bool) -> bool:
    """Rename a key. Return False if it must not replace another value and there is one."""
    source, target = call.keys
    value = call.store.values.get(source)
    if value is None:
        raise refuse(b"no such key")
    if source == target:
        return replace
    if not replace and target in call.store.values:
        return False
    end_ms = call.store.ends.get(source)
    call.store.drop(target)
    call.store.drop(source)
    call.store.put(target, value)
    if end_ms is not None:
        call.store.end_at(target, end_ms)
    return True


@SERVER.command(0x13, "dbsize 1 1.0.0 readonly fast", NONE)
def dbsize(call: Call) -> bytes:
    """Count all keys."""
    return replies.integer(len(call.store.values))


@GENERIC.command(0x15, "keys 2 1.0.0 readonly", NONE)
def keys(call: Call) -> bytes:
    """List the keys that match a pattern."""
    matches = matcher(call.words[0])
    found = (key for key in sorted(call.store.values) if matches(key) and not call.store.has_ended(key))
    return replies.array(map(replies.bulk, found))


@GENERIC.command(0x16, "randomkey 1 1.0.0 readonly", NONE)
def randomkey(call: Call) -> bytes:
    """Get some key: the first in the order of SCAN."""
    found, next_ = call.store.page(0, 1)
    while next_ and all(map(call.store.has_ended, found)):
        found, next_ = call.store.page(next_, 1)
    return replies.bulk(next((key for key in found if not call.store.has_ended(key)), None))


@SERVER.command(0x17, "flushall -1 1.0.0 write", NONE)
def flush(call: Call) -> bytes:
    """Delete all keys."""
    if call.words and (len(call.words) > 1 or call.words[0].lower() not in (b"async", b"sync")):
        raise refuse(SYNTAX_ERROR)
    call.store.clear()
    return replies.OK


SERVER.alias(flush, "flushdb -1 1.0.0 write", "Delete all keys: the same as FLUSHALL", NONE)


# ---------------------------------------------------------------------------------------------------------- scanning


class Wanted(NamedTuple):
    """The options of a scan."""

    keys: int
    match: bytes
    kind: bytes | None


@GENERIC.command(Op.SCAN, "scan -2 2.8.0 readonly", NONE)
def scan(call: Call) -> bytes:
    """List all keys page by page (MATCH, COUNT, TYPE). A key that exists all the time is returned, and none twice."""
    cursor = parse_cursor(call.words[0])
    wanted = scan_options(call.words[1:], kinds=True)
    found, next_ = call.store.page(cursor, wanted.keys)
    matches = matcher(wanted.match)
    shown = [key for key in found if matches(key) and not call.store.has_ended(key)]
    if wanted.kind is not None:
        shown = [key for key in shown if NAMES[type(call.store.values[key])] == wanted.kind]
    return scan_reply(next_, shown)


def scan_reply(next_: int, found: Sequence[bytes]) -> bytes:
    """Return a page, and where the next begins."""
    return replies.array((replies.bulk(b"%d" % next_), replies.array(map(replies.bulk, found))))


def parse_cursor(text: bytes) -> int:
    """Return a cursor as a number. Raises Refusal."""
    if not text:
        return 0
    digits = text[1:] if text[:1] in (b"+", b"-") else text
    value = int(digits.lstrip(b"0")[:_CURSOR_DIGITS] or b"0") if digits.isdigit() else _CURSOR_MAX + 1
    if value > _CURSOR_MAX:
        raise refuse(b"invalid cursor")
    return (-value if text[:1] == b"-" else value) & _CURSOR_MAX


def scan_options(words: Sequence[bytes], *, kinds: bool) -> Wanted:
    """Return the options behind the cursor. TYPE is allowed if there are `kinds`. Raises Refusal."""
    wanted = Wanted(_PAGE, b"*", None)
    for at in range(0, len(words), 2):
        option = words[at].lower()
        if at + 1 == len(words) or option not in (b"count", b"match", b"type") or (option == b"type" and not kinds):
            raise refuse(SYNTAX_ERROR)
        value = words[at + 1]
        if option == b"count":
            count = parse_i64(value)
            if count is None:
                raise refuse(NOT_AN_INTEGER)
            if count < 1:
                raise refuse(SYNTAX_ERROR)
            wanted = wanted._replace(keys=count)
        else:
            wanted = wanted._replace(match=value) if option == b"match" else wanted._replace(kind=value.lower())
    return wanted
