"""Runs the engines of a recovery's survivors in one process, in virtual time, without a state or a write to disk.

They tell each other what they know. With a quorum they also decide all open instances, up to a fresh Barrier.
"""

from collections.abc import Iterator, Sequence
from itertools import chain
from random import Random
from typing import Final

from epaxos.engine.core import Engine
from epaxos.engine.epochs.configuration import Configuration, Member
from epaxos.engine.epochs.history import UNKNOWN, builder
from epaxos.engine.sessions.session_table import Sessions
from epaxos.engine.snapshot.parts import checksum, single_part
from epaxos.engine.snapshot.snapshots import (
    MANIFESTS,
    PARTS_END,
    is_history,
    manifests_record,
    part_key,
    read_manifests,
)
from epaxos.engine.submission import DEFAULT_LIMITS, PeerEpoch, Submit, Synced, Version
from epaxos.engine.turn import Input
from epaxos.errors import MachineError, Rejected, Unknown
from epaxos.ids import PeerId
from epaxos.machines.empty import EmptyMachine
from epaxos.machines.interface import Frozen
from epaxos.node.backup.file import Progress
from epaxos.node.backup.survivors import Survivor, blaming
from epaxos.packing import pack_barrier
from epaxos.protocols.interface import NEVER, LogView, Now, PeerUp, Receive, Rtt
from epaxos.protocols.registry import spec_of
from epaxos.storage.identity import NEWEST_VERSION
from epaxos.storage.stages import Memtable

STEP_US: Final = 1_000
"""The virtual time of a message, and of a sync."""
RTT_US: Final = 50_000
QUIET_US: Final = 3_000_000
STUCK_US: Final = 120_000_000
"""The run ends when nothing has executed for `QUIET_US` without a quorum, or for `STUCK_US` with a quorum."""
_LIMITS: Final = DEFAULT_LIMITS._replace(lazy_us=0, checkpoint_bytes=NEVER, log_bytes=NEVER, away_bytes=NEVER)


class _Stateless(EmptyMachine):
    def freeze(self) -> Frozen:
        raise MachineError("a recovery has no state to save")


class _Disk:
    """A survivor's records, with changes kept in memory. Its snapshots look empty, so that a fetch costs nothing."""

    def __init__(self, log: LogView) -> None:
        self._log = log
        self.changes = Memtable()
        part = single_part(Sessions().save())
        manifests = [
            manifest._replace(parts=1, size_bytes=len(part), digest=0, checksum=checksum(0, part), version=0)
            for manifest in read_manifests(log.get(MANIFESTS) or manifests_record([]))
        ]
        self.changes.records |= {MANIFESTS: manifests_record(manifests)} | {
            part_key(manifest.number, 0): part for manifest in manifests
        }

    def get(self, key: bytes) -> bytes | None:
        records = self.changes.records
        is_hidden = key.startswith(MANIFESTS) and not is_history(key)
        return records.get(key) if key in records or is_hidden else self._log.get(key)

    def scan(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        ranges = (first, min(last, MANIFESTS)), (max(first, PARTS_END), last)
        below = chain.from_iterable(self._log.scan(low, high) for low, high in ranges if low < high)
        return self.changes.over(below, first, last)


class SurvivorEngine:
    """The engine of one survivor, and the `Waiter` of its Barrier."""

    engine: Engine

    def __init__(self, me: PeerId, survivors: Sequence[Survivor], progress: Progress) -> None:
        self.me = me
        self.survivor = survivors[me]
        self._survivors = survivors
        self._progress = progress
        self._incarnation = self.survivor.incarnation
        self.has_passed_barrier = False
        with blaming(self.survivor.name):
            self.disk = _Disk(self.survivor.log)
            self.start()
        self.applied = self.engine.applied.last_scc
        """The number of SCCs that the stopped replica had recorded as applied."""

    def start(self) -> None:
        """Begin an incarnation."""
        self._incarnation += 1
        self.engine = Engine(
            me=self.me,
            founding=self.survivor.founding,
            incarnation=self._incarnation,
            build=builder(_LIMITS, RTT_US, Random(self.me)),
            machine=_Stateless(),
            log=self.disk,
            limits=_LIMITS,
            ignore_leases=True,  # no leaseholder runs, and a long lease would outlast the timeout of this run
            peer_of=self._peer_of,
        )
        for sccs, commands in enumerate(self.engine.replay()):
            if sccs % 4_096 == 0:
                self._progress(f"reading {self.survivor.name}: {commands:,} commands")
        self.inputs: list[Input] = [Version(NEWEST_VERSION)]
        self.wake_us = self.barrier_us = 0

    def _peer_of(self, member: Member) -> PeerId:
        lost = len(self._survivors) + member.id
        return PeerId(next((peer for peer, each in enumerate(self._survivors) if each.is_member(member)), lost))

    def reply(self, first: int, count: int, data: bytes) -> None:
        self.has_passed_barrier = True

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """Do nothing: the next Barrier follows at `barrier_us`."""


class SurvivorCluster:
    """Runs the survivors as a cluster. A survivor that is not current stays stopped."""

    def __init__(self, survivors: Sequence[Survivor], progress: Progress) -> None:
        self.replicas = [SurvivorEngine(PeerId(me), survivors, progress) for me in range(len(survivors))]
        self._running = {each.me: each for each in self.replicas if each.survivor.is_current}
        self._progress = progress
        self._now_us = self._active_us = 0
        self._wall_us = 1_000 * max(each.engine.applied.newest_ms for each in self.replicas)

    @property
    def configuration(self) -> Configuration:
        """The configuration of the last epoch that a survivor knows."""
        known = (each.engine.configuration or UNKNOWN.configuration for each in self.replicas)
        return max(known, key=lambda each: (each.epoch, each.n))

    @property
    def voters(self) -> list[Member]:
        """The voters of that epoch whose current disks are here."""
        disks = [each.survivor for each in self._running.values()]
        return [voter for voter in self.configuration.voters if any(each.is_member(voter) for each in disks)]

    def run(self) -> bool:
        """Return True once a Barrier has executed, or False once nothing more executes."""
        for replica in self._running.values():
            self._link(replica)
        while not any(each.has_passed_barrier for each in self.replicas):
            last = self.configuration
            has_quorum = len(self.voters) >= spec_of(last.protocol).quorums(last.n, last.options).election
            if self._now_us >= self._active_us + (STUCK_US if has_quorum else QUIET_US):
                return False
            for replica in self._running.values():
                if has_quorum and replica.barrier_us <= self._now_us:
                    replica.barrier_us = self._now_us + QUIET_US
                    replica.inputs.append(Submit(replica, 0, pack_barrier(), 1, replica.barrier_us))
                if replica.inputs or replica.wake_us <= self._now_us:
                    self._turn(replica)
            due_us = min((0 if each.inputs else each.wake_us for each in self._running.values()), default=NEVER)
            self._now_us += min(max(due_us - self._now_us, STEP_US), QUIET_US)
        return True

    def _link(self, replica: SurvivorEngine) -> None:
        for other in self._running.values():
            for at, peer in ((replica, other), (other, replica)) if other is not replica else ():
                link = PeerUp(peer=peer.me), Rtt(peer=peer.me, rtt_us=RTT_US)
                at.inputs += (PeerEpoch(peer.me, peer.engine.epoch), *link)

    def _turn(self, replica: SurvivorEngine) -> None:
        inputs, replica.inputs = replica.inputs, []
        with blaming(replica.survivor.name):
            turn = replica.engine.turn(Now(self._now_us, self._wall_us + self._now_us), inputs)
        replica.wake_us = NEVER if turn.wake_us is None else turn.wake_us
        if turn.write is not None:
            replica.disk.changes.records |= dict(turn.write.puts) | dict.fromkeys(turn.write.drops)
            replica.inputs.append(Synced(turn.write.write_seq))
        if turn.ends:
            replica.start()
        if turn.ends or turn.entered is not None:
            self._link(replica)
        if turn.ends or turn.scc_sizes:
            self._active_us = self._now_us
            self._progress(f"ordering at {replica.survivor.name}: {replica.engine.applied.commands:,} commands")
        for peers, message in turn.sends:
            for peer in self._running.keys() & set(peers):
                self._running[peer].inputs.append(Receive(peer=replica.me, message=message, epoch=turn.epoch))
