"""Encoders of commands whose entries do not follow from their shape."""

from collections.abc import Container, Sequence
from typing import Final, NamedTuple

from epaxos.command import READ, Command, Entry
from epaxos.kv import replies
from epaxos.kv.commands import expiry, operations, publishing, strings
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.commands.registry import NONE, PUBSUB, STRING, Shape
from epaxos.kv.keyspace.channels import CHANNEL, SHARD
from epaxos.kv.keyspace.codes import INCREMENT, SET_GET, SET_NX, SET_XX, Op
from epaxos.kv.keyspace.numbers import I64_MAX, I64_MIN, parse_i64
from epaxos.kv.parse.items import Refused

NOT_AN_INTEGER: Final = replies.error(b"ERR " + operations.NOT_AN_INTEGER)
SYNTAX_ERROR: Final = replies.error(b"ERR " + operations.SYNTAX_ERROR)
_NO_SUCH_DECREMENT: Final = replies.error(b"ERR decrement would overflow")

_SET_FLAGS: Final = {b"nx": SET_NX, b"xx": SET_XX, b"get": SET_GET}
_ENDING_FLAGS: Final = {SET_NX: expiry.NX, SET_XX: expiry.XX, SET_GET: expiry.GET}
"""Maps the flags of a plain SET to those of a SET that gives the key an expiry time."""


@STRING.encoder(strings.set_, "set -3 1.0.0 write denyoom", shape=Shape.KEY_VALUE)
def set_(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Set the value of a key (NX, XX, GET, EX, PX, EXAT, PXAT, KEEPTTL)."""
    if len(args) == 3:
        return (Entry(op, flags, args[1], args[2]),)
    found = _end_options(args[3:], b"keepttl", _SET_FLAGS)
    if found is None or found.others >= {b"nx", b"xx"}:
        return Refused(SYNTAX_ERROR)
    options = sum(_SET_FLAGS[option] for option in found.others)
    if found.clock is None:
        return (Entry(op, flags | options, args[1], args[2]),)
    ending = sum(bit for option, bit in _ENDING_FLAGS.items() if options & option)
    if found.clock == b"keepttl":
        return _ending(args[1], args[2], expiry.SET_FORM.pack(ending, expiry.KEEP, 0))
    return _set_until(b"set", args[1], args[2], found.clock, found.number, ending)


@STRING.encoder(expiry.setex, "setex 4 2.0.0 write denyoom")
def setex(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Set the value of a key that expires in some seconds."""
    return _set_until(b"setex", args[1], args[3], b"ex", args[2], 0)


@STRING.encoder(expiry.setex, "psetex 4 2.6.0 write denyoom")
def psetex(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Set the value of a key that expires in some milliseconds."""
    return _set_until(b"psetex", args[1], args[3], b"px", args[2], 0)


@STRING.encoder(expiry.getex, "getex -2 6.2.0 write fast")
def getex(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Get the value of a key and set its expiry (EX, PX, EXAT, PXAT, PERSIST)."""
    found = _end_options(args[2:], b"persist", ())
    if found is None:
        return Refused(SYNTAX_ERROR)
    if found.clock is None:
        return (Entry(Op.GET, READ, args[1], b""),)
    arguments = [found.clock] if found.clock == b"persist" else [found.clock, found.number]
    return (Entry(op, flags, args[1], pack_args(arguments)),)


class _EndOptions(NamedTuple):
    clock: bytes | None
    """The option that says when the key expires, in lower case."""
    number: bytes
    others: set[bytes]


def _end_options(args: Sequence[bytes], alone: bytes, others: Container[bytes]) -> _EndOptions | None:
    """Return the options of SET or GETEX, or None for a syntax error. `alone` is the one without a number."""
    clock, number, found = None, b"", set()
    each = iter(args)
    for arg in each:
        option = arg.lower()
        if option in others:
            found.add(option)
            continue
        if (option != alone and option not in expiry.CLOCKS) or clock not in (None, option):
            return None
        clock = option
        if option != alone:
            following = next(each, None)
            if following is None:
                return None
            number = following
    return _EndOptions(clock, number, found)


def _set_until(name: bytes, key: bytes, value: bytes, clock: bytes, number: bytes, options: int) -> Command | Refused:
    """Return the command `name`, which gives a key its value and its expiry time."""
    count = parse_i64(number)
    if count is None:
        return Refused(NOT_AN_INTEGER)
    unit_ms, from_now = expiry.CLOCKS[clock]
    if count <= 0 or count * unit_ms > I64_MAX:
        return Refused(expiry.invalid(name).reply)
    how = expiry.SET_NAMES.index(name) if from_now else expiry.AT
    return _ending(key, value, expiry.SET_FORM.pack(options, how, count * unit_ms))


def _ending(key: bytes, value: bytes, form: bytes) -> Command:
    return (Entry(Op.SETEX, 0, key, pack_args((value, form))),)


@STRING.encoder(strings.incrby, "incrby 3 1.0.0 write denyoom fast")
def incrby(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Increment the integer value of a key."""
    increment = parse_i64(args[2])
    if increment is None:
        return Refused(NOT_AN_INTEGER)
    return (Entry(op, flags, args[1], INCREMENT.pack(increment)),)


@STRING.encoder(strings.incrby, "decrby 3 1.0.0 write denyoom fast")
def decrby(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Decrement the integer value of a key."""
    decrement = parse_i64(args[2])
    if decrement is None:
        return Refused(NOT_AN_INTEGER)
    if decrement == I64_MIN:
        return Refused(_NO_SUCH_DECREMENT)
    return (Entry(op, flags, args[1], INCREMENT.pack(-decrement)),)


@PUBSUB.encoder(publishing.publish, "publish 3 2.0.0 pubsub loading stale fast", NONE)
def publish(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """Send a message to the subscribers of a channel, at all sites."""
    return (Entry(op, flags, CHANNEL + args[1], pack_args(args[2:])),)


@PUBSUB.encoder(publishing.publish, "spublish 3 7.0.0 pubsub loading stale fast")
def spublish(op: int, flags: int, args: Sequence[bytes]) -> Command | Refused:
    """PUBLISH for channels that no pattern matches."""
    return (Entry(op, flags, SHARD + args[1], pack_args(args[2:])),)
