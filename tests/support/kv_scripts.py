"""Lua scripts as commands of the key-value machine."""

from epaxos.command import READ, Command, Entry
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.keyspace.codes import Op


def evaluated(source: str, *keys: bytes, args: tuple[bytes, ...] = (), op: int = Op.EVAL) -> Command:
    payload = pack_args((source.encode(), b"%d" % len(keys), *keys, *args))
    flags = READ if op == Op.EVAL_RO or not keys else 0
    return tuple(Entry(op, flags, key, b"" if i else payload) for i, key in enumerate(keys or (b"",)))


VOCABULARY = """help k s 0 1 -1 * + - $ > ( [a 0-0 count block match limit ex px nx xx get id create info stream
    groups withscores weights store left right before by maxlen ~ = minid setname load exists a b nan inf 1.5"""
