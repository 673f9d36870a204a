"""A command on the whole state, confined to key prefixes.

The prefixes travel in the log. So the result does not depend on the users that each replica has in its file.
"""

from epaxos.command import OPTIONS, WHOLE, Command, Entry
from epaxos.kv.commands.operations import Call, Misfit, pack_args, unpack_args
from epaxos.kv.commands.registry import apply, operation
from epaxos.kv.keyspace.access_rules import Prefixes
from epaxos.kv.keyspace.codes import Op


def confined(entry: Entry, prefixes: Prefixes) -> Command:
    """Return the command that runs the only entry of another one within these prefixes."""
    return (entry._replace(op=Op.WITHIN, payload=pack_args((bytes((entry.op,)), entry.payload, *prefixes))),)


def inner(entry: Entry) -> Entry:
    """Return the entry that `confined` was given. Raises Misfit."""
    args = unpack_args(entry.payload) or []
    if len(args) < 3 or len(args[0]) != 1 or args[0][0] == Op.WITHIN or not entry.flags & WHOLE:
        raise Misfit
    return entry._replace(op=args[0][0], payload=args[1])


@operation(Op.WITHIN, -4, grows=True, since=3, timed=True, options=OPTIONS)
def within(call: Call) -> bytes:
    """Run SCAN, KEYS or a script for a user with key prefixes."""
    call.store.prefixes = tuple(call.args[2:])
    try:
        return apply(call.store, (inner(call.command[0]),))
    finally:
        call.store.prefixes = ()
