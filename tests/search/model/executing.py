"""A replica of the random walks: it executes what is decided, and keeps the applied records on its disk.

An id that has executed leaves the memory of the protocol, which reads it from the log from then on. After a checkpoint
the replica writes a snapshot, garbage-collects and compacts what others hold as well, and fetches a state if it was
away for too long. A restarted replica goes on after all that. Explorations of every state do without, as it would
multiply the states.
"""

from collections.abc import Mapping
from typing import Final

from epaxos._ext.scc import GraphExecutor
from epaxos.engine.apply.applier import Applier
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.epochs.history import Epoch, EpochLog
from epaxos.engine.epochs.peer_states import Peers
from epaxos.engine.log.retained import Retained
from epaxos.engine.snapshot.checkpoints import Checkpoints
from epaxos.engine.snapshot.snapshots import Snapshots
from epaxos.engine.snapshot.transfer import ITS_MESSAGES, SnapshotTransfer
from epaxos.engine.submission import DEFAULT_LIMITS
from epaxos.ids import InstanceId, Lane, PeerId, ReplicaId
from epaxos.internal_limits import INTERNAL_LIMITS, InternalLimits
from epaxos.kv.machine import Kv
from epaxos.messages import Message
from epaxos.protocols.interface import (
    NEVER,
    Checkpoint,
    Effect,
    Event as ProtocolEvent,
    Executed,
    Learn,
    Note,
    Save,
    SaveSeq,
    Start,
)
from epaxos.storage.identity import NEWEST_VERSION
from epaxos.storage.interface import BatchSeq
from tests.search.model.site import NOW, Decided, Deliver, Event, Resend, Said, Site

LIMITS: Final = DEFAULT_LIMITS._replace(log_bytes=0, away_bytes=0, snapshot_step_bytes=1 << 30)
"""Records are deleted as soon as a majority keeps a state that has them."""

Moments = dict[int, tuple[InstanceId, ...]]
"""The number of a checkpoint -> what had executed, in the order of the replica that came there first."""


class ExecutingSite(Site):
    """A replica with the executor, the applier and the checkpoints that ship. It cannot be copied."""

    __slots__ = (
        "_applier",
        "_exchange",
        "_fetch_us",
        "_learned",
        "_leaves",
        "_moments",
        "checkpoints",
        "executor",
        "fetched",
        "ran",
    )

    def __init__(
        self,
        me: ReplicaId,
        n: int,
        *,
        slow_disk: bool,
        moments: Moments,
        core: int = 0,
        limits: InternalLimits = INTERNAL_LIMITS,
        is_near: bool = False,
        is_distant: bool = False,
    ) -> None:
        """All replicas of a walk have the same `moments`."""
        self._moments = moments
        self.fetched = 0
        """The states that it has fetched from others."""
        super().__init__(
            me,
            n,
            slow_disk=slow_disk,
            mortal=True,
            asked=False,
            core=core,
            limits=limits,
            is_near=is_near,
            is_distant=is_distant,
        )

    def _start(self) -> Start:
        self.executor = GraphExecutor(self.n)
        epoch = Epoch(Configuration.founding("epaxos", map(str, range(self.n))), Lane(self.me))
        history = EpochLog(self.log, lambda *_: (self.protocol, self.executor), epoch)
        peers = Peers(PeerId(self.me))
        peers.enter(epoch.configuration, epoch.lane)
        self._applier = Applier(machine=Kv(), log=self.log, recall=history.payload)
        self.checkpoints = Checkpoints(
            retained=Retained.of(None, 0),
            secret=b"",
            limits=LIMITS,
            applier=self._applier,
            epoch_log=history,
            peers=peers,
            snapshots=Snapshots(self.log, LIMITS.snapshot_step_bytes),
            note=self._note,
        )
        self.checkpoints.version = NEWEST_VERSION
        self._exchange = SnapshotTransfer(
            epoch_log=history,
            peers=peers,
            checkpoints=self.checkpoints,
            send=self._send,
            step=self._step,
            note=self._note,
            save=self._save,
            limits=LIMITS.internal,
        )
        self._fetch_us = NOW.mono_us
        """The clock of snapshot transfers. It moves with their timeouts: a dead source is replaced only after some."""
        self._learned = False
        self._leaves: list[Said] = []
        """The messages that checkpoints have caused and that are still to leave, each with its receiver."""
        self.ran: list[InstanceId] = []
        """The executed ids in their order, those of earlier incarnations first."""
        if self.checkpoints.load():
            self.ran += self._moments[self.checkpoints.number]
        for scc, _ in self._applier.replay():
            self.executor.restore(scc)
            self.ran += scc
            if self._applier.checkpoint is not None:
                self.checkpoints.executed()
        return Start(incarnation=1, executed=self.executor.executed(), low_watermark=self.checkpoints.low_watermark)

    def on_event(self, event: Event) -> list[Said]:
        said = fresh = self._on_event(event)
        while True:
            decisions = [what for _, what in fresh if isinstance(what, Decided)]
            fresh = self._execute(decisions) if decisions or self._learned else self._write()
            if not fresh and not self._learned:
                return said
            said = said + fresh

    def _on_event(self, event: Event) -> list[Said]:
        if isinstance(event, Deliver) and type(event.message) in ITS_MESSAGES:
            self._exchange.on_message(PeerId(event.source), event.message, self._fetch_us)
            return self._left()
        said = super().on_event(event)
        if isinstance(event, Resend):
            self._exchange.send_announcement(self._fetch_us)
            if self.fetches:
                self._fetch_us = self.checkpoints.fetcher.wake_us
                self._exchange.seek(self._fetch_us)
        return said + self._left()

    def _effect(self, effect: Effect) -> list[Said]:
        if isinstance(effect, Learn):
            self.executor.learn(effect.id, effect.batch)
            self._learned = True
        return super()._effect(effect)

    def _execute(self, decisions: list[Decided]) -> list[Said]:
        """Execute what can be executed now, and tell the protocol. Returns what leaves because of it."""
        self._learned = False
        for id_, payload, _ in decisions:
            self._applier.payloads.setdefault(id_, payload)
        sccs = self.executor.decide(decisions)
        if not sccs:
            return []
        low_watermark = None
        for at, scc in enumerate(sccs, 1):
            for batch in self._applier.take(scc):
                self._applier.execute(batch)
            self.ran += scc
            if self._applier.checkpoint is not None:
                self.checkpoints.executed()
                self._moments.setdefault(self.checkpoints.number, tuple(self.ran))
                self.checkpoints.freeze(sccs[at:])
                low_watermark = self.checkpoints.low_watermark
        self._save(self._applier.records())
        said = self._carry_out(self.protocol.step(NOW, Executed(ids=tuple(id_ for scc in sccs for id_ in scc))))
        if low_watermark is not None:
            said += self._carry_out(self.protocol.step(NOW, Checkpoint(low_watermark=low_watermark)))
        return said

    # -- checkpoints

    @property
    def fetches(self) -> bool:
        """True while this replica needs the state of a peer."""
        return self.checkpoints.fetcher.wake_us != NEVER

    def _write(self) -> list[Said]:
        """Write a snapshot, or begin the next incarnation with the state that was fetched. Returns what leaves then."""
        snapshots = self.checkpoints.snapshots
        if self._exchange.install(self._fetch_us):
            self.fetched += 1
            self._store(self.saves)
            return self._begin()
        if snapshots.has_work:
            snapshots.read(LIMITS.snapshot_step_bytes)
            records = snapshots.step()
            if records:
                self._save(records)
                snapshots.written(BatchSeq(self._behind() + 1))
        return self._left()

    def _sync(self, upto: int) -> list[Said]:
        said = super()._sync(upto)
        if self.checkpoints.snapshots.durable(BatchSeq(upto + 1)):
            self._exchange.on_snapshot_durable(self._fetch_us)
        return said + self._left()

    def _behind(self) -> int:
        """Return the `write_seq` of the newest save: other records reach the disk after their decisions."""
        return self.saves[-1].write_seq if self.saves else self.durable

    def _save(self, records: Mapping[bytes, bytes | None]) -> None:
        puts = tuple((key, value) for key, value in records.items() if value is not None)
        drops = tuple(key for key, value in records.items() if value is None)
        self.saves = *self.saves, Save(puts=puts, drops=drops, write_seq=SaveSeq(self._behind()), urgent=False)

    def _send(self, peers: tuple[ReplicaId, ...], message: Message) -> None:
        self._leaves += [(peer, message) for peer in peers]

    def _step(self, event: ProtocolEvent) -> None:
        self._leaves += self._carry_out(self.protocol.step(NOW, event))

    def _note(self, note: Note) -> None:
        assert note.event not in ("states_differ", "snapshot_failed"), note.detail

    def _left(self) -> list[Said]:
        said, self._leaves = self._leaves, []
        return said
