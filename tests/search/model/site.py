"""One replica without a clock: the protocol that ships, its disk, and what waits for the disk.

The duties of the engine (`protocols/interface.py`) are done here in their simplest form. Saves reach the disk in order,
and messages wait for the urgent saves before them. Admission is left out, and execution is in `executing`.
"""

import hashlib
from collections.abc import Iterator
from typing import Final, NamedTuple

from epaxos.command import Batch, Payload
from epaxos.ids import Frontier, InstanceId, ReplicaId, Vector
from epaxos.internal_limits import INTERNAL_LIMITS, InternalLimits
from epaxos.messages import Message, SlotRange
from epaxos.protocols.epaxos.acceptor import evidence
from epaxos.protocols.epaxos.coordinator import SILENT
from epaxos.protocols.epaxos.hot_keys.lateness import LATE
from epaxos.protocols.epaxos.kinds import Plan
from epaxos.protocols.epaxos.messages import Commit, CommitQuery, Waiting
from epaxos.protocols.epaxos.protocol import TICK, EPaxos
from epaxos.protocols.epaxos.recovery.trigger import QUIET
from epaxos.protocols.interface import (
    NEWEST,
    ClearTimer,
    Decide,
    Durable,
    Effect,
    Note,
    Now,
    Propose,
    ProtocolConfig,
    Receive,
    Save,
    SaveSeq,
    Send,
    SetTimer,
    Start,
    Timer,
    Wake,
)
from epaxos.storage.identity import NEWEST_VERSION

NOW: Final = Now(0, 0, version=NEWEST_VERSION)
WINDOW: Final = 64
OUTSIDE: Final = -1
"""The target of markers, which no replica receives."""


class FastCommit(NamedTuple):
    """Not a message: a marker that this replica has decided an immediate `id` on the fast path."""

    id: InstanceId
    dep: Vector


class Decided(NamedTuple):
    """Not a message: a marker that this replica has told its executor of a decision."""

    id: InstanceId
    payload: Payload
    dep: Vector


Marker = FastCommit | Decided
What = Message | FastCommit | Decided
"""A message of a replica, or a marker of its own."""
Said = tuple[ReplicaId, What]
"""(target, what)"""


class Submit(NamedTuple):
    """A client's batch, and how it is to be committed."""

    batch: Batch
    plan: Plan = Plan()


class Deliver(NamedTuple):
    """A message from `source` arrives."""

    source: ReplicaId
    message: Message


class Fire(NamedTuple):
    """A timer that is set fires."""

    timer: Timer


class Recover(NamedTuple):
    """This replica recovers the id now, as some timing would have it."""

    id: InstanceId
    early: bool = False
    """True if Validate is sent with Recover (K7)."""


class Resend(NamedTuple):
    """This replica sends again what was not answered. That changes nothing if no message is ever lost."""


class Sync(NamedTuple):
    """The oldest waiting save reaches the disk."""


class Crash(NamedTuple):
    """The replica crashes with `keep` of the waiting saves on its disk, and restarts."""

    keep: int


Event = Submit | Deliver | Fire | Recover | Resend | Sync | Crash


class Move(NamedTuple):
    """One event at one replica."""

    replica: ReplicaId
    event: Event


class _NoChance:
    """The protocol must not draw: jitter is a choice of the explorer."""

    def random(self) -> float:
        raise AssertionError("a draw in frozen time")

    def randrange(self, start: int, stop: int, /) -> int:
        raise AssertionError("a draw in frozen time")


class _Records:
    """A `LogView` of the durable records."""

    def __init__(self, records: dict[bytes, bytes]) -> None:
        self.records = records

    def get(self, key: bytes) -> bytes | None:
        return self.records.get(key)

    def scan(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        return iter([(key, self.records[key]) for key in sorted(self.records) if first <= key < last])


class Site:
    """One replica. `take` changes it, so `copy` it first to keep the old state."""

    __slots__ = (
        "asked",
        "core",
        "durable",
        "held",
        "is_distant",
        "is_near",
        "limits",
        "log",
        "me",
        "mortal",
        "n",
        "protocol",
        "saves",
        "slow_disk",
        "timers",
        "urgent",
    )

    def __init__(
        self,
        me: ReplicaId,
        n: int,
        *,
        slow_disk: bool,
        mortal: bool,
        asked: bool,
        core: int = 0,
        limits: InternalLimits = INTERNAL_LIMITS,
        is_near: bool = False,
        is_distant: bool = False,
    ) -> None:
        self.me = me
        self.n = n
        self.core = core
        self.limits = limits
        self.slow_disk = slow_disk
        self.is_near = is_near
        """True if a PreAccept leaves before its record is durable (E1). Even a quick disk then takes one more event."""
        self.is_distant = is_distant
        """True if the replica's instances do not wait for its disk (E6)."""
        self.mortal = mortal
        """True if it may still crash. Otherwise its disk is never read."""
        self.asked = asked
        """True if a CommitQuery of every peer for every id is always in flight."""
        self.log = _Records({})
        self._begin()

    def _begin(self) -> list[Said]:
        # With this `retry_us` no batch is long. R11 would put its recoveries off for a time, and `NOW` never moves.
        config = ProtocolConfig(me=self.me, n=self.n, window=WINDOW, retry_us=100_000, limits=self.limits)
        self.protocol = EPaxos(config, _NoChance(), self.log)
        self.protocol.state.fixed_quorum = self.core
        self.protocol.state.peers.are_distant = self.is_distant
        if self.is_near:  # a fast quorum and no more, so that no PreAccept is thrifty
            self.protocol.state.peers.near = self.protocol.state.others[: self.protocol.state.quorums.fast - 1]
        self.saves: tuple[Save, ...] = ()
        """The saves that are not on disk, oldest first."""
        self.held: tuple[tuple[int, ReplicaId, What], ...] = ()
        """(write_seq it waits for, target, message or marker)."""
        self.urgent = 0
        """The `write_seq` of the newest urgent save."""
        self.durable = 0
        self.timers: frozenset[Timer] = frozenset()
        return self._carry_out(self.protocol.step(NOW, self._start()))

    def _start(self) -> Start:
        """Return the first event. Earlier incarnations have executed nothing, unless a subclass executes."""
        return Start(incarnation=1, executed=Frontier((0,) * self.n, frozenset()))

    def copy(self) -> Site:
        """Return the same replica, to change on its own."""
        kind = type(self)
        clone = kind.__new__(kind)
        for name in (*Site.__slots__, *(kind.__slots__ if kind is not Site else ())):
            setattr(clone, name, getattr(self, name))
        clone.log = _Records(self.log.records.copy())
        clone.protocol = self.protocol.copy(clone.log)
        return clone

    def digest(self) -> bytes:
        """Return a hash that is equal for replicas that answer everything alike."""
        rest: list[object] = [self.me, sorted(map(repr, self.timers))]
        if self.slow_disk or self.mortal:
            rest.append([(save.write_seq - self.durable, save.urgent) for save in self.saves if self.slow_disk])
            rest.append([(write_seq - self.durable, target, what) for write_seq, target, what in self.held])
        if self.mortal:
            rest.append([(save.puts, save.drops, save.urgent) for save in self.saves])
            rest.append(sorted(self.log.records.items()))
        return hashlib.blake2b(self.protocol.digest() + repr(rest).encode(), digest_size=16).digest()

    # -- events

    def on_event(self, event: Event) -> list[Said]:
        """Take one event. Returns what leaves because of it."""
        match event:
            case Submit(batch, plan):
                self.protocol.coordinator.contention.forced = plan
                effects = self.protocol.step(NOW, Propose(batch=batch, deadline_us=0))
                if self.is_near and not self.slow_disk:
                    said = [one for effect in effects for one in self._effect(effect)]
                    return said + self._release(self.urgent - 1)
            case Deliver(source, message):
                effects = self.protocol.step(NOW, Receive(peer=source, message=message))
            case Fire(timer):
                self.timers -= {timer}
                effects = self.protocol.step(NOW, Wake(timer=timer))
            case Recover(id_, early):
                effects = self.protocol.recover(NOW, id_, early=early)
            case Resend():
                effects = self.protocol.resend(NOW)
            case Sync():
                return self._sync(self.saves[0].write_seq)
            case Crash(keep):
                self._store(self.saves[:keep])
                return self._begin()
        return self._carry_out(effects)

    def _carry_out(self, effects: list[Effect]) -> list[Said]:
        said: list[Said] = []
        for effect in effects:
            said += self._effect(effect)
        if not self.slow_disk and self.urgent > self.durable:
            said += self._sync(self.urgent)
        return said

    def _effect(self, effect: Effect) -> list[Said]:
        match effect:
            case Save():
                self.saves = *self.saves, effect
                if effect.urgent:
                    self.urgent = effect.write_seq
            case Send(peers=peers, message=message, after=after):
                short = isinstance(message, Commit) and message.payload is None
                if not (short and self.asked):  # the whole one is sent as well
                    return self._hold(after, [*((peer, message) for peer in peers), *self._own_answer(message)])
            case Decide(id=id_, payload=payload, order=tuple() as dep, after=after):
                write_seq = self._hold(after, [(OUTSIDE, Decided(id_, payload, dep))])
                return write_seq + self._send_commits(id_) if self.asked else write_seq
            case Note(event="fast_commit", id=InstanceId() as id_):
                instance = self.protocol.state.live[id_]
                return [] if instance.kind else self._hold(NEWEST, [(OUTSIDE, FastCommit(id_, instance.dep))])
            case SetTimer(timer=timer):
                name = timer[0] if isinstance(timer, tuple) else timer
                if name not in (TICK, SILENT, LATE, QUIET):  # what these do is the events Resend and Recover
                    self.timers |= {timer}
            case ClearTimer(timer=timer):
                self.timers -= {timer}
            case _:
                pass
        return []

    def _own_answer(self, message: Message) -> list[Said]:
        """Return this replica's own answer to Recover if `message` is a Waiting. It counts there, and is never sent."""
        if not isinstance(message, Waiting):
            return []
        return [(OUTSIDE, evidence(self.protocol.state, self.protocol.state.live[message.id]))]

    def _send_commits(self, id_: InstanceId) -> list[Said]:
        """Answer the queries for this id, which was just decided."""
        query = CommitQuery(epoch=id_.epoch, ranges=(SlotRange(id_.lane, id_.slot, id_.slot),))
        peers = [peer for peer in range(self.n) if peer != self.me]
        answers = [self.protocol.step(NOW, Receive(peer=peer, message=query)) for peer in peers]
        return [one for effects in answers for effect in effects for one in self._effect(effect)]

    def _hold(self, after: int, what: list[Said]) -> list[Said]:
        write_seq = self.urgent if after == NEWEST else after
        if write_seq <= self.durable:
            return what
        self.held = *self.held, *((write_seq, *one) for one in what)
        return []

    # -- the disk

    def _store(self, saves: tuple[Save, ...]) -> None:
        for save in saves:
            self.log.records.update(save.puts)
            for key in save.drops:
                self.log.records.pop(key, None)

    def _sync(self, upto: int) -> list[Said]:
        return self._release(upto) + self._carry_out(self.protocol.step(NOW, Durable(mark=SaveSeq(upto))))

    def _release(self, upto: int) -> list[Said]:
        """Store the saves up to a sequence number, and return what has waited for them."""
        done = tuple(save for save in self.saves if save.write_seq <= upto)
        self._store(done)
        self.saves = self.saves[len(done) :]
        self.durable = upto
        said: list[Said] = [(target, what) for write_seq, target, what in self.held if write_seq <= upto]
        self.held = tuple(one for one in self.held if one[0] > upto)
        return said

    # -- timers

    def drop_idle_timers(self) -> None:
        """Drop timers that change nothing now. They never will: what they would bring forward is over."""
        if self.timers:
            before = self.protocol.digest()
            self.timers = frozenset(timer for timer in self.timers if self._after(timer) != before)

    def _after(self, timer: Timer) -> bytes:
        clone = self.protocol.copy(self.log)
        clone.step(NOW, Wake(timer=timer))
        return clone.digest()
