"""What a replica reports of itself to its peers, for changes of the members. A link frame carries it as a CBOR map."""

from __future__ import annotations

from typing import Any, NamedTuple

from epaxos import cbor
from epaxos.errors import ProtocolError


class Report(NamedTuple):
    """Sent with a ping whenever it has changed. Safety depends on none of it."""

    peer: str = ""
    """Its address for replicas, by its own file."""
    client: str = ""
    """Its address for clients, likewise."""
    listen: tuple[str, ...] = ()
    """`key=address` for each listen address of its table, with an empty address for a key that the table lacks."""
    links: tuple[str, ...] = ()
    """The disks to which it has a link."""
    draining: tuple[str, ...] = ()
    """The disks that it is about to remove. They drain their clients for as long as it says so."""
    is_drained: bool = False
    is_read_replica: bool = False
    executed: int | None = None
    """This field and the next eight are those of `engine.epochs.fitness.Fitness`."""
    lacks_state: bool = False
    oversized_bytes: int = 0
    is_disk_stalled: bool = False
    is_disk_full: bool = False
    lag_us: int | None = None
    behind: int = 0
    fetched_bytes: int = 0
    fetch_bytes: int = 0
    clock_ahead_us: int | None = None
    """For a learner: the skew of its clock against the voters', if that is known. Only 0.2.0 reads it."""
    settings: tuple[str, ...] = ()
    """`name=value` for each setting that replicas must share (`membership/settings.py`). No value is a secret."""
    challenge: bytes = b""
    responses: tuple[str, ...] = ()
    """With `challenge`, the replica's part in the comparison of passwords (`security/equality.py`)."""

    def encode(self) -> bytes:
        """Return the fields that differ from their defaults."""
        return cbor.dumps({key: value for key, value in self._asdict().items() if value != self._field_defaults[key]})

    @classmethod
    def decode(cls, data: bytes) -> Report:
        """Return the report in `data`, without the fields of later releases. Raises ProtocolError."""
        table = cbor.loads(data)
        if type(table) is not dict:
            raise ProtocolError("a report is not a map")
        fields: dict[str, Any] = {}
        for key in table.keys() & cls._fields:
            value, default = table[key], cls._field_defaults[key]
            if type(value) is list and all(type(each) is str for each in value):
                value = tuple(value)
            if type(value) is not (int if default is None else type(default)):
                raise ProtocolError(f"report: {key} is {value!r:.80}")
            fields[key] = value
        return cls(**fields)
