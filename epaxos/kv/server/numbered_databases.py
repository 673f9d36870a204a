"""SELECT: a step between the parser of a connection and its transactions.

There is only database 0, and some clients go on after a refused SELECT. `redis-cli -n 1 flushdb` prints the error and
then sends FLUSHDB, which would empty database 0. So such a connection runs no command on keys until `SELECT 0` or
RESET. Channels belong to no database, so it may still publish and subscribe.
"""

from collections.abc import Sequence
from typing import Final

from epaxos.kv import replies
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.keyspace.numbers import parse_i64
from epaxos.kv.parse.commands import wrong_arity
from epaxos.kv.parse.encode import NOT_AN_INTEGER
from epaxos.kv.parse.items import Blocking, Item, Local, Packed, Refused
from epaxos.kv.server.context import Client, Context
from epaxos.packing import pack_commands, unpack_commands

_ADVICE: Final = b"only database 0 exists, so use a key prefix in place of a database"
_NO_DATABASE: Final = Refused(
    replies.error(b"ERR SELECT was refused, and no command on keys runs until SELECT 0: " + _ADVICE), fatal=True
)
_MISCALLED: Final = wrong_arity("select")
_ON_KEYS: Final = frozenset(
    (b"eval", b"evalsha", b"eval_ro", b"evalsha_ro", b"watch", b"epaxos call", b"epaxos stale", b"memory usage"),
)
"""The local commands that lead to keys."""


def admit(client: Client, item: Item, secret: bytes) -> Sequence[Item]:
    """Return the items that take the place of one.

    A wrong SELECT is refused here and not when it is answered, so that it aborts a transaction. It also counts before
    the login, although `local.admit` gives the reply then.
    """
    if isinstance(item, Local) and item.args[0].lower() == b"select":
        if refusal := _refusal(item.args[1]):
            client.select(has_database=False)
            return (item if client.user is None else Refused(refusal, fatal=True),)
    elif isinstance(item, Refused) and item.reply == _MISCALLED:
        client.select(has_database=False)
    if client.has_database or client.user is None:
        return (item,)
    if isinstance(item, Packed):
        return [
            Packed(pack_commands(secret, [command]), 1) if command[0].op == Op.PUBLISH else _NO_DATABASE
            for command in unpack_commands(item.packed)
        ]
    return (_NO_DATABASE if isinstance(item, Blocking) or (isinstance(item, Local) and _is_on_keys(item)) else item,)


def select(context: Context) -> bytes:
    """Answer `SELECT 0`. `admit` has refused all others."""
    context.client.select(has_database=True)
    return replies.OK


def _refusal(arg: bytes) -> bytes | None:
    index = parse_i64(arg)
    if index is None:
        return NOT_AN_INTEGER
    if not -(1 << 31) <= index < 1 << 31:
        return replies.error(b"ERR value is out of range, value must between -2147483648 and 2147483647")
    return replies.error(b"ERR DB index is out of range: " + _ADVICE) if index else None


def _is_on_keys(item: Local) -> bool:
    name = item.args[0].lower()
    return (b" ".join(item.args[:2]).lower() if name in (b"epaxos", b"memory") else name) in _ON_KEYS
