"""Random walks through worlds that are too large to visit: five or seven replicas, two to four commands.

A walk has two parts. The first has a limited number of events: commands, up to seven recoveries, up to three restarts,
replicas that fall silent, disks that take their time, and messages that are lost, late or repeated, at rates
that the walk drew for each kind. Few decisions arrive and recoveries are many, since a bug in them shows only where
several meet. In the second part a quorum survives, and one of its members recovers everything undecided. That must end,
and the result must agree with what any replica, silent ones included, has decided and executed before.

A walk is a function of (n, seed, number), and of its profile if one is given. Local states hardly recur here, so every
step is made.
"""

import random
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from epaxos.ids import InstanceId
from epaxos.internal_limits import INTERNAL_LIMITS
from epaxos.messages import Message
from epaxos.protocols.epaxos import messages
from epaxos.protocols.epaxos.instance import Phase
from epaxos.protocols.epaxos.kinds import IMMEDIATE, UNANIMOUS, VOTED, Plan, bitmap
from epaxos.testing.sim.workers import as_ready
from tests.search.model.executing import ExecutingSite, Moments
from tests.search.model.invariants import Broken, Facts, Judge, check_restart
from tests.search.model.rates import AMNESIA, DISORDER, REMATCH, STALL, STANDOFF, draw
from tests.search.model.scope import CHECKPOINT, Scope
from tests.search.model.site import Crash, Deliver, Event, Fire, Move, Recover, Resend, Submit, Sync, What

COMMANDS_MAX: Final = 4
SUBMITS_MAX: Final = 2
"""The most commands of one lane in a walk."""
_CHUNK: Final = 250
"""The number of walks that a process does before it reports."""
_MOVES_MAX: Final = 400
"""The most moves of the first part."""
_ROUNDS: Final = 12
"""The most rounds of recoveries in the second part."""
_SETTLING_MAX: Final = 1_000
_CYCLE: Final = 16
_SELECTED: Final = {
    4: AMNESIA.name,
    6: STANDOFF.name,
    10: STALL.name,
    11: AMNESIA.name,
    12: REMATCH.name,
    14: STANDOFF.name,
    15: STALL.name,
}
"""The profiles of the walks with these places in each cycle, unless a profile is given. Only odd ones have kinds."""
_RESERVED_SLOTS: Final = (0, 2)
"""The values of `InternalLimits.reserved_slots`. Each reserved slot is one more instance after a restart."""
_CORES: Final = 0.85
"""The chance of a fixed quorum, in a walk with scheduled instances."""
_EARLY: Final = 0.6
"""The chance that a recovering member sends Validate with Recover, if it may (K7)."""
_SLOW_DISKS: Final = 0.25
"""The chance that saves reach the disks by events of their own. Otherwise urgent ones do so at once."""
_NEAR: Final = 4
"""In every second run of this many walks, a PreAccept does not wait for a slow disk to have its record (E1)."""
_SYNC_COMES: Final = 0.5
"""The chance, before each move, that one of the waiting saves reaches its disk, if the disks are slow."""
_STALL_ENDS: Final = 0.03
"""The same for a disk that stalls."""
_LATE_COMES: Final = 0.04
"""The chance, before each move, that a late message starts to move."""


def walking_scope(n: int) -> Scope:
    """Return a scope in which every replica may submit, on a shared key or on one of its own."""
    commands = [(lane, key) for lane in range(n) for key in (*("k",) * SUBMITS_MAX, f"own{lane}", CHECKPOINT)]
    description = f"walks: {n} replicas, with the commands, recoveries and restarts that each walk draws"
    return Scope(name=f"walks-{n}", description=description, commands=tuple(commands), n=n, restarts=3)


@dataclass(slots=True)
class Summary:
    """The result of some walks."""

    n: int
    walks: int = 0
    moves: int = 0
    recoveries: int = 0
    restarts: int = 0
    fetched: int = 0
    """The states that a replica has fetched from another one."""
    decided: Counter[str] = field(default_factory=Counter)
    """How many ids ended as "value" and as "nop"."""
    wall_s: float = 0.0
    violation: Broken | None = None
    number: int | None = None
    """The walk that broke an invariant."""
    way: tuple[Move, ...] = ()
    slow_disk: bool = False
    """True if the disks of that walk were slow."""

    def add(self, other: Summary) -> None:
        """Add another summary, and keep the first violation."""
        self.walks += other.walks
        self.moves += other.moves
        self.recoveries += other.recoveries
        self.restarts += other.restarts
        self.fetched += other.fetched
        self.decided += other.decided
        if other.violation is not None and self.violation is None:
            self.violation, self.number = other.violation, other.number
            self.way, self.slow_disk = other.way, other.slow_disk


class Walker:
    """Makes the walks of one scope, one after the other."""

    def __init__(
        self, n: int, seed: int, *, inside: bool = True, profile: str | None = None, is_classic: bool = False
    ) -> None:
        """Without `inside` a walk fails only by what a user could notice: agreement, visibility, order, liveness.

        All walks have the profile of that name, if one is given. Odd ones mix all kinds of instances, unless
        `is_classic`.
        """
        self.is_classic = is_classic
        self.scope = walking_scope(n)
        self.seed = seed
        self.inside = inside
        self.profile = profile
        self.judge = Judge(self.scope, inside=inside)

    def run(self, first: int, count: int) -> Summary:
        """Make the walks first … first + count - 1, until one of them breaks an invariant."""
        begun, summary = time.perf_counter(), Summary(self.scope.n)
        for number in range(first, first + count):
            walk = Walk(self, number)
            try:
                walk.go(summary.decided)
            except AssertionError as error:
                broken = error if isinstance(error, Broken) else Broken("assertion", str(error))
                if self.inside or broken.invariant != "assertion":
                    summary.violation, summary.number = broken, number
                    summary.way, summary.slow_disk = tuple(walk.way), walk.slow_disk
            summary.walks += 1
            summary.moves += len(walk.way)
            summary.recoveries += walk.recovered
            summary.restarts += walk.restarted
            summary.fetched += sum(site.fetched for site in walk.sites)
            if summary.violation is not None:
                break
        summary.wall_s = time.perf_counter() - begun
        return summary


def walk_many(n: int, seed: int, first: int, count: int, jobs: int) -> Iterator[Summary]:
    """Make the same walks in `jobs` processes, a few hundred at a time. Ends after a part that broke an invariant."""
    chunks = [(n, seed, at, min(_CHUNK, first + count - at)) for at in range(first, first + count, _CHUNK)]
    if jobs == 1:
        results: Iterator[Summary] = map(_chunk, chunks)
        yield from _until_broken(results)
        return
    yield from _until_broken(result for _, result in as_ready(_chunk, chunks, jobs))


def _chunk(chunk: tuple[int, int, int, int]) -> Summary:
    n, seed, first, count = chunk
    return Walker(n, seed).run(first, count)


def _until_broken(results: Iterator[Summary]) -> Iterator[Summary]:
    for result in results:
        yield result
        if result.violation is not None:
            return


class Walk:
    """One walk."""

    def __init__(self, walker: Walker, number: int) -> None:
        self.scope = walker.scope
        self.judge = walker.judge
        self.inside = walker.inside
        self.n = self.scope.n
        self.rng = rng = random.Random(walker.seed << 40 | number)
        self.slow_disk = rng.random() < _SLOW_DISKS
        moments: Moments = {}
        self.has_kinds = walker.profile == DISORDER.name or (bool(number % 2) and not walker.is_classic)
        self.core = self._majority() if self.has_kinds and rng.random() < _CORES else 0
        self.profile = profile = draw(rng, walker.profile or _SELECTED.get(number % _CYCLE), has_kinds=self.has_kinds)
        self.slow_disk |= bool(profile.crashes)
        is_near = not profile.stalls and (bool(profile.crashes) or (self.slow_disk and number // _NEAR % 2 == 1))
        limits = INTERNAL_LIMITS._replace(reserved_slots=rng.choice(_RESERVED_SLOTS)) if is_near else INTERNAL_LIMITS
        if profile.stalls:
            limits = limits._replace(reserved_slots=0, distant_reserved_slots=rng.choice(_RESERVED_SLOTS))
        if profile.competitors:
            limits = limits._replace(competitors=rng.choice(profile.competitors))
        self.sites = [
            ExecutingSite(
                i,
                self.n,
                slow_disk=self.slow_disk,
                moments=moments,
                core=self.core,
                limits=limits,
                is_near=is_near,
                is_distant=profile.stalls,
            )
            for i in range(self.n)
        ]
        self.way: list[Move] = []
        self.under_way: list[tuple[int, int, Message]] = []
        """(source, target, message)"""
        self.said: list[list[What]] = [[] for _ in range(self.n)]
        self.silent: set[int] = set()
        self.recoveries = rng.choice(profile.recoveries)
        self.recovered = self.restarted = 0
        self.crashing = rng.randrange(self.n) if rng.random() < profile.crash else None
        self.fatal = rng.choice(profile.fatal) if profile.fatal else None
        """`crashing` dies after its first message of this type."""
        self.submits = self._plan()
        self.coordinators = [lane for lane, _ in self.submits]
        self.crashes = rng.choices(self.coordinators, k=rng.choice(profile.crashes)) if profile.crashes else []
        """The replicas that crash after `crashing`, the last one first."""
        if self.crashes:
            self.crashing = self.crashes.pop()
        self.victim = self.coordinators[0] if rng.random() < profile.one_victim else None
        """The lane whose ids are recovered, if it is always the same."""
        self.silences = {
            rng.randrange(2, 40): lane
            for lane in self.coordinators[: (self.n - 1) // 2]
            if rng.random() < profile.silence
        }
        """Move -> the replica that falls silent before it."""
        self.brisk = rng.random() < profile.brisk
        self.alone, self.eager = rng.choice(profile.alone), rng.choice(profile.eager)
        self.duplicate = rng.choice(profile.duplicate)
        self.recoverers = rng.sample(range(self.n), self.n if profile.is_cut_off else rng.choice((1, 2, 3, self.n)))
        self.fate: dict[tuple[type, object, int], tuple[float, float]] = {}
        """(kind, id, ballot) -> (rate of loss, chance of coming late)."""
        self.late: list[tuple[int, int, Message]] = []
        self.reckoning = False
        # The events to choose from, until a replica moves. Most looks find nothing new.
        self._due: list[tuple[int, Event]] | None = None
        self._unsynced: list[int] | None = None
        self._recoverable: dict[int, list[InstanceId]] = {}

    def _plan(self) -> list[tuple[int, int]]:
        """Return (replica, which of its batches) of the commands, most of them in conflict."""
        rng, profile = self.rng, self.profile
        lanes = rng.sample(range(self.n), rng.choice(profile.commands))
        plan = [(lane, 0) for lane in lanes]
        if rng.random() < profile.more:
            plan.append((lanes[0], 1))
        if rng.random() < profile.more and len(plan) < COMMANDS_MAX:
            plan.append((lanes[-1], SUBMITS_MAX))
        if profile.checkpoints:
            for lane in rng.sample(range(self.n), rng.choice(profile.checkpoints)):
                plan.insert(rng.randint(1, len(plan)), (lane, SUBMITS_MAX + 1))
        return plan

    def _majority(self) -> int:
        return bitmap(self.rng.sample(range(self.n), self.n // 2 + 1))

    def _kind(self) -> Plan:
        """Draw how a batch is committed. At time 0 only its coordinator holds it."""
        kinds = (IMMEDIATE, VOTED, IMMEDIATE, *3 * (UNANIMOUS if self.core else VOTED,))
        kind = self.rng.choice(kinds) if self.has_kinds else IMMEDIATE
        if kind == IMMEDIATE:
            return Plan(kind, self.core)
        return Plan(kind, self.core if kind == UNANIMOUS else self._majority(), self.rng.choice((0, 0, 0, 0, 1, 2)))

    # -- the mischief

    def go(self, decided: Counter[str]) -> None:
        """Make the whole walk. Counts what ids ended as. Raises Broken."""
        rng = self.rng
        for at in range(_MOVES_MAX):
            if at in self.silences:
                self.silent.add(self.silences[at])
                self._due = self._unsynced = None
            if self.late and rng.random() < _LATE_COMES:
                self.under_way.append(self.late.pop(rng.randrange(len(self.late))))
            if (unsynced := self._unsynced) is None:
                unsynced = self._unsynced = self._waiting_for_disks()
            if unsynced and rng.random() < _SYNC_COMES:
                self._sync_unless_stalled(rng.choice(unsynced))
            elif self.under_way and rng.random() > self.alone:
                self._deliver(-1 if self.brisk else int(rng.random() * len(self.under_way)))
            elif not self._something() and not self.under_way and not self.late and not unsynced:
                break
        self._reckon()
        found = self.judge.judge([Facts.of(said) for said in self.said])
        for site in self.sites:
            self.judge.execution(found, site.ran)
        decided.update("nop" if payload is None else "value" for payload, _ in found.values())

    def _sync_unless_stalled(self, who: int) -> None:
        site = self.sites[who]
        is_stalled = self.profile.stalls and who == self.crashing and site.durable > 0  # its limit comes first
        if not is_stalled or self.rng.random() < _STALL_ENDS:
            self._on_event(who, Sync())

    def _waiting_for_disks(self) -> list[int]:
        """Return the replicas with records that wait for the disk: a slow one, or a snapshot that waits for any."""
        return [i for i, site in enumerate(self.sites) if site.saves and i not in self.silent and self._waits(site)]

    def _waits(self, site: ExecutingSite) -> bool:
        return self.slow_disk or site.checkpoints.snapshots.is_writing

    def _something(self) -> bool:
        """Make a submission, a timer, a recovery or a crash. Returns False if none is left."""
        rng = self.rng
        draw = rng.random()
        if self.submits and draw < self.eager:
            lane, which = self.submits.pop(0)
            if lane not in self.silent:
                self._on_event(lane, Submit(self.scope.lanes[lane][which], self._kind()))
            return True
        draw = rng.random()
        if self._due is None:
            self._due = self._timers(i for i in range(self.n) if i not in self.silent)
        timers = self._due
        if timers and draw < 0.55:
            self._on_event(*rng.choice(timers))
        elif self.recoveries and draw < 0.9:
            self._recover()
        elif self.crashing is not None and draw < 0.95 and not (self.profile.crashes and self.submits):
            self._crash(self.crashing)
        else:
            return bool(self.submits or timers or self.recoveries)
        return True

    def _timers(self, where: Iterable[int]) -> list[tuple[int, Event]]:
        return [(i, Fire(timer)) for i in where for timer in sorted(self.sites[i].timers, key=repr)]

    def _recover(self) -> None:
        who = self.rng.choice(self.recoverers)
        choices = self._recoverable.get(who)
        if choices is None:
            all_ids = self.sites[who].protocol.recoverable()
            if self.profile.is_cut_off:
                all_ids = [id_ for id_ in all_ids if id_.lane != who]
            choices = self._recoverable[who] = [i for i in all_ids if self.victim is None or i.lane == self.victim]
        self.recoveries -= who in self.silent or bool(choices)
        if choices and who not in self.silent:
            self.recovered += 1
            id_ = self.rng.choice(choices)
            is_early = self.sites[who].protocol.may_validate_early(id_) and self.rng.random() < _EARLY
            self._on_event(who, Recover(id_, is_early))

    def _crash(self, who: int) -> None:
        self.crashing = None
        if self.crashes:
            self.crashing, self.fatal = self.crashes.pop(), self.rng.choice(self.profile.fatal)
        self.restarted += 1
        self._on_event(who, Crash(self.rng.randint(0, len(self.sites[who].saves))))
        if self.inside:
            check_restart(self.sites[who], self.said[who])

    # -- moves

    def _deliver(self, at: int) -> None:
        """Deliver one of the messages in flight. Now and then it stays, to arrive again."""
        flights = self.under_way
        source, target, message = flight = flights[at]
        flights[at] = flights[-1]
        flights.pop()
        if self.rng.random() < self.duplicate:
            self.late.append(flight)
        if target not in self.silent:
            self._on_event(target, Deliver(source, message))

    def _on_event(self, who: int, event: Event) -> None:
        self._due = self._unsynced = None
        self._recoverable.clear()
        self.way.append(Move(who, event))
        leaves = self.sites[who].on_event(event)
        for target, what in leaves:
            self.said[who].append(what)
            if isinstance(what, Message):
                self._send(who, target, what)
        if who == self.crashing and any(type(what) is self.fatal for _, what in leaves):
            self._crash(who)

    def _send(self, source: int, target: int, message: Message) -> None:
        """Send a message: it is lost, late or in flight."""
        if self.reckoning:
            self.under_way.append((source, target, message))
            return
        if self.profile.is_cut_off and isinstance(message, messages.Recover) and message.lane == target:
            return
        rng, kind = self.rng, type(message)
        key = kind, getattr(message, "id", None), getattr(message, "ballot", 0)
        fate = self.fate.get(key)
        if fate is None:
            profile = self.profile
            lost, late = profile.losses.get(kind, (0.0,)), profile.lates.get(kind, profile.late)
            fate = self.fate[key] = rng.choice(lost), rng.choice(late)
        if rng.random() >= fate[0]:
            (self.late if rng.random() < fate[1] else self.under_way).append((source, target, message))

    # -- the reckoning

    def _reckon(self) -> None:
        """Let the survivors decide whatever is undecided among them. Raises Broken if that does not end."""
        rng, n = self.rng, self.n
        living = [i for i in range(n) if i not in self.silent]
        rng.shuffle(living)
        if rng.random() < 0.6:
            living.sort(key=lambda i: i in self.coordinators)
        some = n - (n - 1) // 2
        survivors = living[: rng.choice((some, some, len(living)))]
        leader = self.sites[living[0]]
        self.reckoning, self.crashing = True, None
        self.under_way = self.under_way if rng.random() < 0.3 else []
        self._sync(survivors)
        for i in survivors:
            self._on_event(i, Resend())
        for _ in range(_ROUNDS):
            self._settle(leader.me, survivors)
            choices = leader.protocol.recoverable()
            if not choices and not leader.fetches:
                break
            for id_ in choices:
                self._on_event(leader.me, Recover(id_))
            self._on_event(leader.me, Resend())
        undecided = [str(id_) for id_, one in leader.protocol.state.live.items() if one.phase is not Phase.COM]
        if undecided:
            raise Broken(
                "liveness", f"replica {leader.me} among {sorted(survivors)} cannot decide {', '.join(undecided)}"
            )
        if leader.executor.waiting():
            raise Broken("liveness", f"replica {leader.me} has decided everything and cannot execute all of it")

    def _sync(self, survivors: list[int]) -> None:
        """Let the slow disks among the survivors write everything."""
        for i in self._waiting_for_disks():
            while i in survivors and self.sites[i].saves:
                self._on_event(i, Sync())

    def _settle(self, leader: int, survivors: list[int]) -> None:
        """Deliver everything between the survivors and the leader. Its timers fire when nothing is in flight."""
        for _ in range(_SETTLING_MAX):
            flights, self.under_way = self.under_way, []
            for source, target, message in flights:
                if target in survivors and source in survivors and leader in (source, target):
                    self._on_event(target, Deliver(source, message))
            self._sync(survivors)
            if not self.under_way:
                timers = self._timers([leader])
                if not timers:
                    return
                self._on_event(*timers[0])
        raise Broken("liveness", "messages without end")
