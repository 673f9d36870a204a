"""The simulated rollback check: the histories of disks, and old copies of disks that are put back.

The records of a simulated replica are its `MemoryDisk`. This module has the rest of a data directory, under the rules
that ship: `records_refusal_reason` for the file `identity`, and `outdated` for what peers have seen. Each restart on
the right disk must pass both. Each copy that a peer knows to be older must be refused by one of them.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal

from epaxos.ids import MemberId, ReplicaId
from epaxos.node.peers.hello import Hello, encode_seen, outdated
from epaxos.storage.identity import DiskHistory, Incarnation, PeerRecord, records_refusal_reason
from epaxos.storage.memory import MemoryDisk
from epaxos.storage.records import END_OF_KEYS
from epaxos.testing.checkers.record import Violation

Harm = Literal["older", "records", "empty", "torn"]
HARMS: Final[tuple[Harm, ...]] = ("older", "records", "empty", "torn")
"""The whole directory is older; only its records are, behind an intact identity; all records are gone; some of them
are."""


@dataclass(frozen=True, slots=True)
class Directory:
    """A data directory: the records, what they know of themselves, and the file `identity`."""

    disk: MemoryDisk
    disk_history: DiskHistory | None
    identity: PeerRecord

    @property
    def reached(self) -> tuple[int, int]:
        """How far the disk got. The later of two states of one disk has the greater pair."""
        return (self.disk_history.incarnation if self.disk_history else 0, self.disk.reached)


class Disks:
    """The data directories of all replicas except their records, and what replicas have seen of each other's."""

    def __init__(self, n: int) -> None:
        self._disk_histories = [DiskHistory(f"{me + 1:08x}".ljust(32, "0"), ()) for me in range(n)]
        self._identities = [disk_history.seen(0) for disk_history in self._disk_histories]
        self._met: list[list[PeerRecord | None]] = [[None] * n for _ in range(n)]
        self._incarnations = 0

    def begin(self, me: ReplicaId, disk: MemoryDisk, peers: Iterable[ReplicaId]) -> None:
        """Start a replica on its own disk, with these peers in reach. Raises Violation if a rule refuses the disk."""
        now = self._now(me, disk)
        why = self._refusal_reason_of_identity(now) or self._refusal_reason_of_peers(me, now, peers)
        if why:
            raise Violation("memory", f"replica {me} is refused its own disk: {why}")
        self._incarnations += 1
        self._disk_histories[me] = disk_history = self._disk_histories[me].begin(
            Incarnation(self._disk_histories[me].incarnation + 1, self._incarnations, disk.reached)
        )
        self._identities[me] = disk_history.seen(disk.reached)

    def meet(self, me: ReplicaId, disk: MemoryDisk, peer: ReplicaId) -> None:
        """Let `peer` learn of the disk of `me`, by a greeting or a ping."""
        self._met[peer][me] = self._disk_histories[me].seen(disk.reached)

    def copy(self, me: ReplicaId, disk: MemoryDisk) -> Directory:
        """Return an image of a data directory: everything that is durable."""
        return self._now(me, disk.copy().crash())

    def harmed(self, me: ReplicaId, copy: Directory, harm: Harm) -> Directory:
        """Return what replica `me` finds after this harm to its directory, of which there is that copy."""
        disk = MemoryDisk() if harm == "empty" else copy.disk.copy().crash()
        if harm == "older":
            return replace(copy, disk=disk)
        if harm == "torn":
            for key, _ in list(disk.scan(b"", END_OF_KEYS))[::2]:
                disk.remove(key)
        return Directory(disk, copy.disk_history if harm == "records" else None, self._identities[me])

    def is_noticeable(self, me: ReplicaId, found: Directory, peers: Sequence[ReplicaId]) -> bool:
        """True if the identity has seen more than the records, or a peer in reach has, where the identity is a copy
        too."""
        witnesses = (
            [found.identity] if found.identity == self._identities[me] else [self._met[peer][me] for peer in peers]
        )
        return any(seen is not None and (seen.incarnation, seen.reached) > found.reached for seen in witnesses)

    def refusal_reason(self, me: ReplicaId, found: Directory, peers: Sequence[ReplicaId]) -> str:
        """Return why the shipped rules refuse what replica `me` finds, or an empty text.

        An intact identity is asked alone, since the peers would hide its faults.
        """
        if found.identity == self._identities[me]:
            return self._refusal_reason_of_identity(found)
        return self._refusal_reason_of_peers(me, found, peers)

    def put_back(self, me: ReplicaId, found: Directory) -> None:
        """Let replica `me` continue with what it finds."""
        self._disk_histories[me] = found.disk_history or DiskHistory(found.identity.disk, ())
        self._identities[me] = self._disk_histories[me].seen(found.disk.reached)
        for met in self._met:
            met[me] = None

    def _now(self, me: ReplicaId, disk: MemoryDisk) -> Directory:
        return Directory(disk, self._disk_histories[me], self._identities[me])

    def _refusal_reason_of_identity(self, found: Directory) -> str:
        return records_refusal_reason(found.identity, found.disk_history, found.disk.reached)

    def _refusal_reason_of_peers(self, me: ReplicaId, found: Directory, peers: Iterable[ReplicaId]) -> str:
        assert found.disk_history is not None
        # each start is an incarnation of its own, and no peer has heard of it yet
        disk_history = found.disk_history.begin(
            Incarnation(found.disk_history.incarnation + 1, self._incarnations + 1, found.disk.reached)
        )
        said = (outdated(disk_history, found.disk.reached, self._hello(peer), MemberId(me)) for peer in peers)
        return next(filter(None, said), "")

    def _hello(self, peer: ReplicaId) -> Hello:
        return Hello(
            cluster="sim",
            replica=MemberId(peer),
            name=str(peer),
            disk=self._disk_histories[peer].disk,
            incarnation=max(1, self._disk_histories[peer].incarnation),
            n=len(self._disk_histories),
            protocol="sim",
            secret=b"",
            seen=encode_seen(self._met[peer]),
        )
