"""A program's own machine as the load of a run. One with a second version is deployed during it."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import ExitStack
from random import Random
from typing import Final

from epaxos.command import HEADER, READ, Batch, Command, Entry
from epaxos.errors import MachineError, Refused
from epaxos.machines.interface import StateMachine, VersionedMachine, put_in_force, version_of
from epaxos.machines.opaque import OPAQUE_OP, OpaqueMachine, opaque_command
from epaxos.packing import unpack_commands
from epaxos.testing.checkers.record import Form, Incarnation, OnePart, Part, Violation
from epaxos.testing.invariants import OF_ANY_MACHINE
from epaxos.testing.machines import (
    Check,
    MachineFault,
    Make,
    Proposal,
    apply,
    as_version,
    demand,
    draw,
    known_to,
    new,
    save,
)
from epaxos.testing.sim.hooks import WorkloadHooks
from epaxos.testing.sim.loads.deploy import Deploy
from epaxos.testing.sim.world import Play, World

_TAG: Final = b"\x00call "


class OwnMachine:
    """Makes the parts of one run. `machines` closes the machines after it."""

    def __init__(self, make: Make, previous: Make | None, invariant: Check | None, machines: ExitStack) -> None:
        self._make = make
        self._invariant = invariant
        self._machines = machines
        with new(make) as machine, new(previous or make) as old:
            self._version = version_of(machine)
            self._first = max(1, self._version - 1) if previous is None else version_of(old)
            """The version that is in force at the start."""
            # The simulator compares all snapshots, so two formats cannot run side by side in it.
            self._previous = previous if old.snapshot_version == machine.snapshot_version else None
        self._versions = defaultdict[str, int](lambda: self._first)
        """The version under which each logged command has run, by its tag."""
        self._deploy: Deploy | None = None

    def play(self, drawn: Callable[[Random], list[Proposal]]) -> Play:
        """Return the load, with these commands."""
        return Play(
            lambda: self._watched(self._make),
            lambda rng: self._source(drawn(rng)),
            _Model(self._make, self._versions),
            OF_ANY_MACHINE,
            changes=False,
            hooks=self._hooks,
        )

    def _watched(self, make: Make) -> OpaqueMachine:
        return _Watched(self._machines.enter_context(new(make)), self._invariant, self._first)

    def _source(self, drawn: list[Proposal]) -> _Source:
        early = drawn if self._first == self._version else known_to(as_version(self._make, self._first), drawn)
        return _Source(drawn, lambda: drawn if self._deploy is None or self._deploy.has_switched else early or drawn)

    def _hooks(self, world: World) -> WorkloadHooks:
        if self._first == self._version:
            return WorkloadHooks(world)

        def ran(incarnation: Incarnation, batch: Batch, version: int) -> None:
            for command in unpack_commands(batch.data, HEADER.size) if batch.name in world.record.ordered else ():
                self._versions[command[-1].key.decode()] = version

        world.watch.ran.append(ran)
        previous = self._previous
        self._deploy = Deploy(world, self._version, previous and (lambda: self._watched(previous)))
        return self._deploy


class _Watched(OpaqueMachine):
    """Checks the invariant after each command."""

    def __init__(self, machine: StateMachine, invariant: Check | None, first: int) -> None:
        self._first = first
        super().__init__(machine)
        self._invariant = invariant
        self._applied: list[Proposal] = []

    def switch(self, version: int) -> None:
        super().switch(max(version, self._first))  # the code need not have the branches of earlier versions

    def _apply(self, commands: Sequence[bytes], queries: bytes) -> list[bytes]:
        replies, refused = list[bytes](), list[int]()
        for at, command in enumerate(commands):
            replies.append(self._check(command))
            if not queries[at]:  # a query was run as a write too, so that an exception in it is a fault
                refused += [at] * len(self.refused)
        self.refused = refused
        return replies

    def _check(self, command: bytes) -> bytes:
        try:
            (reply,) = super()._apply([command], b"\0")
            if self._invariant is not None:
                self._applied.append(Proposal(command, frozenset(), frozenset()))
                demand(self._invariant, self.machine, self._applied)
        except MachineError as error:
            raise Violation("apply", str(error)) from error
        except MachineFault as fault:
            raise Violation(fault.check, fault.text) from fault
        return reply


class _Source:
    """The commands of a seed, one after the other. `allowed` returns those that the version in force knows."""

    run_max = 1

    def __init__(self, drawn: list[Proposal], allowed: Callable[[], list[Proposal]]) -> None:
        self._drawn = drawn
        self._allowed = allowed
        self._number = 0

    @property
    def keys(self) -> tuple[bytes, ...]:
        """As `Source.keys`."""
        return tuple(sorted(frozenset().union(*(each.reads | each.writes for each in self._drawn))))

    def next(self) -> Form:
        """As `Source.next`."""
        allowed = self._allowed()
        proposal = allowed[self._number % len(allowed)]
        self._number += 1
        command = _told_apart(proposal, self._number)
        return Form(command, "apply", (Part(b"", command[-1].key.decode(), proposal.command),), proposal.only_reads)

    def survey(self) -> Form:
        """As `Source.survey`. No command reads everything, so any further one will do."""
        return self.next()


def _told_apart(proposal: Proposal, number: int) -> Command:
    """Return the command with an additional key of its own, so that no two of a run are alike."""
    command = opaque_command(proposal.command, reads=sorted(proposal.reads), writes=sorted(proposal.writes))
    return (*command, Entry(OPAQUE_OP, READ, _TAG + b"%d" % number, b""))


class _Model(OnePart):
    """The machine itself as its own oracle, loaded and saved around each command. `OneVersion` checks the versions."""

    def __init__(self, make: Make, versions: dict[str, int]) -> None:
        self._make = make
        self._versions = versions

    def step(self, state: Hashable, part: Part) -> tuple[bytes, Hashable]:
        """As `Model.step`. The state is the whole one."""
        with new(self._make) as machine:
            if isinstance(state, tuple):
                machine.load(iter(state))
            assert isinstance(part.argument, bytes)
            put_in_force(machine, self._versions[part.verb])
            return apply(machine, part.argument), save(machine)


def versions() -> Play:
    """Return the load of one run: a ledger that gets a fee, with all kinds of faults."""

    def commands(rng: Random) -> tuple[bytes, list[bytes], list[bytes]]:
        account, amount = rng.choice([b"ann", b"ann", b"bob", b"cid"]), rng.choice([0, 1, 5, 20, 70])
        return b"%b %d" % (account, amount), [account] * (not amount), [account] * bool(amount)

    play = OwnMachine(_WithFee, _Ledger, None, ExitStack()).play(lambda rng: draw(commands, rng, 100))
    return play._replace(name="versions", changes=True)


class _Ledger(VersionedMachine):
    """A command is an account, and an amount to take from it."""

    def __init__(self) -> None:
        self._balances = dict.fromkeys((b"ann", b"bob", b"cid"), 300)

    @property
    def fee(self) -> int:
        return 0

    def apply(self, command: bytes) -> bytes:
        account, amount = command.split()
        if (cost := int(amount) and int(amount) + self.fee) > self._balances[account]:
            raise Refused("no funds")
        self._balances[account] -= cost
        return b"%d, fee %d" % (self._balances[account], self.fee)

    def save(self) -> Iterable[bytes]:
        return [b"%d" % balance for balance in self._balances.values()]

    def load(self, chunks: Iterable[bytes]) -> None:
        self._balances = dict(zip(self._balances, map(int, chunks), strict=True))


class _WithFee(_Ledger):
    machine_version = 2

    @property
    def fee(self) -> int:
        return int(self.version_in_force >= 2)
