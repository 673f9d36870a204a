"""The first bytes of a link between replicas: who is there, and may these two talk? Pure: bytes in, bytes out.

Both ends send a hello at once, read the other's, and answer it with a verdict; only when both verdicts are good do
frames follow. Hello and verdict have the same form in every version, so that two releases that share no version can
still tell each other so::

    hello   = 8 bytes magic | u16 lowest version | u16 highest version | u16 body length | body    (little-endian)
    verdict = u16 text length | text                        (no text: accepted; otherwise UTF-8, why not)

The body is a CBOR map from names to values; names that a release does not know are ignored by it. If it has the
name `checksum`, that is the last one, and its value is the CRC-32 of all bytes of the hello before it.

Each end also says how it has seen the disks of all members. So a replica learns from any peer that its own data is an
older copy (`outdated`). It says which cluster versions it knows, too (`cluster_version.py`). 0.1.0 says neither, and
leaves out the names in `_LATER`.

The names in `_MEMBERSHIP` are sent once cluster version 3 is in use: earlier releases take a body of 1024 bytes at
most. `replica`, `n` and `protocol` always describe epoch 0. A disk that joined later has the protocol `JOINED`, which
earlier releases refuse.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from epaxos import cbor
from epaxos.engine.epochs.configuration import CONFIGURATION_BYTES, Configuration
from epaxos.errors import ProtocolError
from epaxos.ids import ReplicaId
from epaxos.messages import MAX_U64, WIRE_VERSION
from epaxos.net.frames import CHECKSUM_BYTES, verify, with_checksum
from epaxos.quorums import MAX_REPLICAS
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
"""Of the function that says which commands conflict (`command.py`): all members of a cluster compute the same one."""
JOINED: Final = "(joined)"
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
    """What a replica says of itself."""

    lowest: int = LOWEST_VERSION
    highest: int = WIRE_VERSION
    cluster: str
    replica: ReplicaId
    name: str
    disk: str
    """The id of its disk: one that comes with another has not the memory of the votes that were cast under its name."""
    incarnation: int
    n: int
    """The number of founders."""
    protocol: str
    conflict: int = CONFLICT_VERSION
    secret: bytes
    """A fingerprint of the secret that keys the hash of keys: equal secrets, equal fingerprints."""
    life: int = 0
    """The token of its incarnation (`PeerRecord.life`); 0 when it does not say, and then it takes no `REACHED`."""
    reached: int = 0
    """`PeerRecord.reached`."""
    seen: bytes = b""
    """How it has seen the disks of the members: see `encode_seen`."""
    newest: int = FIRST_VERSION
    """The highest cluster version that its release knows."""
    agreed: int = FIRST_VERSION
    """`PeerRecord.agreed`."""
    checksums: bool = False
    """True if the hello has a checksum, and so offers checksums for frames."""
    cluster_id: str = ""
    """`Owner.cluster_id`."""
    machine: str = ""
    """`Owner.machine`."""
    address: str = ""
    """Its address for replicas, by its own file."""
    configuration: Configuration | None = None
    """That of the last epoch that it has entered."""
    met: bytes = b""
    """How it has seen the disks that `seen` lacks: see `encode_met`."""

    @property
    def is_founder(self) -> bool:
        """True if its disk was a voter of epoch 0, or wants to be one."""
        return self.protocol != JOINED

    @property
    def home(self) -> str:
        """`Owner.home`."""
        return self.cluster if self.is_founder else self.cluster_id

    @property
    def epoch(self) -> int:
        """The last epoch that it has entered."""
        return 0 if self.configuration is None else self.configuration.epoch

    @property
    def key(self) -> str:
        """Its name among the `PeerRecords`."""
        return self.name if self.is_founder else joined_key(self.name, self.disk)

    @property
    def disk_seen(self) -> PeerRecord:
        """How its own disk is to be remembered."""
        return PeerRecord(self.disk, self.incarnation, self.life, self.reached, self.agreed)


def joined_key(name: str, disk: str) -> str:
    """Return `Hello.key` for a disk that joined. Several disks may have had its name."""
    return f"{name}@{disk}"


def disks_of(configuration: Configuration | None) -> dict[int, str]:
    """Return member id -> disk for the present and past voters, as far as the configuration knows them."""
    if configuration is None:
        return {}
    pairs = (*configuration.past, *((voter.id, voter.disk) for voter in configuration.voters))
    return {member: disk for member, disk in pairs if disk}


def fingerprint(secret: bytes) -> bytes:
    """8 bytes that tell whether two replicas hold the same secret, without showing it."""
    return hashlib.blake2b(secret, digest_size=FINGERPRINT_BYTES, person=b"epaxos handshake").digest()


# ------------------------------------------------------------------------------------------------------ the codec


def encode_hello(hello: Hello) -> bytes:
    """The first bytes of a link."""
    later = _LATER if hello.life else ()
    table = {name: getattr(hello, name) for name in (*_CHECKS, *later)}
    table |= {name: value for name in _MEMBERSHIP if (value := getattr(hello, name))}
    if hello.configuration is not None:
        table["configuration"] = hello.configuration.encode()
    body = cbor.dumps({**table, "checksum": bytes(CHECKSUM_BYTES)} if hello.checksums else table)
    data = PREFIX.pack(MAGIC, hello.lowest, hello.highest, len(body)) + body
    return with_checksum(data[:-CHECKSUM_BYTES]) if hello.checksums else data


def body_length(prefix: bytes) -> int:
    """How many bytes of body stand behind the `PREFIX.size` bytes of `prefix`. Raises ProtocolError."""
    magic, _, _, length = PREFIX.unpack(prefix)
    if magic != MAGIC:
        shown = magic[:4] if magic.upper().startswith(b"AUTH") else magic  # a password follows
        raise ProtocolError(f"not a replica: its first bytes are {shown!r}")
    if not 1 <= length <= MAX_BODY_BYTES:
        raise ProtocolError(f"a hello of {length} bytes; at most {MAX_BODY_BYTES} are allowed")
    return int(length)


def decode_hello(prefix: bytes, body: bytes) -> Hello:
    """The hello in `prefix`, which `body_length` has seen, and `body`. Raises ProtocolError naming what is wrong."""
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
    said = {name: table[name] for name in (*_CHECKS, *_LATER, *_MEMBERSHIP) if name in table}
    for name, allowed in (*_LATER.items(), *_MEMBERSHIP.items()):
        if name in said and not allowed(said[name]):
            raise ProtocolError(f"hello: {name} is {said[name]!r:.80}")
    if "configuration" in said:
        said["configuration"] = Configuration.decode(said["configuration"])
    return Hello(lowest=lowest, highest=highest, checksums="checksum" in table, **said)


def encode_seen(seen: Iterable[PeerRecord | None]) -> bytes:
    """How the disks of the members were seen, by id: 24 bytes each, of which 4 are the first of the disk's own id."""
    return b"".join(
        bytes(_SEEN.size)
        if each is None
        else _SEEN.pack(bytes.fromhex(each.disk)[:_DISK_SHOWN], each.life, each.incarnation, each.reached)
        for each in seen
    )


def encode_met(met: Iterable[PeerRecord]) -> bytes:
    """How these disks were seen: 36 bytes each, of which 16 are the disk's id."""
    return b"".join(_MET.pack(bytes.fromhex(each.disk), each.life, each.incarnation, each.reached) for each in met)


def _seen_of(theirs: Hello, past: DiskHistory, me: ReplicaId | None) -> PeerRecord | None:
    """How `theirs` has seen replica `me`; None when it never did. A disk other than `past.disk` has a short id."""
    for disk, life, incarnation, reached in _MET.iter_unpack(theirs.met):
        if disk.hex() == past.disk:
            return PeerRecord(past.disk, incarnation, life, reached)
    if me is None or len(theirs.seen) < (me + 1) * _SEEN.size:
        return None
    disk, life, incarnation, reached = _SEEN.unpack_from(theirs.seen, me * _SEEN.size)
    if not incarnation:
        return None
    return PeerRecord(past.disk if past.disk.startswith(disk.hex()) else disk.hex(), incarnation, life, reached)


def encode_verdict(why_not: str = "") -> bytes:
    """The answer to a hello; no text accepts it."""
    text = why_not.encode()[:MAX_TEXT_BYTES]
    return VERDICT.pack(len(text)) + text


def verdict_length(prefix: bytes) -> int:
    """How many bytes of text stand behind the `VERDICT.size` bytes of `prefix`. Raises ProtocolError."""
    (length,) = VERDICT.unpack(prefix)
    if length > MAX_TEXT_BYTES:
        raise ProtocolError(f"a verdict of {length} bytes; at most {MAX_TEXT_BYTES} are allowed")
    return int(length)


def decode_verdict(text: bytes) -> str:
    """Why the other end refuses us; empty when it does not. Made fit to be shown."""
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
"""The names in the body, in order, and what their values may be."""

_LATER: Final[Mapping[str, Callable[[Any], bool]]] = {
    "life": _integer(1, (1 << 32) - 1),
    "reached": _integer(0, MAX_U64),
    "seen": lambda value: isinstance(value, bytes) and len(value) <= MAX_REPLICAS * _SEEN.size,
    "newest": _integer(FIRST_VERSION, MAX_U64),
    "agreed": _integer(FIRST_VERSION, MAX_U64),
}
"""The same for names that a hello may lack."""

_MEMBERSHIP: Final[Mapping[str, Callable[[Any], bool]]] = {
    "cluster_id": _name,
    "machine": _name,
    "address": lambda value: isinstance(value, str) and len(value) <= MAX_ADDRESS_CHARS,
    "configuration": lambda value: isinstance(value, bytes),
    "met": lambda value: isinstance(value, bytes) and len(value) % _MET.size == 0,
}
"""The same for names that are left out while they are empty."""


# ------------------------------------------------------------------------------------------------------ the checks


def refusal_reason(
    mine: Hello, theirs: Hello, *, names: tuple[str, ...], expected: str | None, known: PeerRecord | None
) -> str:
    """Why `mine` does not talk to `theirs`; empty when it does.

    `names` are those of the founders by lane, `expected` is whom I called (None: I was called), and `known` how the
    replica of that name was met before (None: it was not, and is taken at its word).
    """
    if why_not := foreign(mine, theirs):
        return why_not
    if mine.home and theirs.home and mine.home != theirs.home:
        return f"{_differ('cluster_id', mine.home, theirs.home)}. Stop the replica that is from before the restore"
    are_founders = mine.is_founder and theirs.is_founder
    if why_not := _between_founders(mine, theirs, names) if are_founders else _with_joined(mine, theirs):
        return why_not
    if expected not in (None, theirs.name):
        return f"{expected} was called, {theirs.name} answered"
    if known is None:
        return ""
    if theirs.disk != known.disk:
        return (
            f"{theirs.name} came with another disk than the one known here: its data was lost or replaced, and a "
            "replica that lost its votes must not vote again. Start it on the data directory that it had, or "
            f"on an empty one with --join, and run `epaxos members replace {theirs.name}`"
        )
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
    """Why the two cannot be of one cluster, whatever its members are; empty when they can."""
    if max(mine.lowest, theirs.lowest) > min(mine.highest, theirs.highest):
        return _differ("wire versions", f"{mine.lowest}-{mine.highest}", f"{theirs.lowest}-{theirs.highest}")
    for name, what in _EQUAL.items():
        if getattr(mine, name) != getattr(theirs, name):
            return _differ(what, getattr(mine, name), getattr(theirs, name))
    return "" if mine.secret == theirs.secret else "the secrets of the two configurations differ"


def _between_founders(mine: Hello, theirs: Hello, names: tuple[str, ...]) -> str:
    if mine.n != theirs.n:
        return f"{_differ('number of replicas', mine.n, theirs.n)}. To add a replica, start it with --join"
    if mine.protocol != theirs.protocol:
        return _differ("protocol", mine.protocol, theirs.protocol)
    if theirs.replica >= mine.n or theirs.name != names[theirs.replica]:
        here = names[theirs.replica] if theirs.replica < mine.n else "not configured"
        return f"replica {theirs.replica} is {here} here, {theirs.name} there"
    return f"both ends are {mine.name}" if theirs.replica == mine.replica else ""


def _with_joined(mine: Hello, theirs: Hello) -> str:
    if mine.disk == theirs.disk:
        return f"both ends are {mine.name}"
    for one, other in ((mine, theirs), (theirs, mine)):
        if one.is_founder and one.configuration is None and not other.epoch:
            return (
                f"a learner needs cluster version 3, which {one.name} does not use yet: run `epaxos finish-upgrade`, "
                "with `--without NAME` for a member that is down or has lost its disk"
            )
    if not (mine.home or theirs.home):
        return "neither end has found its cluster yet"
    machines = {mine.machine, theirs.machine} - {""}
    if len(machines) > 1 and (MACHINE_KEY_VALUE in machines or MACHINE_UNNAMED not in machines):
        return _differ("state machine", mine.machine, theirs.machine)
    return ""


def is_founded(mine: Hello, theirs: Hello, past: DiskHistory, names: tuple[str, ...]) -> bool:
    """True if `theirs` shows that the cluster exists, and that the empty directory of `mine` is none of its voters."""
    if foreign(mine, theirs):
        return False
    if theirs.configuration is not None:
        places = [each for each in theirs.configuration.voters if each.name == mine.name]
        return theirs.epoch > 0 or all(each.disk not in ("", mine.disk) for each in places)
    seen = None if _between_founders(mine, theirs, names) else _seen_of(theirs, past, mine.replica)
    return seen is not None and seen.disk != past.disk


def other_disk(peer: str, disk: str) -> str:
    """Why a founder must stop that has voted, although a peer knows it by another disk."""
    return (
        f"{peer} knows this replica by another disk ({disk[:8]}...): this directory is new, and lacks "
        f"acknowledged writes. Mount or put back the directory that the replica had; without it, {LOST}. To create "
        "a new cluster instead, stop all replicas before you empty all their directories"
    )


def outdated(past: DiskHistory, reached: int, theirs: Hello, me: ReplicaId | None) -> str:
    """Why this replica must stop, although nothing is wrong with `theirs`; empty when it may go on.

    `past` and `reached` are those of its own disk. A peer that has seen more of this disk proves that votes were cast
    which this copy of the data does not remember. So does a peer that knows the replica by another disk. `me` is
    its lane, if it is a founder.
    """
    seen = _seen_of(theirs, past, me)
    if seen is None or past.holds(seen, reached):
        return ""
    if seen.disk != past.disk:
        return other_disk(theirs.name, seen.disk)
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
    """The version a link between the two speaks: the highest that both do."""
    return min(mine.highest, theirs.highest)
