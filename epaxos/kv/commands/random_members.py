"""Commands that choose members at random. Every member has the same chance, and every replica chooses alike."""

from typing import Final

from epaxos.kv import replies
from epaxos.kv.commands.operations import SYNTAX_ERROR, Call
from epaxos.kv.commands.registry import HASH, SET, SORTED_SET, Undo
from epaxos.kv.commands.zsets import items_reply
from epaxos.kv.keyspace.budget import BYTES_A_STEP
from epaxos.kv.keyspace.member_table import SMALL, Members
from epaxos.kv.keyspace.numbers import I64_MAX
from epaxos.kv.keyspace.sorted_set import SortedSet
from epaxos.kv.keyspace.store import Hash, Set, refuse

_STEPS_A_DRAW: Final = 4
_COUNTED_A_STEP: Final = 4096
"""Finding a rank adds up the lengths of blocks."""


@SET.command(0x9F, "srandmember -2 1.0.0 readonly")
def srandmember(call: Call) -> bytes:
    """Get random members of a set."""
    count, _ = sample_options(call)
    return _reply(call, _choose(call, call.value(Set), count))


@SORTED_SET.command(0x89, "zrandmember -2 6.2.0 readonly", typed=True)
def zrandmember(call: Call) -> bytes:
    """Get random members of a sorted set (WITHSCORES)."""
    count, with_scores = sample_options(call, b"withscores")
    scores = call.value(SortedSet).scores
    chosen = _choose(call, scores, count)
    if not with_scores:
        return _reply(call, chosen)
    return items_reply(call, [(scores[member], member) for member in chosen], scores=True)


@HASH.command(0x2F, "hrandfield -2 6.2.0 readonly", typed=True, since=3)
def hrandfield(call: Call) -> bytes:
    """Get random fields of a hash (WITHVALUES)."""
    count, with_values = sample_options(call, b"withvalues")
    found = call.value(Hash)
    chosen = _choose(call, found, count)
    if not with_values:
        return _reply(call, chosen)
    args = map(replies.bulk, call.budget.reply([arg for field in chosen for arg in (field, found[field])]))
    return replies.array(map(replies.array, zip(args, args, strict=True)) if call.typed else args)


@SET.command(0x36, "spop -2 1.0.0 write fast", typed=True, undo=Undo.TAKEN)
def spop(call: Call) -> bytes:
    """Remove random members from a set."""
    count = call.count_to_pop()
    return pop_members(call, _choose(call, call.value(Set), count))


def pop_members(call: Call, gone: list[bytes]) -> bytes:
    """Remove these members from the set, and return the reply of SPOP."""
    reply = call.members(gone) if call.args else _reply(call, gone)
    found = call.change(Set)
    for member in gone:
        del found[member]
    if gone:
        call.store.took(call.key, found, gone)
    return reply


def sample_options(call: Call, option: bytes | None = None) -> tuple[int, bool]:
    """Return the count, and whether the command's option follows it. Raises Refusal."""
    if option is None and len(call.args) > 1:
        raise refuse(SYNTAX_ERROR)
    count = call.integer(0) if call.args else 1
    if count < -I64_MAX:
        raise refuse(b"value is out of range, value must between %d and %d" % (-I64_MAX, I64_MAX))
    rest = [arg.lower() for arg in call.args[1:]]
    if rest and rest != [option]:
        raise refuse(SYNTAX_ERROR)
    if rest and abs(count) > I64_MAX // 2:
        raise refuse(b"value is out of range")
    return count, bool(rest)


def _reply(call: Call, chosen: list[bytes]) -> bytes:
    return call.bulks(chosen) if call.args else call.bulk(chosen[0] if chosen else None)


def _choose[V](call: Call, members: Members[V], count: int) -> list[bytes]:
    """Return up to `count` distinct members, or exactly `-count` that may repeat."""
    size, below = len(members), call.store.random.below
    if count >= size or not size:
        call.budget.work(size)
        return members.at(range(size))
    call.budget.work(abs(count) * _STEPS_A_DRAW + size // _COUNTED_A_STEP)
    if size <= SMALL:  # they are sorted
        call.budget.work(sum(map(len, members)) // BYTES_A_STEP)
    if count < 0:
        return members.at([below(size) for _ in range(-count)])
    ranks: list[int] = []
    moved: dict[int, int] = {}
    for last in range(size - 1, size - 1 - count, -1):  # a Fisher-Yates shuffle that stores only the moved ranks
        drawn = below(last + 1)
        ranks.append(moved.get(drawn, drawn))
        moved[drawn] = moved.get(last, last)
    return members.at(ranks)
