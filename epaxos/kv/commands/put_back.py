"""The command that returns a popped element to a key with an expiry time.

The pop of the last element removes the key, and its expiry time with it. A plain push would create a key that never
ends. But if a producer has begun a new list meanwhile, the old time must not end that list.
"""

from epaxos.command import Command
from epaxos.kv.commands.operations import Call, Misfit, pack_args, unpack_args
from epaxos.kv.commands.registry import apply, operation
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.keyspace.numbers import parse_i64


def with_expiry(push: Command, expires_at_ms: int) -> Command:
    """Return the command that runs a push, and lets the key expire at this time if the push creates it."""
    (entry,) = push
    return (
        entry._replace(op=Op.PUT_BACK, payload=pack_args((b"%c" % entry.op, entry.payload, b"%d" % expires_at_ms))),
    )


def push_of(command: Command) -> Command:
    """Return the push that `with_expiry` was given. Raises Misfit."""
    args = unpack_args(command[0].payload) or []
    if len(args) != 3 or len(args[0]) != 1 or args[0][0] == Op.PUT_BACK:
        raise Misfit
    return (command[0]._replace(op=args[0][0], payload=args[1]),)


@operation(Op.PUT_BACK, 3, grows=True, since=13)
def put_back(call: Call) -> bytes:
    """Run a push, and return its reply. A key that it creates gets an expiry time."""
    expires_at_ms = parse_i64(call.args[2])
    if expires_at_ms is None or expires_at_ms < 0:
        raise Misfit
    is_new = call.key not in call.store.values
    reply = apply(call.store, push_of(call.command))
    if is_new and call.key in call.store.values:
        call.store.expires[call.key] = expires_at_ms
    return reply
