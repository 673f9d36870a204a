"""Keyspace notifications: what Redis publishes when a key changes.

They come from execution, at each replica for the subscribers there. Other replicas do not know of them, and no reply
depends on them.
"""

from __future__ import annotations

from typing import Final

from epaxos.kv.keyspace.channels import Channels
from epaxos.kv.keyspace.codes import Op

OF_KEY: Final = b"__keyspace@0__:"
"""The channel of the events of a key is this and the key."""
OF_EVENT: Final = b"__keyevent@0__:"
"""The channel of the keys of an event is this and the event."""
REMOVED: Final = b"del"
ENDED: Final = b"expired"

_EXPIRE: Final = dict.fromkeys((Op.EXPIRE, Op.PEXPIRE, Op.EXPIREAT, Op.PEXPIREAT, Op.GETEX), b"expire")
_SET: Final = dict.fromkeys((Op.SET, Op.SETNX, Op.SETEX, Op.MSET, Op.MSETNX), b"set")
_OTHERS: Final = {
    Op.HMSET: b"hset",
    Op.HSETNX: b"hset",
    Op.LPUSHX: b"lpush",
    Op.RPUSHX: b"rpush",
    Op.RENAME: b"rename_to",
    Op.RENAMENX: b"rename_to",
    Op.ZINCRBY: b"zincr",
}
_NAMES: Final = {op: op.name.lower().encode() for op in Op} | _EXPIRE | _SET | _OTHERS
"""Operation -> the event of a key that it has changed."""


def tell(channels: Channels, key: bytes, op: int, *, exists: bool) -> None:
    """Publish that operation `op` has changed or removed `key`."""
    event = _NAMES[Op(op)] if exists else ENDED if op == Op.SWEEP else REMOVED
    channels.notify(OF_KEY + key, event)
    channels.notify(OF_EVENT + event, key)
