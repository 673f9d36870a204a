"""A cluster of whole engines in which the caller makes every event: each message, sync, crash and timer.

It is for sequences that must be exact, step by step: scenario files (`scenarios`) and tests. The engines are those that
ship, with any protocol of the registry. The disks lose what was not synced. If chance should choose the events, use the
simulator (`sim`).
"""

import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from epaxos.command import READ, Batch, Command, Entry, Payload
from epaxos.engine import submission
from epaxos.engine.core import Engine
from epaxos.engine.epochs.configuration import NO_MEMBER, Configuration, Member, stop_of
from epaxos.engine.epochs.history import builder
from epaxos.engine.snapshot.snapshots import reset_records, undo_records
from epaxos.engine.submission import Cancel, Change, Damaged, Limits, PeerEpoch, StaleRead, Submit, Synced, Version
from epaxos.engine.turn import Input, Turn
from epaxos.errors import Rejected, Unknown
from epaxos.ids import BatchNumber, InstanceId, Lane, MemberId, PeerId, ReplicaId
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.machine import PyKv
from epaxos.machines.interface import BatchMachine, Database
from epaxos.messages import NUMBER, Message, value, wire
from epaxos.packing import pack_commands
from epaxos.protocols.execution.interface import Executor, SccIds
from epaxos.protocols.interface import (
    LogView,
    Note,
    Now,
    Order,
    PeerUp,
    Protocol,
    Receive,
    Rtt,
    Timer,
)
from epaxos.storage.identity import NEWEST_VERSION
from epaxos.storage.interface import BatchSeq
from epaxos.storage.memory import MemoryDisk
from epaxos.testing.corruption import CorruptLog, Flaw, Flaws, lose_cache, overwrite
from epaxos.testing.invariants.probes import WatchedExecutor
from epaxos.testing.sim.random_streams import RandomStreams

SECRET: Final = bytes(range(16))
"""The secret of every simulated cluster."""
LETTERS: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
"""The names of simulated replicas."""
FOREVER_US: Final = 10**15
RETRY_US: Final = 100_000
"""The default of `ProtocolConfig.retry_us`."""
START_US: Final = 10**9
"""The first monotonic time. It is not 0, since a machine has been up for a while when a replica starts."""
_MESSAGES_MAX: Final = 10_000
"""More deliveries than this in a row are taken for an endless exchange."""


def site_of(member: Member) -> ReplicaId:
    """Return the simulated replica of a member."""
    return LETTERS.index(member.name)


def voters_of(present: Configuration, sites: Iterable[ReplicaId]) -> list[Member]:
    """Return simulated replicas as the voters of the next epoch."""
    known = {site_of(voter): voter for voter in present.voters}
    return [known.get(site, Member(NO_MEMBER, LETTERS[site])) for site in sites]


@value
class InEpoch(Message):
    """Stands for the hello or the link frame that tells a peer's epoch."""

    number: int = wire(NUMBER)


class Waiter:
    """The outcomes that one client was told."""

    def __init__(self) -> None:
        self.replies: list[bytes] = []
        self.errors: list[Rejected | Unknown] = []
        self.ages: list[int | None] = []
        """The ages of the state that a stale read was told."""

    def reply(self, first: int, count: int, data: bytes) -> None:
        """As `submission.Waiter.reply`."""
        self.replies.append(data)

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """As `submission.Waiter.fail`."""
        self.errors.append(error)

    def aged(self, age_ms: int | None) -> None:
        """As `StaleRead.aged`."""
        self.ages.append(age_ms)


@dataclass(eq=False)
class InFlightMessage:
    """A message in flight."""

    source: ReplicaId
    target: ReplicaId
    message: Message
    epoch: int = 0

    def __str__(self) -> str:
        return f"{self.source}->{self.target} {self.message}"


@dataclass
class Site:
    """One replica and its disk."""

    engine: Engine
    disk: MemoryDisk
    machine: PyKv
    incarnation: int = 1
    up: bool = True
    notes: list[Note] = field(default_factory=list)
    """The notes of the protocol in this incarnation."""
    sccs: list[SccIds] = field(default_factory=list)
    """The SCCs that executed, in order, those of earlier incarnations first."""
    replayed: int = 0
    """The number of SCCs from earlier incarnations."""
    last: Turn = field(default_factory=Turn)

    @property
    def protocol(self) -> Protocol:
        """The protocol object of this incarnation."""
        return self.engine.protocol


class _LostDatabase(Database):
    """A database that every start finds empty."""

    commits_before_view = True

    def committed(self) -> int:
        return 0

    def commit(self, sccs: int) -> None:
        pass


class ByHand:
    """A cluster of `n` sites. Disks sync at once unless `hold_disk` names the site, and inputs are taken at once unless
    `hold_turns` does."""

    def __init__(
        self,
        n: int = 3,
        *,
        window: int = 1024,
        protocol: str = "epaxos",
        retry_us: int = RETRY_US,
        preferred: ReplicaId | None = None,
        eager: bool = False,
        unlinked: bool = False,
        databases: bool = False,
        chance: int | None = None,
        spare: int = 0,
        options: bytes = b"",
        **limits: int,
    ) -> None:
        """`limits` are those of `Limits.of`. With `chance`, protocols draw what they draw in the simulator with
        that seed. `spare` further sites are down, and join as learners when they start. `options` are the protocol's.
        `unlinked` sites know of no link until they are told, as in the simulator. With `databases` each machine has
        one that commits before its view, and that a crash empties.

        Raises ConfigError for a protocol that is not in the registry.
        """
        self.founding = Configuration.founding(protocol, LETTERS[:n], options)
        self.configurations = {0: self.founding}
        """The configuration of each epoch that a site has entered, by the number of the epoch."""
        self.n = n = n + spare
        self.protocol = protocol
        self.retry_us = retry_us
        self.preferred = preferred
        self.eager = eager
        self._unlinked = unlinked
        self._has_databases = databases
        self._rngs = None if chance is None else RandomStreams(chance)
        self.limits = Limits.of(**{"window": window, "patience_us": 0, **limits})
        self.now_us = START_US
        self.ahead_us = [0] * n
        """How far the clock of each site is ahead of `now_us`. Only `wake` and `take` move a single clock."""
        self._wall_ahead_us = [0] * n
        self.flights: list[InFlightMessage] = []
        """The messages in flight, oldest first."""
        self.decided: dict[InstanceId, dict[tuple[Payload, Order], set[ReplicaId]]] = {}
        """Every decision that a site ever acted on, in any incarnation."""
        self.hold_disk: set[ReplicaId] = set()
        self.hold_turns: set[ReplicaId] = set()
        self.inbox: list[list[Input]] = [[] for _ in range(n)]
        """The inputs that sites with held turns have not taken."""
        self.unread: list[list[Receive]] = [[] for _ in range(n)]
        """The messages that have arrived at sites which read none at present."""
        self.snapshot_versions = [0] * n
        """The `snapshot_version` of each site's machine, from its next start on."""
        self.versions = [NEWEST_VERSION] * n
        """The cluster version that each site uses."""
        self.ignores_snapshot = [False] * n
        """Whether each site starts with `ignore_snapshot`."""
        self.sources: dict[ReplicaId, ReplicaId] = {}
        """The only source of some learners, from their next start on."""
        self.flaws: list[Flaws] = [{} for _ in range(n)]
        """For each site, the damaged records, until they are written again."""
        initial_members = range(self.founding.n)
        self.sites = [self._site(i, MemoryDisk(), int(i in initial_members)) for i in range(n)]
        for i in initial_members:
            self.turn(i, Version(self.versions[i]))

    def _site(self, i: ReplicaId, disk: MemoryDisk, incarnation: int) -> Site:
        lose_cache(self.flaws[i])
        machine = PyKv()
        machine.snapshot_version = self.snapshot_versions[i]
        rng = random.Random(i) if self._rngs is None else self._rngs[f"core.{i}"]
        preferred = None if self.preferred is None else LETTERS[self.preferred]
        build = builder(self.limits, self.retry_us, rng, preferred, eager=self.eager)
        sccs: list[SccIds] = []

        def watched(configuration: Configuration, lane: Lane, log: LogView) -> tuple[Protocol, Executor]:
            protocol, executor = build(configuration, lane, log)
            self.configurations[configuration.epoch] = configuration
            return protocol, self.lend_executor(i, incarnation, self._watch(i, configuration.epoch, executor, sccs))

        is_linked = i < self.founding.n and incarnation == 1 and not self._unlinked
        engine = Engine(
            me=PeerId(i),
            founding=self.founding if i < self.founding.n else None,
            incarnation=incarnation,
            build=watched,
            machine=self.lend_machine(i, incarnation, machine),
            database=_LostDatabase() if self._has_databases else None,
            log=CorruptLog(disk, self.flaws[i]),
            limits=self.limits,
            secret=SECRET,
            ignore_snapshot=self.ignores_snapshot[i],
            peer_of=lambda member: PeerId(site_of(member)),
            source=PeerId(self.sources[i]) if i in self.sources else None,
            linked=map(PeerId, set(range(self.founding.n)) - {i}) if is_linked else (),
        )
        return Site(engine, disk, machine, incarnation, up=incarnation > 0, sccs=sccs)

    def _watch(self, i: ReplicaId, epoch: int, executor: Executor, sccs: list[SccIds]) -> Executor:
        """Record the decisions of an executor, and its SCCs up to the Stop. The recorded ids have their epoch."""
        stops: set[InstanceId] = set()

        def decided(id_: InstanceId, payload: Payload, order: Order) -> None:
            self.decided.setdefault(id_._replace(epoch=epoch), {}).setdefault((payload, order), set()).add(i)
            if isinstance(payload, Batch) and stop_of(payload):
                stops.add(id_)

        def executed(found: Iterable[SccIds]) -> None:
            for scc in found:
                sccs.append([id_._replace(epoch=epoch) for id_ in scc])
                if not stops.isdisjoint(scc):
                    break

        return WatchedExecutor(executor, decided=decided, executed=executed)

    def lend_machine(self, i: ReplicaId, incarnation: int, machine: BatchMachine) -> BatchMachine:
        """Return the machine for a new incarnation of site `i`: this one, or a wrapper around it."""
        return machine

    def lend_executor(self, i: ReplicaId, incarnation: int, executor: Executor) -> Executor:
        """Return the executor for that incarnation of site `i`: this one, or a wrapper around it."""
        return executor

    def corrupt(self, i: ReplicaId, key: bytes, flaw: Flaw | None = Flaw.VALUE) -> None:
        """Damage a record of site `i`, or with None repair it."""
        self.flaws[i].pop(key, None)
        if flaw is not None:
            self.flaws[i][key] = flaw

    def find(self, i: ReplicaId, *keys: bytes) -> None:
        """Tell site `i` that these records are damaged, as a scrub does."""
        self.turn(i, *(Damaged(key, self.flaws[i].get(key) is Flaw.KEY) for key in keys))

    def clock_us(self, i: ReplicaId) -> int:
        """Return the monotonic time at site `i`."""
        return self.now_us + self.ahead_us[i]

    def set_wall(self, i: ReplicaId, wall_us: int) -> None:
        """Set the wall clock of site `i`."""
        self._wall_ahead_us[i] = wall_us - self.clock_us(i)

    # -- events

    def turn(self, i: ReplicaId, *inputs: Input) -> Turn:
        """Take one turn of site `i`. Its messages join `flights`, and its disk syncs unless it is held.

        If turns are held, the inputs wait for `take`.
        """
        if i in self.hold_turns:
            self.inbox[i] += inputs
            return Turn()
        return self._turn(i, inputs)

    def take(self, i: ReplicaId, after_us: int = 0, timers: Sequence[Timer] = ()) -> Turn:
        """Take one turn of site `i` with all waiting inputs, after its clock alone has advanced by `after_us`.

        `timers` are those that this turn fires, if they are set.
        """
        due = {timer: at_us for at_us, timer in self.sites[i].engine.timers()}
        until_us = max([self.clock_us(i) + after_us, *(due[timer] for timer in timers if timer in due)])
        self.ahead_us[i] = until_us - self.now_us
        inputs, self.inbox[i] = self.inbox[i], []
        return self._turn(i, inputs)

    def _turn(self, i: ReplicaId, inputs: Sequence[Input]) -> Turn:
        site, now_us = self.sites[i], self.clock_us(i)
        out = site.last = site.engine.turn(Now(now_us, now_us + self._wall_ahead_us[i]), inputs)
        site.notes += out.notes
        if out.entered is not None:
            self.configurations[out.epoch] = out.entered
            self.announce(i, sorted(site.engine.peers.linked))
        for peers, message in out.sends:
            self.flights += [InFlightMessage(i, peer, message, out.epoch) for peer in peers]
        if out.write is not None:
            site.disk.write(out.write)
            overwrite(self.flaws[i], out.write)
            if out.ends:
                self.renew(i)
                return out
            if i not in self.hold_disk:
                self.sync(i)
        if self.unread[i] and not site.last.peers_wait:
            unread, self.unread[i] = self.unread[i], []
            self.turn(i, *unread)
        if site.up and site.engine.epoch_log.following is not None and site.last.wake_us == now_us:
            self.turn(i)
        return out

    def announce(self, i: ReplicaId, peers: Iterable[ReplicaId]) -> None:
        """Send peers the epoch of site `i`, as its links would."""
        message = InEpoch(number=self.sites[i].engine.epoch)
        if message.number:
            self.flights += [InFlightMessage(i, peer, message) for peer in peers]

    def change(
        self,
        i: ReplicaId,
        sites: Iterable[ReplicaId] | None = None,
        protocol: str | None = None,
        *,
        timeout_us: int = FOREVER_US,
        waiter: Waiter | None = None,
        is_checked: bool = False,
        asked_ago_us: int | None = None,
    ) -> Waiter:
        """Have site `i` propose an epoch with these voters and this protocol. By default they stay.

        The preflight check is skipped unless the change `is_checked`. `asked_ago_us` gives its `Change.asked_us`.
        """
        waiter, now_us = waiter or Waiter(), self.clock_us(i)
        asked_us = None if asked_ago_us is None else now_us - asked_ago_us
        self.turn(i, Change(waiter, self.successor(i, sites, protocol), now_us + timeout_us, asked_us, not is_checked))
        return waiter

    def successor(self, i: ReplicaId, sites: Iterable[ReplicaId] | None, protocol: str | None) -> Configuration:
        """Return the configuration that `change` would propose."""
        present = self.sites[i].engine.epoch_log.current.configuration
        return present.successor(voters=None if sites is None else voters_of(present, sites), protocol=protocol)

    def renew(self, i: ReplicaId) -> None:
        """Begin the next incarnation of a site whose present one has ended with the state of a peer."""
        self.sites[i].disk.sync()
        self.crash(i)
        self.restart(i)

    def poke(self, i: ReplicaId, action: Callable[[Protocol], None]) -> None:
        """Carry out an action of the protocol at site `i`, as one of its rules would."""
        action(self.sites[i].protocol)
        # The effects leave with the protocol's next step. A round trip that it knows already tells it nothing else.
        peer = (i + 1) % self.n
        self.turn(i, Rtt(peer=peer, rtt_us=self.sites[i].engine.peers.rtt_us(PeerId(peer))))

    def sync(self, i: ReplicaId, upto: int | None = None) -> None:
        """Sync the disk of site `i`, and tell its engine."""
        disk = self.sites[i].disk
        if disk.unsynced:
            self.turn(i, Synced(BatchSeq(disk.sync(upto))))

    def submit(
        self,
        i: ReplicaId,
        *commands: Command,
        connection_id: int = 1,
        timeout_us: int = FOREVER_US,
        waiter: Waiter | None = None,
    ) -> Waiter:
        """Submit commands in one run at site `i`. Returns the waiter, a new one unless it is given."""
        waiter = waiter or Waiter()
        self.submit_packed(
            i,
            pack_commands(SECRET, commands),
            waiter,
            count=len(commands),
            connection_id=connection_id,
            timeout_us=timeout_us,
        )
        return waiter

    def submit_packed(
        self,
        i: ReplicaId,
        packed: bytes,
        waiter: submission.Waiter,
        *,
        count: int = 1,
        connection_id: int = 1,
        timeout_us: int = FOREVER_US,
    ) -> None:
        """Submit a run that holds `count` commands."""
        self.turn(i, Submit(waiter, connection_id, packed, count, self.clock_us(i) + timeout_us))

    def read_here(self, i: ReplicaId, packed: bytes, waiter: Waiter, *, count: int = 1, connection_id: int = 1) -> None:
        """Have site `i` alone answer a run that holds `count` commands, all of which only read."""
        self.turn(i, StaleRead(waiter, connection_id, packed, count, self.clock_us(i) + FOREVER_US, waiter.aged))

    def cancel(self, i: ReplicaId, waiter: submission.Waiter, only: int | None = None) -> None:
        """Cancel the commands of a client that goes away, or only the one at that position."""
        self.turn(i, Cancel(waiter, only))

    def deliver(self, flight: InFlightMessage, *, again: bool = False) -> None:
        """Deliver one message. With `again` it stays in flight and can arrive once more."""
        if not again:
            self.flights.remove(flight)
        site, receive = (
            self.sites[flight.target],
            Receive(peer=flight.source, message=flight.message, epoch=flight.epoch),
        )
        if site.up and isinstance(flight.message, InEpoch):
            self.turn(flight.target, PeerEpoch(PeerId(flight.source), flight.message.number))
        elif site.up and site.last.peers_wait:
            self.unread[flight.target].append(receive)
        elif site.up:
            self.turn(flight.target, receive)

    def pick(
        self, kind: type[Message] | None = None, source: ReplicaId | None = None, target: ReplicaId | None = None
    ) -> list[InFlightMessage]:
        """Return the matching messages in flight, oldest first."""
        return [
            flight
            for flight in self.flights
            if (kind is None or isinstance(flight.message, kind))
            and source in (None, flight.source)
            and target in (None, flight.target)
        ]

    def pass_on(
        self, kind: type[Message] | None = None, source: ReplicaId | None = None, target: ReplicaId | None = None
    ) -> int:
        """Deliver the matching messages that are in flight now, not those that result. Returns their number."""
        flights = self.pick(kind, source, target)
        for flight in flights:
            self.deliver(flight)
        return len(flights)

    def drop(
        self, kind: type[Message] | None = None, source: ReplicaId | None = None, target: ReplicaId | None = None
    ) -> int:
        """Lose the matching messages. Returns their number."""
        flights = self.pick(kind, source, target)
        for flight in flights:
            self.flights.remove(flight)
        return len(flights)

    def settle(self, among: Sequence[ReplicaId] = ()) -> None:
        """Deliver everything, and what results from it, until nothing is in flight, or nothing `among` some sites."""
        for _ in range(_MESSAGES_MAX):
            fits = (each for each in self.flights if not among or (each.source in among and each.target in among))
            if (flight := next(fits, None)) is None:
                return
            self.deliver(flight)
        raise AssertionError("messages without end")

    def wait(self, us: int) -> None:
        """Let time pass. Every running site takes the turns that it asked for."""
        until_us = self.now_us + us
        while True:
            wakes = [
                (site.last.wake_us - self.ahead_us[i], i)
                for i, site in enumerate(self.sites)
                if site.up and site.last.wake_us is not None and i not in self.hold_turns
            ]
            wake_us, i = min(wakes, default=(until_us + 1, 0))
            if wake_us > until_us:
                break
            self.now_us = max(self.now_us, wake_us)
            self.turn(i)
        self.now_us = until_us

    def wake(self, i: ReplicaId, timer: Timer) -> None:
        """Advance the clock of site `i` alone to that timer of its protocol. Raises KeyError if it is not set."""
        if timer not in (name for _, name in self.sites[i].engine.timers()):
            raise KeyError(timer)
        self.take(i, timers=[timer])

    def heal(self, us: int = 5_000_000, among: Sequence[ReplicaId] = ()) -> None:
        """Let time pass in small steps and deliver every message, so that everything that can converge does."""
        for _ in range(us // self.retry_us):
            self.settle(among)
            self.wait(self.retry_us)
        self.settle(among)

    # -- crashes

    def crash(self, i: ReplicaId, keep: int = 0, *, lose: bool = True) -> None:
        """Crash a site. Of its unsynced write batches only the first `keep` survive. No other site is told.

        With `lose`, messages in flight to the site are lost. Otherwise they may still reach its next incarnation.
        """
        site = self.sites[i]
        site.disk = site.disk.crash(keep)
        site.up = False
        self.inbox[i].clear()
        self.unread[i].clear()
        if lose:
            self.drop(target=i)

    def restart(self, i: ReplicaId, *, alone: bool = False) -> Site:
        """Start a new incarnation from what the disk kept. Links to it come up unless it starts `alone`."""
        old = self.sites[i]
        self.sites[i] = self._site(i, old.disk, old.incarnation + 1)
        for _ in self.sites[i].engine.replay():
            self.sites[i].replayed += 1
        self.turn(i, Version(self.versions[i]))
        for peer in () if alone else range(self.n):
            if peer != i and self.sites[peer].up:
                self.announce(i, [peer])
                self.announce(peer, [i])
                self.turn(i, PeerUp(peer=peer))
                self.turn(peer, PeerUp(peer=i))
        return self.sites[i]

    def damage(self, i: ReplicaId, command: Command) -> None:
        """Apply a command to the machine of site `i` alone, as damaged memory would."""
        self.sites[i].machine.apply_batch(
            Batch.of(BatchNumber(MemberId(i), 0, 0), pack_commands(SECRET, [command])), ()
        )

    def reset_state(self, i: ReplicaId, *, undo: bool = False) -> None:
        """Do what `epaxos reset-state` does, to a site that is down."""
        disk = self.sites[i].disk
        disk.write(undo_records(disk) if undo else reset_records(disk))
        disk.sync()
        self.crash(i)

    def measure(self, i: ReplicaId, *rtts_us: int) -> None:
        """Let site `i` measure these round trips to replicas 0, 1, …. Its own entry is ignored."""
        self.turn(i, *(Rtt(peer=p, rtt_us=rtt_us) for p, rtt_us in enumerate(rtts_us) if p != i))

    # -- views

    def states(self) -> list[list[bytes]]:
        """Return the machine states of all sites."""
        return [list(site.machine.save()) for site in self.sites]

    def events(self, i: ReplicaId) -> list[str]:
        """Return the names of the protocol's notes at site `i`."""
        return [note.event for note in self.sites[i].notes]


# ------------------------------------------------------------------------------------------------------------ commands


def set_(key: str, value: str) -> Command:
    """Return SET key value."""
    return (Entry(Op.SET, 0, key.encode(), value.encode()),)


def get(key: str) -> Command:
    """Return GET key."""
    return (Entry(Op.GET, READ, key.encode(), b""),)


def append(key: str, value: str) -> Command:
    """Return APPEND key value."""
    return (Entry(Op.APPEND, 0, key.encode(), value.encode()),)


def mset(**pairs: str) -> Command:
    """Return MSET key value key value …."""
    return tuple(Entry(Op.MSET, 0, key.encode(), value.encode()) for key, value in pairs.items())
