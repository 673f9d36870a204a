"""The format of the handshake between replicas, and the rules for accepting a peer. This module does no I/O.

`handshake.py` exchanges these bytes, and `rollback_check.py` applies the rules.

Each end sends a hello, reads the other's, and answers it with a verdict. Frames follow only if both verdicts accept.
Hello and verdict have the same form in every version, so that two releases that share no version can still tell each
other so::

    hello   = 8 bytes magic | u16 lowest version | u16 highest version | u16 body length | body    (little-endian)
    verdict = u16 text length | text                        (no text: accepted; otherwise UTF-8, why not)

The body is a CBOR map from names to values. A release ignores the names that it does not know. If the map has the name
`checksum`, that is the last one, and its value is the CRC-32 of all bytes of the hello before it.

A hello also carries the sender's records of the members' disks. So a replica learns from any peer that its own data is
an older copy (`outdated`). The hello names the cluster versions that the sender knows, too (`cluster_version.py`). The
hello of a release that is too old may lack the names in `_LATER`. It is still read, so that it can be refused with a
reason, and since it may prove a rollback, or that the cluster exists.

`configuration`, `address` and `met` are sent once the cluster has formed (`RollbackCheck.is_formed`).
`replica`, `n` and `protocol` always describe epoch 0. A disk that joined later has the protocol `JOINED`.
"""

import hashlib
import struct
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from epaxos.engine.epochs.configuration import CONFIGURATION_BYTES, Configuration
from epaxos.errors import ProtocolError
from epaxos.ids import MemberId, initial_member_id
from epaxos.messages import MAX_U64, WIRE_VERSION
from epaxos.net.frames import CHECKSUM_BYTES, verify, with_checksum
from epaxos.quorums import MAX_REPLICAS
from epaxos.runtime import cbor
from epaxos.storage.identity import (
    FIRST_VERSION,
    LOST,
    MACHINE_KEY_VALUE,
    MACHINE_UNNAMED,
    DiskHistory,
    PeerRecord,
    is_disk,
)

MAGIC: Final = b"EPaxos\r\n"
PREFIX: Final = struct.Struct("<8sHHH")
VERDICT: Final = struct.Struct("<H")
LOWEST_VERSION: Final = WIRE_VERSION
CONFLICT_VERSION: Final = 1
"""The version of the function that decides which commands conflict (`command.py`). All members must have the same."""
JOINED: Final = "(joined)"
"""The value of `Hello.protocol` for a replica that is not an initial member."""
MAX_BODY_BYTES: Final = CONFIGURATION_BYTES + 8192
MAX_ADDRESS_CHARS: Final = 300
MAX_TEXT_BYTES: Final = 512
MAX_NAME_CHARS: Final = 64
FINGERPRINT_BYTES: Final = 8
_SEEN: Final = struct.Struct("<4sIQQ")
_DISK_SHOWN: Final = 4
_MET: Final = struct.Struct("<16sIQQ")


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """The first message on a connection: the sender's identity, its versions, and its records of the members' disks."""

    lowest: int = LOWEST_VERSION
    """The lowest wire version that the sender speaks."""
    highest: int = WIRE_VERSION
    """The highest wire version that the sender speaks."""
    cluster: str
    """The name of the cluster."""
    replica: MemberId
    """The sender's lane in epoch 0, or 0 if it is not an initial member."""
    name: str
    """The sender's name in `cluster.toml`."""
    disk: str
    """The id of the sender's disk. A replica with another disk lacks the votes that were cast under its name."""
    incarnation: int
    """The number of the sender's current incarnation, from 1."""
    n: int
    """The number of initial members."""
    protocol: str
    """The protocol of epoch 0, or `JOINED`."""
    conflict: int = CONFLICT_VERSION
    """The sender's `CONFLICT_VERSION`."""
    secret: bytes
    """A fingerprint of the secret with which keys are hashed. Equal secrets have equal fingerprints."""
    life: int = 0
    """The random token of the sender's incarnation (`PeerRecord.life`)."""
    reached: int = 0
    """The number of write batches that are durable on the sender's disk (`PeerRecord.reached`)."""
    seen: bytes = b""
    """The sender's records of the initial members' disks, in the format of `encode_seen`."""
    newest: int = FIRST_VERSION
    """The highest cluster version that the sender's release knows."""
    agreed: int = FIRST_VERSION
    """The cluster version that the sender has agreed to (`PeerRecord.agreed`)."""
    cluster_id: str = ""
    """The id of the sender's cluster (`Owner.cluster_id`). An initial member of an older release sends none."""
    machine: str = ""
    """The name of the sender's state machine (`Owner.machine`)."""
    address: str = ""
    """The sender's peer address, according to its own `cluster.toml`."""
    configuration: Configuration | None = None
    """The configuration of the last epoch that the sender has entered, or None if it sends none."""
    met: bytes = b""
    """The sender's records of the disks that `seen` does not cover, in the format of `encode_met`."""

    unreached: tuple[str, ...] = ()
    """While the sender has no `proposal` for a new cluster: the voters that it has not heard (`bootstrap.py`)."""
    proposal: str = ""
    """The id that the sender proposes or has stored for a new cluster, until that cluster begins."""
    expands_zstd: bool = False
    """True if the sender can read compressed messages (`net/compression.py`). Its Python may lack zstd."""

    @property
    def is_waiting(self) -> bool:
        """True if the sender links with no peer, because its cluster has not begun."""
        return bool(self.unreached or self.proposal)

    @property
    def is_initial_member(self) -> bool:
        """True if the sender's disk was a voter of epoch 0, or wants to be one."""
        return self.protocol != JOINED

    @property
    def is_voter(self) -> bool:
        """True if the sender votes in the last epoch that it has entered."""
        if self.configuration is None:
            return self.is_initial_member
        return any(each.disk == self.disk for each in self.configuration.voters)

    @property
    def home(self) -> str:
        """The id of the sender's cluster, or an empty text if it has not found one yet (`Owner.home`)."""
        has_begun = self.is_initial_member and (self.n == 1 or bool(disks_seen(self)))
        return self.cluster_id or (self.cluster if has_begun else "")

    @property
    def epoch(self) -> int:
        """The last epoch that the sender has entered, or 0 if the hello has no configuration."""
        return 0 if self.configuration is None else self.configuration.epoch

    @property
    def key(self) -> str:
        """The key under which `PeerRecords` stores the sender: an initial member's name, or otherwise `joined_key`."""
        return self.name if self.is_initial_member else joined_key(self.name, self.disk)

    @property
    def disk_seen(self) -> PeerRecord:
        """The record of the sender's disk that its peers store for the rollback check."""
        return PeerRecord(self.disk, self.incarnation, self.life, self.reached, self.agreed)


def joined_key(name: str, disk: str) -> str:
    """Return `Hello.key` for a disk that joined. Several disks may have had its name."""
    return f"{name}@{disk}"


def join_option(machine: str) -> str:
    """Return the option that starts a replica of this `Hello.machine` as a learner, for the advice in an error."""
    return "--join" if machine in ("", MACHINE_KEY_VALUE) else "`join=True` (or --join, if `epaxos run` starts it)"


def disks_of(configuration: Configuration | None) -> dict[MemberId, str]:
    """Return member id -> disk for the present and past voters, as far as the configuration knows them."""
    if configuration is None:
        return {}
    pairs = (*configuration.past, *((voter.id, voter.disk) for voter in configuration.voters))
    return {member: disk for member, disk in pairs if disk}


def fingerprint(secret: bytes) -> bytes:
    """Return 8 bytes that show whether two replicas hold the same secret, without revealing it."""
    return hashlib.blake2b(secret, digest_size=FINGERPRINT_BYTES, person=b"epaxos handshake").digest()


# ------------------------------------------------------------------------------------------------------ the codec


def encode_hello(hello: Hello) -> bytes:
    """Return the bytes of a hello, with its prefix."""
    table = {name: getattr(hello, name) for name in (*_CHECKS, *_LATER)}
    table |= {name: value for name in _OPTIONAL if (value := getattr(hello, name))}
    if hello.configuration is not None:
        table["configuration"] = hello.configuration.encode()
    body = cbor.dumps({**table, "checksum": bytes(CHECKSUM_BYTES)})
    data = PREFIX.pack(MAGIC, hello.lowest, hello.highest, len(body)) + body
    return with_checksum(data[:-CHECKSUM_BYTES])


def body_length(prefix: bytes) -> int:
    """Return the length in bytes of the body that follows a hello's prefix. Raises ProtocolError."""
    magic, _, _, length = PREFIX.unpack(prefix)
    if magic != MAGIC:
        shown = magic[:4] if magic.upper().startswith(b"AUTH") else magic  # do not log the password that follows
        raise ProtocolError(f"not a replica: its first bytes are {shown!r}")
    if not 1 <= length <= MAX_BODY_BYTES:
        raise ProtocolError(f"a hello of {length} bytes; at most {MAX_BODY_BYTES} are allowed")
    return int(length)


def decode_hello(prefix: bytes, body: bytes) -> Hello:
    """Decode a hello whose prefix has passed `body_length`. Raises ProtocolError, which names the invalid field."""
    _, lowest, highest, _ = PREFIX.unpack(prefix)
    if not lowest <= highest:
        raise ProtocolError(f"hello: versions {lowest} to {highest} are none")
    table = cbor.loads(body)
    if type(table) is not dict:
        raise ProtocolError("hello: not a map")
    if "checksum" in table:
        verify(prefix + body, "the hello")
    for name, allowed in _CHECKS.items():
        if name not in table or not allowed(table[name]):
            raise ProtocolError(f"hello: {name} is {table.get(name)!r:.80}")
    said = {name: table[name] for name in (*_CHECKS, *_LATER, *_OPTIONAL) if name in table}
    for name, allowed in (*_LATER.items(), *_OPTIONAL.items()):
        if name in said and not allowed(said[name]):
            raise ProtocolError(f"hello: {name} is {said[name]!r:.80}")
    if "unreached" in said:
        said["unreached"] = tuple(said["unreached"])
    if "configuration" in said:
        said["configuration"] = Configuration.decode(said["configuration"])
    return Hello(lowest=lowest, highest=highest, **said)


def encode_seen(seen: Iterable[PeerRecord | None]) -> bytes:
    """Encode the records of the initial members' disks, by lane, for `Hello.seen`.

    A record takes 24 bytes, and holds only the first 4 bytes of the disk id. An initial member that was never met is
    zeros.
    """
    return b"".join(
        bytes(_SEEN.size)
        if each is None
        else _SEEN.pack(bytes.fromhex(each.disk)[:_DISK_SHOWN], each.life, each.incarnation, each.reached)
        for each in seen
    )


def encode_met(met: Iterable[PeerRecord]) -> bytes:
    """Encode records of disks for `Hello.met`. A record takes 36 bytes, of which 16 are the disk id."""
    return b"".join(_MET.pack(bytes.fromhex(each.disk), each.life, each.incarnation, each.reached) for each in met)


def disks_seen(theirs: Hello) -> dict[MemberId, str]:
    """Return a prefix of the disk id of each initial member of which a peer has a record."""
    records = (_SEEN.unpack_from(theirs.seen, lane * _SEEN.size) for lane in range(len(theirs.seen) // _SEEN.size))
    return {
        initial_member_id(lane): disk.hex() for lane, (disk, _, incarnation, _) in enumerate(records) if incarnation
    }


def _seen_of(theirs: Hello, disk_history: DiskHistory, me: MemberId | None) -> PeerRecord | None:
    """Return the peer's record of this replica, whose lane as an initial member is `me`, or None if the peer has none.

    If the record names another disk than this replica's, it holds only the first 4 bytes of that id.
    """
    for disk, token, incarnation, reached in _MET.iter_unpack(theirs.met):
        if disk.hex() == disk_history.disk:
            return PeerRecord(disk_history.disk, incarnation, token, reached)
    if me is None or len(theirs.seen) < (me + 1) * _SEEN.size:
        return None
    disk, token, incarnation, reached = _SEEN.unpack_from(theirs.seen, me * _SEEN.size)
    if not incarnation:
        return None
    return PeerRecord(
        disk_history.disk if disk_history.disk.startswith(disk.hex()) else disk.hex(), incarnation, token, reached
    )


def encode_verdict(why_not: str = "") -> bytes:
    """Return the bytes of a verdict. An empty `why_not` accepts the hello."""
    text = why_not.encode()[:MAX_TEXT_BYTES]
    return VERDICT.pack(len(text)) + text


def verdict_length(prefix: bytes) -> int:
    """Return the length in bytes of the text that follows a verdict's prefix. Raises ProtocolError."""
    (length,) = VERDICT.unpack(prefix)
    if length > MAX_TEXT_BYTES:
        raise ProtocolError(f"a verdict of {length} bytes; at most {MAX_TEXT_BYTES} are allowed")
    return int(length)


def decode_verdict(text: bytes) -> str:
    """Return the peer's reason for a refusal, with unprintable characters replaced. An empty text means acceptance."""
    shown = text.decode(errors="replace")
    return "".join(char if char.isprintable() else "?" for char in shown)


def _name(value: Any) -> bool:
    return isinstance(value, str) and 1 <= len(value) <= MAX_NAME_CHARS and value.isprintable()


def _integer(low: int, high: int) -> Callable[[Any], bool]:
    return lambda value: type(value) is int and low <= value <= high


_CHECKS: Final[Mapping[str, Callable[[Any], bool]]] = {
    "cluster": _name,
    "replica": _integer(0, MAX_REPLICAS - 1),
    "name": _name,
    "disk": is_disk,
    "incarnation": _integer(1, MAX_U64),
    "n": _integer(1, MAX_REPLICAS),
    "protocol": _name,
    "conflict": _integer(0, MAX_U64),
    "secret": lambda value: isinstance(value, bytes) and len(value) == FINGERPRINT_BYTES,
}
"""The required names of a hello's body, in the order of encoding, each with the check of its value."""

_LATER: Final[Mapping[str, Callable[[Any], bool]]] = {
    "life": _integer(0, (1 << 32) - 1),
    "reached": _integer(0, MAX_U64),
    "seen": lambda value: isinstance(value, bytes) and len(value) <= MAX_REPLICAS * _SEEN.size,
    "newest": _integer(FIRST_VERSION, MAX_U64),
    "agreed": _integer(FIRST_VERSION, MAX_U64),
}
"""The names that only a too old release omits, each with the check of its value."""

_OPTIONAL: Final[Mapping[str, Callable[[Any], bool]]] = {
    "cluster_id": _name,
    "machine": _name,
    "address": lambda value: isinstance(value, str) and len(value) <= MAX_ADDRESS_CHARS,
    "configuration": lambda value: isinstance(value, bytes),
    "met": lambda value: isinstance(value, bytes) and len(value) % _MET.size == 0,
    "unreached": lambda value: type(value) is list and len(value) <= MAX_REPLICAS and all(map(_name, value)),
    "proposal": _name,
    "expands_zstd": lambda value: type(value) is bool,
}
"""The names that are left out while their values are empty, each with the check of its value."""


# ------------------------------------------------------------------------------------------------------ the checks


def refusal_reason(
    mine: Hello,
    theirs: Hello,
    *,
    names: tuple[str, ...],
    expected: str | None,
    known: PeerRecord | None,
) -> str:
    """Return why the replica with the hello `mine` refuses `theirs`, or an empty text if it accepts.

    `names` are the initial members' names by lane. `expected` is the name of the replica that was dialed, or None on an
    inbound connection. `known` is the stored record of the peer. A peer without a record is taken at its word.
    """
    if why_not := foreign(mine, theirs):
        return why_not
    if mine.home and theirs.home and mine.home != theirs.home:
        return (
            f"{_differ('cluster_id', mine.home, theirs.home)}. A restore begins a new cluster, and so does a start of "
            "all voters on empty directories. Stop the replicas of the cluster that you do not want"
        )
    are_initial_members = mine.is_initial_member and theirs.is_initial_member
    if why_not := between_initial_members(mine, theirs, names) if are_initial_members else _with_joined(mine, theirs):
        return why_not
    machines = {mine.machine, theirs.machine} - {""}
    if len(machines) > 1 and (MACHINE_KEY_VALUE in machines or MACHINE_UNNAMED not in machines):
        return _differ("state machine", mine.machine, theirs.machine)
    if expected not in (None, theirs.name):
        return f"{expected} was called, {theirs.name} answered"
    if known is None or theirs.disk != known.disk:  # `disk_table.py` refuses another disk
        return ""
    if theirs.incarnation < known.incarnation:
        return (
            f"incarnation {theirs.incarnation} of {theirs.name} is over: {known.incarnation} was seen. Either it runs "
            "twice, or on an old copy of its data, which must not be used"
        )
    if theirs.newest < known.agreed:
        return (
            f"{theirs.name} had agreed to cluster version {known.agreed}, which its release does not know: it runs on "
            "an old copy of its data, which must not be used"
        )
    return ""


def foreign(mine: Hello, theirs: Hello) -> str:
    """Return why two replicas cannot be in one cluster, whatever its members are, or an empty text if they can."""
    if max(mine.lowest, theirs.lowest) > min(mine.highest, theirs.highest):
        return _differ("wire versions", f"{mine.lowest}-{mine.highest}", f"{theirs.lowest}-{theirs.highest}")
    for name, what in _EQUAL.items():
        if getattr(mine, name) != getattr(theirs, name):
            return _differ(what, getattr(mine, name), getattr(theirs, name))
    return "" if mine.secret == theirs.secret else "the secrets of the two configurations differ"


def between_initial_members(mine: Hello, theirs: Hello, names: tuple[str, ...]) -> str:
    """Return why two initial members cannot link, or an empty text. They must agree on the configuration of epoch 0."""
    if mine.n != theirs.n:
        return (
            f"{_differ('number of replicas', mine.n, theirs.n)}. To add a replica, start it with "
            f"{join_option(mine.machine)}. A directory keeps the number with which it first met a peer: if that was "
            "wrong, and the replica has never served, move the directory aside"
        )
    if mine.protocol != theirs.protocol:
        return _differ("protocol", mine.protocol, theirs.protocol)
    if not mine.home and theirs.configuration is not None and not theirs.epoch and theirs.configuration.names != names:
        return _differ("voters", " ".join(names), " ".join(theirs.configuration.names))
    if theirs.replica >= mine.n or theirs.name != names[theirs.replica]:
        here = names[theirs.replica] if theirs.replica < mine.n else "not configured"
        return f"replica {theirs.replica} is {here} here, {theirs.name} there"
    return f"both ends are {mine.name}" if theirs.replica == mine.replica else ""


def _with_joined(mine: Hello, theirs: Hello) -> str:
    """Return why two replicas cannot link, of which at least one is not an initial member, or an empty text."""
    if mine.disk == theirs.disk:
        return f"both ends are {mine.name}"
    for one, other in ((mine, theirs), (theirs, mine)):
        if one.is_initial_member and one.configuration is None and not other.epoch:
            return f"a new cluster takes learners once its voters have met, and {one.name} waits for some"
    return "" if mine.home or theirs.home else "neither end has found its cluster yet"


def is_bootstrapped(mine: Hello, theirs: Hello, disk_history: DiskHistory, names: tuple[str, ...]) -> bool:
    """True if `theirs` shows that the cluster exists, and that the empty directory of `mine` is none of its voters."""
    if foreign(mine, theirs):
        return False
    if theirs.configuration is not None:
        places = [each for each in theirs.configuration.voters if each.name == mine.name]
        return theirs.epoch > 0 or all(each.disk not in ("", mine.disk) for each in places)
    seen = None if between_initial_members(mine, theirs, names) else _seen_of(theirs, disk_history, mine.replica)
    return seen is not None and seen.disk != disk_history.disk


def outdated(disk_history: DiskHistory, reached: int, theirs: Hello, me: MemberId | None) -> str:
    """Return why this replica must stop because the peer's hello proves a rollback, or an empty text.

    `disk_history` and `reached` describe this replica's disk, and `me` is its lane if it is an initial member. A peer
    that has seen more of this disk proves that votes were cast which this copy of the data lacks.
    """
    seen = _seen_of(theirs, disk_history, me)
    if seen is None or disk_history.holds(seen, reached):
        return ""
    if seen.disk != disk_history.disk:
        return ""  # either disk may be the first: see `disk_table.py`
    return (
        f"{theirs.name} has seen this replica at commit {seen.reached} of incarnation {seen.incarnation}, which its "
        "data does not remember: the data is an older copy, or was used by two replicas at once. Acknowledged writes "
        f"may be missing from it. Restore the directory that the replica used last; without it, {LOST}"
    )


_EQUAL: Final = {
    "cluster": "cluster",
    "conflict": "version of the conflict function",
}


def _differ(what: str, here: object, there: object) -> str:
    return f"{what}: {here} here, {there} there"


def version(mine: Hello, theirs: Hello) -> int:
    """Return the wire version of a link: the highest that both ends speak."""
    return min(mine.highest, theirs.highest)
