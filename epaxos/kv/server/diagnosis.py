"""SLOWLOG and MEMORY USAGE: what takes the time and the memory of this replica. It answers both alone."""

from collections.abc import Mapping
from itertools import islice
from typing import Final

from epaxos.kv import replies
from epaxos.kv.keyspace.numbers import parse_i64
from epaxos.kv.parse.commands import wrong_arity
from epaxos.kv.parse.encode import NOT_AN_INTEGER, SYNTAX_ERROR
from epaxos.kv.parse.items import Item, Local
from epaxos.kv.server.context import Answer, Context
from epaxos.kv.slow_log import Slow

_SHOWN: Final = 10
"""The entries of SLOWLOG GET without a count."""
_SAMPLES: Final = 5
"""The elements that MEMORY USAGE measures without SAMPLES."""


def is_usage(item: Item) -> bool:
    """True for MEMORY USAGE. It looks at the state at once, so its connection waits for the earlier replies first."""
    return type(item) is Local and item.args[0].lower() == b"memory" and item.args[1].lower() == b"usage"


def _usage(context: Context) -> bytes:
    key, *options = context.args[2:]
    if options and (len(options) != 2 or options[0].lower() != b"samples"):
        return SYNTAX_ERROR
    samples = parse_i64(options[1]) if options else _SAMPLES
    if samples is None or samples < 0:
        return NOT_AN_INTEGER if samples is None else SYNTAX_ERROR
    size = context.server.usage(key, samples)
    return replies.null(context.client.dialect) if size is None else replies.integer(size)


def _get(context: Context) -> bytes:
    if len(context.args) > 3:
        return wrong_arity("slowlog|get")
    count = parse_i64(context.args[2]) if len(context.args) == 3 else _SHOWN
    if count is None or count < -1:
        return replies.error(b"ERR count should be greater than or equal to -1")
    return replies.array(map(_entry, islice(context.server.slow_log.entries, None if count == -1 else count)))


def _entry(slow: Slow) -> bytes:
    numbers = map(replies.integer, (slow.number, slow.at_s, slow.took_us))
    client = map(replies.bulk, (slow.address, slow.name))
    return replies.array((*numbers, replies.array(map(replies.bulk, slow.words)), *client))


def _reset(context: Context) -> bytes:
    context.server.slow_log.entries.clear()
    return replies.OK


ANSWERS: Final[Mapping[bytes, Answer]] = {
    b"memory|usage": _usage,
    b"slowlog|get": _get,
    b"slowlog|len": lambda context: replies.integer(len(context.server.slow_log.entries)),
    b"slowlog|reset": _reset,
}
"""The answers, as in `local.py`."""
