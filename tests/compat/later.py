"""The command `epaxos` of a later release, with one more operation, SHOUT, which came with the newest version."""

from __future__ import annotations

from epaxos.cli import main
from epaxos.kv import replies
from epaxos.kv.commands.operations import Call
from epaxos.kv.commands.registry import operation
from epaxos.kv.parse.command_table import TABLE, Shape, Spec
from epaxos.storage.identity import NEWEST_VERSION

SHOUT = 0x7F


def shout(call: Call) -> bytes:
    """Make the value louder."""
    louder = call.value(bytes) + b"!"
    call.store.put(call.key, louder)
    return replies.bulk(louder)


if __name__ == "__main__":
    operation(SHOUT, since=NEWEST_VERSION)(shout)
    TABLE[b"shout"] = Spec("shout", 2, ("write",), (1, 1, 1), "string", "2", "Shout", Shape.ARGS, SHOUT)
    main()
