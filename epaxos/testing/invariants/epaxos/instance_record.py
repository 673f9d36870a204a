"""The durable record of an instance, for invariants that compare it with messages or decisions."""

from functools import lru_cache

from epaxos.ids import InstanceId
from epaxos.protocols.epaxos.instance import Instance, decode_record, record_key
from epaxos.protocols.interface import LogView


def stored(log: LogView, id_: InstanceId, n: int) -> Instance | None:
    """Return the durable record of `id_`, without its batch. It is shared, so only read it."""
    value = log.get(record_key(b"i", id_))
    return None if value is None else _decoded(id_, value, n)


def has_batch(log: LogView, id_: InstanceId, data: bytes) -> bool:
    """True if the durable batch of `id_` is this one."""
    return log.get(record_key(b"c", id_)) == data


@lru_cache(maxsize=1_024)
def _decoded(id_: InstanceId, value: bytes, n: int) -> Instance:
    """Replicas that agree hold the same record, and each is read more than once."""
    return decode_record(id_, value, n)
