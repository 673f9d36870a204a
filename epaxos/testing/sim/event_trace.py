"""Records a run of the simulator: what each engine took and when, so that it can be replayed on a cluster by hand.

The network and the faults of a run show in this alone: a lost message never arrives, and a late one arrives late.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import assert_never

from epaxos.engine.batching.memory.gauge import FreeMemory
from epaxos.engine.batching.memory.pressure import MemoryFull
from epaxos.engine.batching.queue import WhyCutOff
from epaxos.engine.epochs.health import PeerHealth
from epaxos.engine.snapshot.backups import BeginMemoryBackup, BeginStaleBackup, MeasureAge, Pin, Unpin
from epaxos.engine.snapshot.requests import AskCheckpoint, WithdrawCheckpoint
from epaxos.engine.submission import (
    Backlog,
    Cancel,
    Change,
    Clock,
    Damaged,
    DemandFresh,
    FetchFrom,
    Flush,
    GiveUpLeases,
    KeepResult,
    PeerEpoch,
    Pong,
    PullFrom,
    SaveRecord,
    Scrubbed,
    StaleRead,
    Submit,
    Synced,
    UnthrottleSnapshot,
    Version,
)
from epaxos.engine.turn import Input
from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.protocols.epaxos.echo import ECHO_REQUEST
from epaxos.protocols.epaxos.messages import HighestSlots, HighestSlotsOK
from epaxos.protocols.interface import Heard, Now, PeerDown, PeerUp, Receive, Rtt, Timer
from epaxos.storage.interface import FreeSpace
from epaxos.testing import events
from epaxos.testing.byhand import START_US
from epaxos.testing.checkers.record import Call, Incarnation
from epaxos.testing.corruption import Flaw
from epaxos.testing.events import Event


@dataclass
class EventTrace:
    """The events of one run, as they happened."""

    events: list[Event] = field(default_factory=list)
    calls: dict[int, list[Call]] = field(default_factory=dict)
    """Submission -> its commands, as far as they are calls of the history. A call of a session has several
    submissions."""
    first_epoch: int | None = None
    """The number of events before the end of epoch 0 or a refused start, if any. Only those can be replayed."""
    _waiting: dict[ReplicaId, deque[Input]] = field(default_factory=lambda: defaultdict(deque))
    """Inputs that have arrived and are not taken yet. They are recorded when they are taken, syncs included."""
    _clocks: dict[ReplicaId, int] = field(default_factory=dict)
    """The monotonic time of each replica when it last did something."""
    _by_hand_us: dict[ReplicaId, int] = field(default_factory=lambda: defaultdict(lambda: START_US))
    """That time in a cluster by hand, whose clocks begin elsewhere and run on through restarts."""
    _shifts_us: dict[tuple[ReplicaId, int], int] = field(default_factory=dict)
    """For a replica and the monotonic time of each of its turns: how far its clock by hand is ahead."""
    _walls_us: dict[ReplicaId, int] = field(default_factory=dict)
    """How far its wall clock was ahead of that."""
    _durable: dict[ReplicaId, int] = field(default_factory=dict)
    """The last mark that each replica took from its disk."""
    _numbers: dict[int, int] = field(default_factory=dict)
    """The address of a waiter -> the number of its submission."""
    _waiters: list[object] = field(default_factory=list)
    """Keeps the waiters alive, so that no address is reused."""

    def began(self, incarnation: Incarnation, mono_us: int) -> None:
        """Record that a replica starts."""
        self._clocks[incarnation.replica] = mono_us
        self._durable[incarnation.replica] = 0
        if incarnation.number > 1:
            self.events.append(events.Restart(incarnation.replica, alone=True))

    def arrived(self, me: ReplicaId, item: Input) -> None:
        """Record an input that arrives at replica `me`."""
        self._waiting[me].append(item)

    def took(self, me: ReplicaId, now: Now, inputs: int, timers: Iterable[tuple[int, Timer]]) -> None:
        """Record a turn with the first `inputs` of what has arrived. `timers` are those that are set before it."""
        mono_us, ahead_us = now.mono_us, now.wall_us - now.mono_us
        if self._walls_us.get(me) != ahead_us:
            self._walls_us[me] = ahead_us
            self.events.append(events.SetWall(me, self._clocks[me] + ahead_us))
        for _ in range(inputs):
            self.events.extend(self._events_of(me, self._waiting[me].popleft()))
        due = tuple(timer for at_us, timer in timers if at_us <= mono_us)
        self.events.append(events.Turn(me, mono_us - self._clocks[me], due))
        self._by_hand_us[me] += mono_us - self._clocks[me]
        self._shifts_us[me, mono_us] = self._by_hand_us[me] - mono_us
        self._clocks[me] = mono_us

    def corrupted(self, me: ReplicaId, key: bytes, flaw: Flaw | None) -> None:
        """Record that a stored record is damaged, or intact again."""
        self.events.append(events.Corrupt(me, key, flaw))

    def cut(self) -> None:
        """Record that the last turn began an epoch, such as one with a core, or that a start was refused."""
        if self.first_epoch is None:
            self.first_epoch = len(self.events) - 1

    def died(self, me: ReplicaId, keep: int) -> None:
        """Record a crash that keeps `keep` of the writes that waited.

        Writes that were synced without the replica having noticed are kept as well.
        """
        waiting = self._waiting.pop(me, ())
        durable = max((item.batch_seq for item in waiting if isinstance(item, Synced)), default=self._durable[me])
        self.events.append(events.Crash(me, keep + durable - self._durable[me]))

    def _events_of(self, me: ReplicaId, item: Input) -> Iterator[Event]:  # noqa: C901  # one case for each input
        """Yield the events that replay an input. The type checker refuses a type of input that is missing here."""
        match item:
            case Receive(peer=peer, message=message):
                yield events.Deliver(peer, me, self._by_hand(peer, me, message))
            case StaleRead(waiter=waiter, run=packed, stream=connection_id):
                yield events.StaleRead(me, self._number(waiter), packed, connection_id)
            case Submit(waiter, connection_id, packed, count, deadline_us):
                number, timeout_us = self._number(waiter), max(1, deadline_us - self._clocks[me])
                self.calls[number] = list(getattr(waiter, "calls", ()))
                yield events.Submit(me, number, packed, count, connection_id, timeout_us)
            case Cancel(waiter, only):
                yield events.Cancel(me, self._number(waiter), only)
            case Synced(batch_seq):
                write_batches, self._durable[me] = batch_seq - self._durable[me], batch_seq
                if write_batches:
                    yield events.Sync(me, write_batches)
            case Backlog(percent):
                yield events.DiskBehind(me, percent)
            case FreeSpace(disk_bytes=disk_bytes):
                yield events.DiskSpace(me, disk_bytes // 10**6)
            case PeerUp(peer=peer):
                yield events.LinkUp(me, peer)
            case PeerDown(peer=peer):
                yield events.LinkDown(me, peer)
            case Pong(peer, rtt_us, sent_bytes, queue_bytes):
                yield events.Measure(me, peer, rtt_us, 0, sent_bytes, queue_bytes)
            case Heard(peer=peer, is_sending=is_sending):
                yield events.Hear(me, peer, is_sending)
            case Damaged(key, is_incurable):
                yield events.Find(me, key, is_incurable)
            case Scrubbed(is_whole):
                yield events.EndScrub(me, is_whole)
            case Version() | Change() | PeerEpoch() | PeerHealth() | PullFrom() | GiveUpLeases():
                pass  # a recorded run has one release and one epoch
            case Clock():
                pass  # a scenario file cannot state the offset of a wall clock from a monotonic one, which is decades
            case (
                MemoryFull()
                | FreeMemory()
                | WhyCutOff()
                | AskCheckpoint()
                | WithdrawCheckpoint()
                | FetchFrom()
                | UnthrottleSnapshot()
                | BeginStaleBackup()
                | BeginMemoryBackup()
                | MeasureAge()
                | DemandFresh()
                | Flush()
                | KeepResult()
                | Pin()
                | Unpin()
                | SaveRecord()
                | Rtt()
            ):
                raise NotImplementedError(f"seeds now send {item}: give it an event in testing/events.py")
            case _:
                assert_never(item)

    def _by_hand(self, source: ReplicaId, target: ReplicaId, message: Message) -> Message:
        """Return the message as a cluster by hand sends it. An echo and its request bear the requester's time."""
        if not isinstance(message, HighestSlots | HighestSlotsOK) or message.incarnation != ECHO_REQUEST:
            return message
        requester = source if isinstance(message, HighestSlots) else target
        turn_us = message.number
        while (requester, turn_us) not in self._shifts_us:  # each echo request of a turn adds a microsecond
            turn_us -= 1
        return replace(message, number=message.number + self._shifts_us[requester, turn_us])

    def _number(self, waiter: object) -> int:
        if id(waiter) not in self._numbers:
            self._waiters.append(waiter)
        return self._numbers.setdefault(id(waiter), len(self._waiters))
