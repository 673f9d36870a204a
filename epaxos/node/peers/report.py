"""The report that a replica sends to its peers about itself, mainly for changes of the members.

`node/membership/role.py` builds and reads reports, and a control frame carries each as a CBOR map. A release ignores
the fields that it does not know, so a new field needs a default but no cluster version.
"""

from typing import Any, NamedTuple

from epaxos.errors import ProtocolError
from epaxos.runtime import cbor


class Report(NamedTuple):
    """A replica's addresses, condition and settings. It is sent with a ping if it has changed.

    The safety of consensus depends on none of the fields.
    """

    peer: str = ""
    """The sender's peer address, according to its own `cluster.toml`."""
    client: str = ""
    """The sender's client address, according to its own `cluster.toml`."""
    listen: tuple[str, ...] = ()
    """`key=address` for each listen address in the sender's table of `cluster.toml`. An unset address is empty."""
    links: tuple[str, ...] = ()
    """The disk ids of the peers to which the sender has a link in both directions."""
    disks: tuple[str, ...] = ()
    """In epoch 0: the disk id of each voter by lane, or an empty text if it is unknown. See `disk_table.py`."""
    draining: tuple[str, ...] = ()
    """The disk ids of the voters that the sender is about to remove. They drain their clients while they are listed."""
    is_drained: bool = False
    """True if the sender was asked to drain its clients, and no longer serves any."""
    is_read_replica: bool = False
    """True if the sender was started as a read replica."""
    expects_to_vote: bool = False
    """True unless the sender was started with `join`. See `node/membership/latecomers.py`."""
    executed: int | None = None
    """The number of commands that the sender has executed.

    This field and the next twelve are copied from `engine.epochs.health.ReplicaHealth`, which explains them.
    """
    lacks_state: bool = False
    oversized_bytes: int = 0
    is_disk_stalled: bool = False
    is_disk_full: bool = False
    write_us: int | None = None
    lag_us: int | None = None
    behind: int = 0
    fetched_bytes: int = 0
    fetch_bytes: int = 0
    history_from: int | None = None
    is_history_short: bool = False
    is_history_damaged: bool = False
    settings: tuple[str, ...] = ()
    """`name=value` for each setting that replicas must share (`node/membership/settings.py`). No value is a secret."""
    passwords_key: bytes = b""
    passwords_mac: bytes = b""
    """The HMAC of the sender's passwords under that key. Both are empty unless the sender requires TLS of its peers."""
    capabilities: bytes = b""
    """The commands that the sender's state machine can apply (`capabilities.py`). Empty if the machine does not say."""
    machine_version: int = 1
    """The `machine_version` of the sender's code."""
    release: bytes = b""
    """`Release.pack` for the sender's code, if its machine follows the rule of `machines/in_force.py`."""
    local_release: bytes = b""
    """The same for a machine that follows the rule of `engine/apply/releases.py`. Only `epaxos health` compares it."""
    in_force: str = ""
    """The hash of the release in force at a voter with a state. It is empty between two releases."""
    runs_calls: bool = False
    """True if that release is the sender's own."""
    usable_from: int = 0
    """The sender's first checkpoint after which all calls are of `in_force`. 0 if it can give no snapshot."""
    is_blank: bool = False
    """True if `machine_version` is above 1, the sender has run no command, and it has heard of no lower version."""
    expected: tuple[str, ...] = ()
    """Until the switch to `machine_version`: the disk ids of the replicas that are linked to this voter, or may be."""
    host: tuple[str, ...] = ()
    """`name=checksum` for traits of the sender's host (`host_check.py`)."""
    protocols: tuple[str, ...] = ()
    """The protocols that plug-in packages give the sender, besides the built-in protocols."""
    rtt_us: int = 0
    """The sender's longest round trip to a voter. It is rounded down to 10 ms, so that it seldom changes."""
    awaited_checkpoint: int = 0
    """The number of a checkpoint. The sender waits until a majority holds its snapshot, or a later snapshot."""
    is_stopping: bool = False
    """True if the sender takes no more clients, and is about to stop cleanly."""
    may_call: bool = False
    """True if the sender may still propose a call that only its release can run. A peer's last snapshot awaits that."""
    relies_on: tuple[str, ...] = ()
    """The names of the voters that must not stop yet, since the sender may pop elements. See `node/stop.py`."""
    load_ms: int = 0
    """The longest time that the sender's process has taken to load its state. It has no links during a load."""
    is_sentinel: bool = False
    """True if the sender runs with `sentinel = true`. Only then does `kv/server/sites.py` fill the next three."""
    is_healthy: bool = False
    """True if the sender is a voter that clients should use."""
    nearest: tuple[str, ...] = ()
    """The names of the voters to which the sender has measured a round trip, the nearest first."""
    stand_ins: tuple[str, ...] = ()
    """`site=replica` for each site whose clients the sender directs to a replica at another site."""

    def encode(self) -> bytes:
        """Return the fields that differ from their defaults, as a CBOR map."""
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
            if type(value) is list and {*map(type, value)} <= {str}:
                value = tuple(value)
            if type(value) is not (int if default is None else type(default)):
                raise ProtocolError(f"report: {key} is {value!r:.80}")
            fields[key] = value
        return cls(**fields)
