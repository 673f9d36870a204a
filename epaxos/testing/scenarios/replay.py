"""Replays events on a cluster by hand under an invariant, to see whether it still breaks when less happens.

Events that cannot happen are skipped, such as a message that was not sent or a sync with nothing to write. The rest
could have happened by itself: every message was sent, every write was synced or lost in order, and clocks only advance.
So each violation is a real one.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from epaxos.engine.submission import Backlog, Damaged, Pong, Scrubbed
from epaxos.engine.turn import Input, Turn
from epaxos.errors import Rejected, Unknown
from epaxos.ids import PeerId, ReplicaId
from epaxos.machines.interface import BatchMachine
from epaxos.messages import Message
from epaxos.protocols.execution.interface import Executor
from epaxos.protocols.interface import Heard, PeerDown, PeerUp, Receive, Rtt
from epaxos.protocols.registry import spec_of
from epaxos.testing import events
from epaxos.testing.byhand import FOREVER_US, ByHand, InFlightMessage, Waiter
from epaxos.testing.checkers.kv_model import KvModel
from epaxos.testing.checkers.record import Call, Incarnation, Outcome, Record, Violation, as_violation
from epaxos.testing.events import Event
from epaxos.testing.invariants import FinalState, Invariant, Watch
from epaxos.testing.invariants.probes import WatchedMachine, witnessed


@dataclass(frozen=True, slots=True)
class Script:
    """Events, and the cluster that they happen to."""

    settings: Mapping[str, Any]
    """The settings of `ByHand`."""
    events: Sequence[Event]
    calls: Mapping[int, Sequence[Call]] = field(default_factory=dict)
    """Submission -> its calls as they were first made. They are only read."""
    keys: tuple[bytes, ...] = ()
    """The keys that more than one command touches."""


class _Watched(ByHand):
    """A cluster by hand that reports to an invariant. Messages in flight are kept by link, which is faster."""

    def __init__(self, record: Record, watch: Watch, settings: Mapping[str, Any]) -> None:
        self.record = record
        self.watch = watch
        self._machines: dict[ReplicaId, WatchedMachine] = {}
        self.under_way: dict[tuple[ReplicaId, ReplicaId], list[InFlightMessage]] = defaultdict(list)
        self.delivered: dict[tuple[ReplicaId, ReplicaId], list[InFlightMessage]] = defaultdict(list)
        super().__init__(**settings)

    def lend_machine(self, i: ReplicaId, incarnation: int, machine: BatchMachine) -> BatchMachine:
        """As `ByHand.lend_machine`."""
        self._machines[i] = WatchedMachine(self.record, self.watch, Incarnation(i, incarnation), machine)
        return self._machines[i]

    def lend_executor(self, i: ReplicaId, incarnation: int, executor: Executor) -> Executor:
        """As `ByHand.lend_executor`."""
        return witnessed(Incarnation(i, incarnation), executor, self._machines[i], self.watch, {})

    def renew(self, i: ReplicaId) -> None:
        """Do nothing: the events have a crash and a restart there."""

    def _turn(self, i: ReplicaId, inputs: Sequence[Any]) -> Turn:
        self._machines[i].replaying = False
        turn = super()._turn(i, inputs)
        incarnation = Incarnation(i, self.sites[i].incarnation)
        for peers, message in turn.sends:
            self.watch.sends(incarnation, peers, message)
        for flight in self.flights:
            self.under_way[flight.source, flight.target].append(flight)
        self.flights.clear()
        return turn


class _Client:
    """The waiter of a submission."""

    def __init__(self, replay: Replay, calls: list[Call], *, sent_once: bool) -> None:
        self._replay = replay
        self._calls = calls
        self._sent_once = sent_once
        """False if other submissions are for the same call. One of them without a result then shows nothing."""

    def reply(self, first: int, count: int, data: bytes) -> None:
        """As `Waiter.reply`."""
        if self._calls:
            replies = self._replay.record.model.split(data, count)
            for call, reply in zip(self._calls[first : first + count], replies, strict=True):
                self._replay.answered(call, reply, sent_once=self._sent_once)

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """As `Waiter.fail`."""
        if self._sent_once and isinstance(error, Rejected):
            for call in self._calls[first : first + count]:
                self._replay.rejected(call, error.reason)


_Told = (
    events.LinkUp | events.LinkDown | events.Measure | events.Hear | events.DiskBehind | events.Find | events.EndScrub
)
"""The events that are one input of an engine, and nothing else."""


def _input(event: _Told) -> Input:
    """Return what the engine takes when this happens."""
    match event:
        case events.LinkUp(_, peer):
            return PeerUp(peer=peer)
        case events.LinkDown(_, peer):
            return PeerDown(peer=peer)
        case events.Measure(_, peer, rtt_us, 0, sent_bytes, queue_bytes):
            return Pong(PeerId(peer), rtt_us, sent_bytes, queue_bytes)
        case events.Measure(_, peer, rtt_us, backlog_us):
            return Rtt(peer=peer, rtt_us=rtt_us, backlog_us=backlog_us)
        case events.Hear(_, peer, is_sending):
            return Heard(peer=peer, is_sending=is_sending)
        case events.DiskBehind(_, percent):
            return Backlog(percent)
        case events.Find(_, key, is_incurable):
            return Damaged(key, is_incurable)
        case events.EndScrub(_, is_whole):
            return Scrubbed(is_whole)


Happening = tuple[Event, Callable[[], object]]
"""An event that can happen, and the function that makes it happen."""


class Replay:
    """One replay of a script under invariants of these kinds."""

    def __init__(self, script: Script, kinds: Sequence[type[Invariant]]) -> None:
        self._script = script
        self.record = Record(KvModel(), script.keys, script.settings["window"], spec_of(script.settings["protocol"]))
        self.watch = Watch(self.record, kinds)
        self._ticks = 0
        self._calls: dict[int, Call] = {}
        self._clients: dict[int, _Client] = {}
        self._submissions = Counter(call.number for calls in script.calls.values() for call in calls)
        """The number of submissions of each call. A client with a session sends a command more than once."""
        self._cluster = _Watched(self.record, self.watch, script.settings)
        self.record.replicas = lambda: self._cluster.sites
        self.happened: list[Event] = []
        """The events that happened. The last one may not have finished."""

    def run(self) -> Violation | None:
        """Replay the script up to the first violation, and return it."""
        try:
            with as_violation():
                for event in self._script.events:
                    happening = self._happening(event)
                    if happening is not None:
                        self.happened.append(happening[0])
                        happening[1]()
                self.watch.finished(FinalState({}, {}, {}, settled=True))
        except Violation as violation:
            return violation
        return None

    # -- events

    def _happening(self, event: Event) -> Happening | None:
        """Return the part of an event that can happen now, or None."""
        cluster = self._cluster
        if isinstance(event, events.Deliver):
            return self._arrival(event)
        assert not isinstance(event, events.Drop | events.Wake | events.Act | events.Line), f"no trace has {event}"
        site = cluster.sites[event.site]
        match event:
            case events.HoldDisk(me) | events.HoldTurns(me):
                held = cluster.hold_disk if isinstance(event, events.HoldDisk) else cluster.hold_turns
                return event, partial(held.add, me)
            case events.SetWall(me, wall_us):
                return event, partial(cluster.set_wall, me, wall_us)
            case events.Corrupt(me, key, flaw):
                return event, partial(cluster.corrupt, me, key, flaw)
            case events.Restart(me, alone) if not site.up:
                return event, partial(cluster.restart, me, alone=alone)
            case _ if not site.up:
                return None
            case events.Submit():
                return event, partial(self._submit, event)
            case events.StaleRead(me, _, packed, connection_id):
                return event, partial(cluster.read_here, me, packed, Waiter(), connection_id=connection_id)
            case events.Cancel(me, number, only) if number in self._clients:
                return event, partial(cluster.cancel, me, self._clients[number], only)
            case events.Sync(me, write_batches) if site.disk.unsynced:
                waiting = site.disk.unsynced[:write_batches]
                return events.Sync(me, len(waiting)), partial(cluster.sync, me, waiting[-1])
            case events.Crash(me, keep):
                keep = min(keep, len(site.disk.unsynced))
                return events.Crash(me, keep), partial(cluster.crash, me, keep)
            case _ if isinstance(event, _Told):
                return event, partial(cluster.turn, event.site, _input(event))
            case events.DiskSpace():
                return event, partial(self._measure, event)
            case events.Turn(me, after_us, timers):
                return event, partial(cluster.take, me, after_us, timers)
        return None

    def _arrival(self, event: events.Deliver) -> Happening | None:
        """Return the delivery of that message, or of one of the same type about the same id."""
        source, target, message = event
        if not self._cluster.sites[target].up:
            return None
        link = source, target
        under_way, delivered = self._cluster.under_way[link], self._cluster.delivered[link]
        for same in (_is(message), _stands_for(message)):
            for flights in (under_way, delivered):
                flight = next((flight for flight in flights if same(flight.message)), None)
                if flight is not None:
                    if flights is under_way:
                        under_way.remove(flight)
                        delivered.append(flight)
                    receive = Receive(peer=source, message=flight.message)
                    return event._replace(message=flight.message), partial(self._cluster.turn, target, receive)
        return None

    def _measure(self, event: events.DiskSpace) -> None:
        free_space = event.measured()
        for hook in self.watch.measured:
            hook(Incarnation(event.site, self._cluster.sites[event.site].incarnation), free_space)
        self._cluster.turn(event.site, free_space)

    # -- clients

    def _submit(self, event: events.Submit) -> None:
        site, number, packed, commands, connection_id, timeout_us = event
        calls = [self._call(site, call) for call in self._script.calls.get(number, ())]
        sent_once = all(self._submissions[call.number] == 1 for call in calls)
        if sent_once:
            for hook in self.watch.asked:
                for call in calls:
                    hook(call)
        client = self._clients[number] = _Client(self, calls, sent_once=sent_once)
        self._cluster.submit_packed(
            site,
            packed,
            client,
            count=commands,
            connection_id=number if connection_id is None else connection_id,
            timeout_us=FOREVER_US if timeout_us is None else timeout_us,
        )

    def _call(self, site: ReplicaId, made: Call) -> Call:
        """Return the same call, made in this replay."""
        if made.number not in self._calls:
            incarnation = Incarnation(site, self._cluster.sites[site].incarnation)
            call = Call(made.number, incarnation, made.connection_id, made.form, self._tick())
            self._calls[made.number] = call
            self.record.calls.append(call)
        return self._calls[made.number]

    def _tick(self) -> int:
        self._ticks += 1
        return self._ticks

    def answered(self, call: Call, reply: bytes, *, sent_once: bool) -> None:
        """Take the result of a call. Raises Violation if it had another one."""
        if call.outcome is Outcome.DONE and call.reply != reply:
            raise Violation("at_most_once", f"{call} was answered {call.reply!r}, and another copy {reply!r}")
        if call.outcome is Outcome.OPEN:
            executed = self._cluster.sites[call.incarnation.replica].engine.executor.executed()
            for hook in self.watch.replied if sent_once else ():
                hook(call, executed)
            call.outcome, call.reply, call.returned = Outcome.DONE, reply, self._tick()
            for hook in self.watch.answered:
                hook(call)

    def rejected(self, call: Call, reason: str) -> None:
        """Take note that a command was certainly not applied."""
        call.outcome, call.refusal, call.returned = Outcome.REJECTED, reason, self._tick()


def _is(message: Message) -> Callable[[Message], bool]:
    return lambda other: other == message


def _stands_for(message: Message) -> Callable[[Message], bool]:
    kind, id_ = type(message), getattr(message, "id", None)
    return lambda other: type(other) is kind and getattr(other, "id", None) == id_
