"""Your own state machine under hostile schedules: whole clusters of it in virtual time, from a seed.

Each seed is a run of the simulator (`sim.world`) with crashes, partitions, lost writes and other faults, after which
everything must come to rest. The replies must fit one order of the commands that respects real time. All replicas must
reach the same state, and the invariant must hold after each command at each replica. The commands of each seed are also
given to the machine alone, as by `check_machine`.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from random import Random
from typing import Final

from epaxos.command import READ, Command, Entry
from epaxos.errors import MachineError
from epaxos.machines.interface import StateMachine
from epaxos.machines.opaque import OPAQUE_OP, OpaqueMachine, opaque_command
from epaxos.protocols.registry import installed
from epaxos.testing.checkers.record import Form, OnePart, Part, Violation
from epaxos.testing.invariants import OF_ANY_MACHINE
from epaxos.testing.machines import (
    Check,
    Commands,
    MachineFault,
    Make,
    Proposal,
    apply,
    check_elsewhere,
    demand,
    draw,
    examine,
    new,
    run,
    save,
)
from epaxos.testing.sim.faults import KINDS
from epaxos.testing.sim.seeds import SeedResult, run_seed
from epaxos.testing.sim.summary import Summary
from epaxos.testing.sim.trace import Sink
from epaxos.testing.sim.world import Play

_COMMANDS: Final = 150
"""The number of commands drawn for each seed. A run uses about 60 of them, and starts again when it needs more."""
_TAG: Final = b"\x00call "


@dataclass(slots=True)
class Simulated(Summary):
    """The totals of a simulation that found no fault."""

    pairs: int = 0
    """The number of pairs of commands without a conflict that were tried in both orders."""

    def __str__(self) -> str:
        return "\n".join(
            [
                f"{self.seeds} seeds, {self.sim_us / 1e6:.0f} simulated seconds: {self.commands} commands,"
                f" {self.lives} incarnations, {self.messages} messages, {self.recoveries} recoveries",
                f"{self.pairs} pairs of commands in both orders",
                "struck: " + ", ".join(f"{kind} {count}" for kind, count in sorted(self.struck.items())),
            ]
        )


def simulate(
    machine: Make,
    commands: Commands,
    *,
    seed: int = 0,
    seeds: Iterable[int] | None = None,
    invariant: Check | None = None,
    replicas: int = 3,
    protocol: str = "epaxos",
    without: Iterable[str] = (),
    trace: Sink | None = None,
) -> Simulated:
    """Run a machine through one `seed`, or through all `seeds`. The hooks are those of `check_machine`.

    `without` leaves out kinds of faults (the keys of `epaxos.testing.sim.faults.KINDS`). `trace` gets every event as a
    line. Raises MachineFault for the first fault, with the seed to run again. Raises ValueError for an unknown kind of
    fault, an unknown protocol, or commands that only read.
    """
    left_out = frozenset(without)
    if unknown := sorted(left_out - set(KINDS)):
        raise ValueError(f"no such kind of fault: {', '.join(unknown)}; there are {', '.join(KINDS)}")
    if protocol not in installed():
        raise ValueError(f"no such protocol: {protocol}; there are {', '.join(installed())}")
    total = Simulated()
    for each in (seed,) if seeds is None else seeds:
        run_one = _OneSeed(machine, commands, each, invariant, elsewhere=not total.seeds)
        try:
            result = run_one.simulated(replicas, protocol, left_out, trace)
        except MachineFault as fault:
            again = f"replay with: seed={each}, replicas={replicas}, protocol={protocol!r}, without={sorted(left_out)}"
            raise MachineFault(fault.check, f"{fault.text}\n{again}") from fault
        total.add(result)
        total.pairs += run_one.pairs
    return total


class _OneSeed:
    """One seed of one machine."""

    def __init__(self, make: Make, commands: Commands, seed: int, invariant: Check | None, *, elsewhere: bool) -> None:
        """With `elsewhere` the machine also runs in other processes, which takes longer than everything else."""
        self._make = make
        self._elsewhere = elsewhere
        self._seed = seed
        self._invariant = invariant
        self._drawn = draw(commands, Random(seed), _COMMANDS)
        if all(proposal.only_reads for proposal in self._drawn):
            raise ValueError("commands(rng) makes nothing but commands that only read")
        self.pairs = 0

    def simulated(self, replicas: int, protocol: str, without: frozenset[str], trace: Sink | None) -> SeedResult:
        """Check the machine alone, then run it in the simulator. Raises MachineFault."""
        replies, chunks = run(self._make, self._drawn, self._invariant)
        self.pairs, _ = examine(self._make, self._drawn, Random(self._seed))
        if self._elsewhere:
            check_elsewhere(self._make, self._drawn, replies, chunks)
        with ExitStack() as machines:

            def machine() -> OpaqueMachine:
                return _Watched(machines.enter_context(new(self._make)), self._invariant)

            play = Play(machine, lambda rng: _Source(self._drawn), _Model(self._make), OF_ANY_MACHINE, changes=False)
            result = run_seed(self._seed, protocol=protocol, n=replicas, play=play, without=without, sink=trace)
        for violation in result.violations:
            # a fault of the machine shows more clearly with two commands than in a run of sixty
            examine(self._make, self._drawn, Random(self._seed), window=len(self._drawn))
            check, _, text = violation.rpartition("\nreplay with")[0].partition(": ")
            raise MachineFault(check, text)
        return result


class _Watched(OpaqueMachine):
    """Checks the invariant after each command."""

    def __init__(self, machine: StateMachine, invariant: Check | None) -> None:
        super().__init__(machine)
        self._invariant = invariant
        self._applied: list[Proposal] = []

    def _apply(self, commands: Sequence[bytes], queries: bytes) -> list[bytes]:
        return list(map(self._check, commands))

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
    """The commands of a seed, one after the other."""

    run_max = 1

    def __init__(self, drawn: list[Proposal]) -> None:
        self._drawn = drawn
        self._number = 0

    @property
    def keys(self) -> tuple[bytes, ...]:
        """As `Source.keys`."""
        return tuple(sorted(frozenset().union(*(each.reads | each.writes for each in self._drawn))))

    def next(self) -> Form:
        """As `Source.next`."""
        proposal = self._drawn[self._number % len(self._drawn)]
        self._number += 1
        return Form(
            _told_apart(proposal, self._number), "apply", (Part(b"", "apply", proposal.command),), proposal.only_reads
        )

    def survey(self) -> Form:
        """As `Source.survey`. No command reads everything, so any further one will do."""
        return self.next()


def _told_apart(proposal: Proposal, number: int) -> Command:
    """Return the command with an additional key of its own, so that no two of a run are alike."""
    command = opaque_command(proposal.command, reads=sorted(proposal.reads), writes=sorted(proposal.writes))
    return (*command, Entry(OPAQUE_OP, READ, _TAG + b"%d" % number, b""))


class _Model(OnePart):
    """The machine itself as its own oracle, loaded and saved around each command."""

    def __init__(self, make: Make) -> None:
        self._make = make

    def step(self, state: Hashable, part: Part) -> tuple[bytes, Hashable]:
        """As `Model.step`. The state is the whole one."""
        with new(self._make) as machine:
            if isinstance(state, tuple):
                machine.load(iter(state))
            assert isinstance(part.argument, bytes)
            return apply(machine, part.argument), save(machine)
