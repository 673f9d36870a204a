"""Who a replica is, and how far its disk has got: what its data and its peers remember of it.

One rule finds a disk that lost its memory. Each start on a disk is a life, with a random token. The disk keeps the
list of its lives (`DiskHistory`) and counts its commits. A witness is anything that saw the disk earlier: the file
`identity` beside the records, and every peer. What a witness saw was durable before. So it stands in the disk's past,
or the disk is an older copy, or another one (`DiskHistory.holds`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple, Protocol as Interface

DISK_ID_BYTES: Final = 16
LIVES_KEPT: Final = 64
"""The lives that a disk lists. Of older ones it knows only how far the disk had got when the list begins."""
MACHINE_UNNAMED: Final = "opaque"
"""The machine of an embedder whose class has no `machine_name`."""
MACHINE_KEY_VALUE: Final = "key-value"
FIRST_VERSION: Final = 1
"""The cluster version of 0.1.0, which says none."""

JOINING_VERSION: Final = 3
"""The cluster version that learners need. A directory that joins agrees to no higher one by itself."""

NEWEST_VERSION: Final = 4
"""The highest cluster version that this release can agree to."""

LOST: Final = (
    "this replica is lost: move the directory aside, start the replica on an empty one, and run "
    "`epaxos members replace NAME` (without a majority of sound replicas: `epaxos recover`)"
)
"""What to do about a replica whose data is gone or not sound."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Owner:
    """The replica that data belongs to. None of this changes once there is some: votes were cast under it."""

    cluster: str
    replica: str
    """Its name in `cluster.toml`."""
    members: tuple[str, ...]
    """The names of the founders, by lane. Like `protocol`, it describes epoch 0: the records have the later ones."""
    protocol: str
    secret: str
    """A fingerprint of the secret, hexadecimal: batches are stored with hashes that the secret keys."""
    machine: str = ""
    """The kind of state machine that the log is for; empty when that was never said."""
    joined: bool = False
    """False for a founder, which votes in epoch 0. A directory that joined has no use for `members` and `protocol`."""
    cluster_id: str = ""
    """The id of the cluster that it joined, once that is known. A founder's is the name of the cluster."""

    @property
    def home(self) -> str:
        """The id of its cluster, or an empty text for a directory that has not found one yet."""
        return self.cluster_id if self.joined else self.cluster

    def refusal_reason(self, asked: Owner) -> str:
        """Why `asked` may not have the data of this one, and what to do; empty when it may."""
        if asked.cluster != self.cluster:
            return (
                f"belongs to cluster {self.cluster!r}, not {asked.cluster!r}. Correct the path of the data or the name "
                "of the cluster in the configuration"
            )
        if self.home and asked.cluster_id not in ("", self.home):
            return (
                f"has the cluster_id {self.home!r}, and the configuration says {asked.cluster_id!r}. After a "
                "restore, move this directory aside: the replica joins on an empty one. Otherwise correct the id"
            )
        if asked.replica != self.replica:
            return (
                f"belongs to replica {self.replica!r}, not {asked.replica!r}. Give every replica a directory of its "
                "own; a directory cannot be handed on to another name"
            )
        if asked.secret != self.secret:
            return (
                "written under another secret than that of the configuration, and the stored keys are hashed under the "
                "old one. Set `secret` back"
            )
        if not takes_machine(self.machine, asked.machine):
            return (
                f"this log is for the state machine {self.machine!r}, and the replica runs {asked.machine!r}. Start "
                "the program that wrote it (`epaxos replica` runs 'key-value'), or give this one a directory of its own"
            )
        return ""


def takes_machine(stored: str, machine: str) -> bool:
    """True if a machine of that name may run on the log of `stored`. A class that had no name may get one later."""
    named_since = stored == MACHINE_UNNAMED and machine != MACHINE_KEY_VALUE
    return named_since or machine == stored or not (machine and stored)


@dataclass(frozen=True, slots=True)
class PeerRecord:
    """How a disk was seen. Each field was durable on the disk before it was told."""

    disk: str
    """Its id: see `is_disk`."""
    incarnation: int
    """The highest on that disk."""
    life: int = 0
    """The token of that incarnation; 0 when it was not told."""
    reached: int = 0
    """The commits that the disk had counted, in all its lives."""
    agreed: int = FIRST_VERSION
    """The cluster version that its replica has agreed to: no release that knows only lower ones can start on it."""

    def later(self, *, reached: int = 0, agreed: int = FIRST_VERSION) -> PeerRecord:
        """How the disk is seen once it has shown this as well."""
        return replace(self, reached=max(self.reached, reached), agreed=max(self.agreed, agreed))


class Life(NamedTuple):
    """One start on a disk."""

    incarnation: int
    token: int
    """Random: two copies of one disk that are both started have lives of one number, but not of one token."""
    since: int
    """The commits that the disk had counted when the life began."""


class DiskHistory(NamedTuple):
    """What a disk knows of itself."""

    disk: str
    lives: tuple[Life, ...]
    """The last `LIVES_KEPT`, the newest last."""

    def holds(self, seen: PeerRecord, reached: int) -> bool:
        """True if this disk is the one that was seen, and no older copy of it. It has counted `reached` commits."""
        if seen.disk != self.disk or seen.incarnation > self.incarnation:
            return False
        for life in reversed(self.lives):
            if life.incarnation == seen.incarnation and seen.life:
                return life.token == seen.life and seen.reached <= reached
            if life.incarnation <= seen.incarnation:
                break
            reached = life.since
        return seen.reached <= reached

    @property
    def incarnation(self) -> int:
        """That of the newest life; 0 before the first."""
        return self.lives[-1].incarnation if self.lives else 0

    def begin(self, life: Life) -> DiskHistory:
        """The past once `life` has begun."""
        return DiskHistory(self.disk, (*self.lives, life)[-LIVES_KEPT:])

    def seen(self, reached: int) -> PeerRecord:
        """How the disk is seen when it has counted `reached` commits."""
        return PeerRecord(self.disk, self.incarnation, self.lives[-1].token if self.lives else 0, reached)


def records_refusal_reason(identity: PeerRecord, past: DiskHistory | None, reached: int) -> str:
    """Why these records are not those that the identity file belongs to; empty when they are.

    `past` is what the records say of themselves, and None when they say nothing. Records that are ahead are accepted:
    a start writes to them first. Releases that know no lives leave `identity.life` at 0, and may have run in between.
    """
    if past is None:
        return "were recreated: they lack the record of this replica's last start" if identity.life else ""
    if past.disk != identity.disk:
        return "belong to another data directory"
    if identity.life and not past.holds(identity, reached):
        return (
            f"are an older copy: they end at commit {reached} of incarnation {past.incarnation}, and this replica had "
            f"got to commit {identity.reached} of incarnation {identity.incarnation}"
        )
    return ""


class PeerRecords(Interface):
    """The peers that a replica has met, in this life and earlier ones, and what becomes of its own data."""

    @property
    def agreed(self) -> int:
        """The cluster version that the replica itself has agreed to (`PeerRecord.agreed`)."""

    async def agree(self, version: int) -> None:
        """Agree to a higher cluster version; durable on return. As `remember`, one call at a time of both."""

    @property
    def in_use(self) -> int:
        """The cluster version that `use` was given last."""

    async def use(self, version: int) -> None:
        """Write down that all members have agreed to a cluster version. Otherwise as `remember`."""

    def known(self, peer: str) -> PeerRecord | None:
        """How the disk of that peer was seen last, if it was."""

    def saw(self, peer: str, *, reached: int = 0, agreed: int = FIRST_VERSION) -> None:
        """Take note of how far the disk of a known peer has got, or of the cluster version that it has agreed to.

        It is durable with the next `remember`, or at the end.
        """

    async def remember(self, met: Mapping[str, PeerRecord]) -> None:
        """Have these peers known from now on, and how far the own disk has got; durable on return.

        One call at a time. Raises StorageError when that fails.
        """

    @property
    def met(self) -> Mapping[str, PeerRecord]:
        """All that `known` gives, in the order of the first meetings."""

    def forget(self, peer: str) -> None:
        """Drop a peer that is no voter. It is durable as with `saw`."""

    async def join(self, cluster_id: str) -> None:
        """Write down that this directory is no founder's, and belongs to that cluster. Otherwise as `remember`."""

    async def give_up(self, why: str) -> None:
        """Have every later start on this data refused, with this reason; durable on return if that is possible."""


def is_disk(value: Any) -> bool:
    """Is this the id of a disk: 16 bytes, hexadecimal?"""
    return isinstance(value, str) and len(value) == 2 * DISK_ID_BYTES and set(value) <= set("0123456789abcdef")
