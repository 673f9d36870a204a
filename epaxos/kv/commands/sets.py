"""Operations on sets. SMEMBERS and SPOP take the members in the order of their arrival."""

from __future__ import annotations

from itertools import islice

from epaxos.kv import replies
from epaxos.kv.commands.keys import parse_cursor, scan_options, scan_reply
from epaxos.kv.commands.operations import SYNTAX_ERROR, Call
from epaxos.kv.commands.registry import SET, TWO, Undo
from epaxos.kv.keyspace.glob import matcher
from epaxos.kv.keyspace.store import Set, refuse


@SET.command(0x30, "sadd -3 1.0.0 write denyoom fast", undo=Undo.MEMBERS)
def sadd(call: Call) -> bytes:
    """Add members to a set. Return how many members are new."""
    found = call.store.need(call.key, Set)
    before = len(found)
    found.update(dict.fromkeys(call.words))
    if len(found) > before:
        call.store.touch(call.key)
    return replies.integer(len(found) - before)


@SET.command(0x31, "srem -3 1.0.0 write fast", undo=Undo.MEMBERS)
def srem(call: Call) -> bytes:
    """Remove members from a set. Return how many members went."""
    found = call.change(Set)
    before = len(found)
    for member in call.words:
        found.pop(member, None)
    if len(found) < before:
        call.store.shrunk(call.key, found)
    return replies.integer(before - len(found))


@SET.command(0x32, "sismember 3 1.0.0 readonly fast")
def sismember(call: Call) -> bytes:
    """Check whether a set has a member."""
    return replies.integer(call.words[0] in call.value(Set))


@SET.command(0x33, "smismember -3 6.2.0 readonly fast")
def smismember(call: Call) -> bytes:
    """Check which members a set has."""
    found = call.value(Set)
    return replies.array(replies.integer(member in found) for member in call.words)


@SET.command(0x34, "smembers 2 1.0.0 readonly", typed=True)
def smembers(call: Call) -> bytes:
    """Get all members of a set."""
    return replies.members(list(call.value(Set)), 3 if call.typed else 2)


@SET.command(0x35, "scard 2 1.0.0 readonly fast")
def scard(call: Call) -> bytes:
    """Count the members of a set."""
    return replies.integer(len(call.value(Set)))


@SET.command(0x36, "spop -2 1.0.0 write fast", typed=True)
def spop(call: Call) -> bytes:
    """Remove the members that came first."""
    if len(call.words) > 1:
        raise refuse(SYNTAX_ERROR)
    if not call.words:
        gone = _pop(call, 1)
        return replies.bulk(gone[0]) if gone else replies.NIL
    outside = b"value is out of range, must be positive"
    count = call.integer(0, outside)
    if count < 0:
        raise refuse(outside)
    return replies.members(_pop(call, count), 3 if call.typed else 2)


def _pop(call: Call, count: int) -> list[bytes]:
    found = call.change(Set)
    gone = list(islice(found, min(count, len(found))))
    for member in gone:
        del found[member]
    if gone:
        call.store.shrunk(call.key, found)
    return gone


@SET.command(0x3F, "smove 4 1.0.0 write fast", TWO, since=2)
def smove(call: Call) -> bytes:
    """Move a member to another set."""
    source, target = call.keys
    found = call.change(Set)
    if not found:
        return replies.integer(0)
    there, member = call.store.get(target, Set), call.words[0]
    if member not in found or source == target:
        return replies.integer(member in found)
    del found[member]
    call.store.shrunk(source, found)
    if there is None or member not in there:
        call.store.need(target, Set)[member] = None
        call.store.touch(target)
    return replies.integer(1)


@SET.command(0x37, "sscan -3 2.8.0 readonly")
def sscan(call: Call) -> bytes:
    """List the members of a set (MATCH, COUNT)."""
    parse_cursor(call.words[0])
    found = call.store.get(call.key, Set)
    if found is None:
        return scan_reply(0, ())
    matches = matcher(scan_options(call.words[1:], kinds=False).match)
    return scan_reply(0, [member for member in found if matches(member)])
