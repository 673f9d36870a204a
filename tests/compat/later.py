"""The command `epaxos` of a later release: it has one more operation, SHOUT, which came with cluster version 2."""

from __future__ import annotations

from epaxos.cli import main
from epaxos.kv import replies
from epaxos.kv.commands.operations import Call, Operation
from epaxos.kv.machine import OPERATIONS
from epaxos.kv.parse.table import TABLE, Shape, Spec

SHOUT = 0x7E


def shout(call: Call) -> bytes:
    """Make the value louder."""
    louder = call.value(bytes) + b"!"
    call.store.put(call.key, louder)
    return replies.bulk(louder)


if __name__ == "__main__":
    OPERATIONS[SHOUT] = Operation(shout, since=2)
    TABLE[b"shout"] = Spec("shout", 2, ("write",), (1, 1, 1), "string", "2", "Shout", Shape.WORDS, SHOUT)
    main()
