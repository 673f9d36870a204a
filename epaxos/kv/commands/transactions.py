"""EXEC, WATCH and UNWATCH: several commands as one, if no watched key has changed.

EXEC is one command with many entries, so it has one footprint and one place in the order. The first entry's payload
says how the others belong together. One entry for every watched key follows, then the entries of every queued command.
The first entry has the key of the second, so it adds nothing to what the command touches.

A transaction that writes a key writes all of its keys. It removes those that have expired, which a read must not do.

A connection that watches a key leaves a mark on it under a name of its own (16 random bytes). Every change of the key
removes all its marks. EXEC runs its commands if it finds its marks on every key that it watches, and removes them in
any case. So it notices every command in between, from any site, and a value that was changed and changed back. The
marks of a replica that has crashed stay until their keys change.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Final

from epaxos.command import OPTIONS, READ, WHOLE, Command, Entry, writing
from epaxos.kv import replies
from epaxos.kv.commands.operations import ANY, Call, Misfit
from epaxos.kv.commands.registry import apply, keys_without, operation
from epaxos.kv.keyspace.codes import Op

WATCHER_BYTES: Final = 16
"""The length of the name of a watching connection."""

_COUNT: Final = struct.Struct("<I")


def exec_command(
    op: int, watch_op: int, watcher: bytes, watched: Sequence[bytes], queued: Sequence[Command]
) -> Command:
    """Return the command that runs all of `queued` if `watcher` still watches all of `watched`. One of them is not
    empty."""
    entries = [Entry(watch_op, 0, key, b"") for key in watched]
    for command in queued:
        entries += command
    if not all(entry.flags & READ for entry in entries):
        entries = list(writing(tuple(entries)))
    payload = watcher + b"".join(_COUNT.pack(count) for count in (len(watched), *map(len, queued)))
    first = entries[0]
    return (Entry(op, READ | first.flags & WHOLE, first.key, payload), *entries)


def split_exec(command: Command) -> tuple[Command, list[Command]]:
    """Return the entries of the watched keys of an EXEC, and its queued commands. Raises Misfit."""
    payload = command[0].payload
    if len(payload) < WATCHER_BYTES + _COUNT.size or (len(payload) - WATCHER_BYTES) % _COUNT.size:
        raise Misfit
    counts = [int(count) for (count,) in _COUNT.iter_unpack(payload[WATCHER_BYTES:])]
    if sum(counts) != len(command) - 1 or not all(counts[1:]) or any(each.op == Op.EXEC for each in command[1:]):
        raise Misfit
    watched, *queued = (command[first:end] for first, end in pairwise(accumulate(counts, initial=1)))
    return watched, queued


@operation(Op.EXEC, raw=True, options=OPTIONS)
def exec_(call: Call) -> bytes:
    """EXEC: return the replies of its commands, or a null reply if a watched key has changed."""
    store, watcher = call.store, call.command[0].payload[:WATCHER_BYTES]
    watched, queued = split_exec(call.command)
    kept = [store.unmark(key, watcher) for key in dict.fromkeys(entry.key for entry in watched)]
    if not all(kept):
        return replies.NIL_ARRAY
    outer_ms = store.now_ms
    store.advance(keys_without(WHOLE, call.command))  # one time for all, so that keys with equal TTLs end together
    try:
        return replies.array([apply(store, command) for command in queued])
    finally:
        store.now_ms = outer_ms


@operation(Op.WATCH, 1, keys=ANY)
def watch(call: Call) -> bytes:
    """WATCH: leave marks."""
    for key in call.keys:
        call.store.mark(key, call.args[0])
    return replies.OK


@operation(Op.UNWATCH, 1, keys=ANY)
def unwatch(call: Call) -> bytes:
    """UNWATCH: take them away."""
    for key in call.keys:
        call.store.unmark(key, call.args[0])
    return replies.OK


@operation(Op.SAY, 1)
def say(call: Call) -> bytes:
    """Return the reply that the command itself contains, for a queued command that needs no state."""
    return call.args[0]
