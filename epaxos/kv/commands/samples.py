"""SRANDMEMBER and ZRANDMEMBER: members that Redis would choose at random, and that every replica must choose alike.

They are the first in the order of the set. Redis repeats members if the count is negative, and so does this.
"""

from __future__ import annotations

from itertools import cycle, islice

from epaxos.kv import replies
from epaxos.kv.commands.operations import SYNTAX_ERROR, Call
from epaxos.kv.commands.registry import SET, SORTED_SET
from epaxos.kv.commands.zsets import items_reply
from epaxos.kv.keyspace.numbers import I64_MAX
from epaxos.kv.keyspace.sorted_set import Item, SortedSet
from epaxos.kv.keyspace.store import MAX_VALUE_BYTES, Set, refuse


@SET.command(0x9F, "srandmember -2 1.0.0 readonly", since=2)
def srandmember(call: Call) -> bytes:
    """Get the members that came first."""
    if not call.words:
        return replies.bulk(next(iter(call.value(Set)), None))
    if len(call.words) > 1:
        raise refuse(SYNTAX_ERROR)
    count = _count(call)
    chosen = _choose([(1.0, member) for member in islice(call.value(Set), abs(count))], count)
    return items_reply(call, chosen, scores=False)


@SORTED_SET.command(0x89, "zrandmember -2 6.2.0 readonly", typed=True, since=2)
def zrandmember(call: Call) -> bytes:
    """Get the members with the lowest scores (WITHSCORES)."""
    if not call.words:
        return replies.bulk(next((member for _, member in call.value(SortedSet)), None))
    count = _count(call)
    scores = len(call.words) == 2 and call.words[1].lower() == b"withscores"
    if len(call.words) > 1 and not scores:
        raise refuse(SYNTAX_ERROR)
    if scores and abs(count) > I64_MAX // 2:
        raise refuse(b"value is out of range")
    found = call.value(SortedSet)
    return items_reply(call, _choose(found.items(range(len(found))[: abs(count)]), count), scores=scores)


def _count(call: Call) -> int:
    count = call.integer(0)
    if count < -I64_MAX:
        raise refuse(b"value is out of range, value must between %d and %d" % (-I64_MAX, I64_MAX))
    return count


def _choose(first: list[Item], count: int) -> list[Item]:
    """Return the first items, again and again if the count is negative."""
    if count >= 0 or not first:
        return first
    longest = max(len(member) for _, member in first)
    if -count > len(first) and -count * (longest + 32) > MAX_VALUE_BYTES:
        raise refuse(b"value is out of range")
    return list(islice(cycle(first), -count))
