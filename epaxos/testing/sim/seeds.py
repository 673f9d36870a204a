"""Runs seeds: one, many with a summary, or one again and again with fewer faults. `epaxos sim` is the command."""

import gc
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple

from epaxos._version import VERSION
from epaxos.command import NOP
from epaxos.protocols.interface import Duty
from epaxos.protocols.registry import Factory, installed, spec_of
from epaxos.protocols.view import Cell
from epaxos.testing.checkers.record import Outcome, Violation, as_violation
from epaxos.testing.invariants.common.duties import duties_behind
from epaxos.testing.sim import faults
from epaxos.testing.sim.event_trace import EventTrace
from epaxos.testing.sim.fault_groups import names_of
from epaxos.testing.sim.loads.registry import LOAD_MIX, LOADS
from epaxos.testing.sim.loads.workload import COMMANDS_MIN
from epaxos.testing.sim.trace import Sink, Trace
from epaxos.testing.sim.workers import as_ready
from epaxos.testing.sim.world import KV, Play, World
from epaxos.testing.tolerated import Tolerated

SEEDS_A_JOB: Final = 4
"""The fewest seeds that are worth the start of a process."""
REPEATED_EVERY: Final = 20
"""One in so many seeds of a package's protocol runs twice, to check that it is pure."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SeedResult:
    """The result of one seed."""

    seed: int
    protocol: str
    """The name of the protocol in the registry, or of the factory."""
    n: int
    trace_hash: str
    commands: int
    """The number of commands that clients submitted."""
    outcomes: dict[str, int]
    """Commands by outcome: done, rejected, unknown, open."""
    faults: tuple[str, ...]
    """The kinds of faults that were drawn."""
    struck: dict[str, int]
    """How often each kind of fault was injected. Kinds that last for the whole run are not counted."""
    lives: int
    """The number of incarnations of all replicas."""
    turns: int
    """The number of turns of all engines."""
    steps: int
    """The number of events that the protocols of all engines took."""
    messages: int
    """The number of messages that arrived."""
    notes: dict[str, int]
    """The number of notes of the protocol, by event."""
    instances: int
    """The number of decided instances."""
    nops: int
    """The number of instances that were decided as a NOP."""
    cells: dict[Cell, int]
    """How often a message found a replica in some phase. Empty for a protocol that is not in the registry."""
    sim_us: int
    cpu_s: float
    """The processor time of this process."""
    undecided: int
    """The number of keys whose history was too complex for the linearizability checker."""
    violations: tuple[str, ...] = ()
    """At most one, since the first stops the run. It says how to replay it."""
    resumed: int = 0
    """The number of incarnations that began from a snapshot."""
    installed: int = 0
    """The number of incarnations that ended because the state of a peer had arrived."""
    epochs: tuple[str, ...] = ()
    """The protocol of each epoch."""
    excused: dict[str, int] = field(default_factory=dict)
    """How often each `Tolerated` was used, by its label."""

    @property
    def recoveries(self) -> int:
        """The number of instances decided by a recovery, as the protocol reports them."""
        return sum(count for event, count in self.notes.items() if event.startswith("recover"))

    @property
    def counts(self) -> bool:
        """True if the run had enough commands and kinds of fault to count."""
        return self.commands >= COMMANDS_MIN and len(self.faults) >= faults.KINDS_MIN


def run_seed(
    seed: int,
    *,
    protocol: str | Factory = "epaxos",
    n: int = 5,
    play: Play = KV,
    without: Iterable[str] = (),
    commands: int | None = None,
    sink: Sink | None = None,
    event_trace: EventTrace | None = None,
) -> SeedResult:
    """Run one seed to its end or to the first violation, which is in the result.

    `protocol` is a name of the registry or a factory. `play` is the machine with its commands. `without` leaves out
    kinds of faults, and `commands` limits the clients' commands. `sink` gets the trace, line by line, and `event_trace`
    what each engine took.
    """
    if not gc.isenabled():  # see `spare_collector`: free the world of the previous seed
        gc.collect()
    without = tuple(without)
    begun = time.process_time()
    trace = Trace(sink)
    build, spec = (spec_of(protocol).build, spec_of(protocol)) if isinstance(protocol, str) else (protocol, None)
    world = World(
        seed, build, n=n, play=play, without=frozenset(without), trace=trace, spec=spec, event_trace=event_trace
    )
    if commands is not None:
        world.clients.limit(commands)
    violations: tuple[str, ...] = ()
    try:
        with as_violation(lambda: f" at {world.now_us} us"):
            world.run()
    except Violation as violation:
        replay = replay_with(seed, protocol, n, play, without=without, commands=commands)
        duties = duties_behind(violation) if spec and not spec.is_built_in else ()
        hints = "".join(f"\nsee {duty}" for duty in duties)
        violations = (f"{violation}{hints}\nreplay with: {replay} --trace (epaxos {VERSION})",)
        trace.line(f"{world.now_us} {violation.invariant}")
    outcomes = Counter(call.outcome.value for call in world.record.calls)
    return SeedResult(
        seed=seed,
        protocol=protocol if isinstance(protocol, str) else getattr(protocol, "__name__", "your own"),
        n=n,
        trace_hash=trace.digest(),
        commands=world.clients.total - world.clients.left,
        outcomes={outcome.value: outcomes[outcome.value] for outcome in Outcome},
        faults=world.swarm.kinds,
        struck=dict(sorted(world.injected.items())),
        lives=sum(node.incarnation.number for node in world.nodes),
        resumed=sum(node.resumed for node in world.nodes),
        installed=sum(node.installed for node in world.nodes),
        epochs=tuple(epoch.configuration.protocol for epoch in world.epochs.values()),
        turns=sum(node.turns for node in world.nodes),
        steps=sum(node.steps for node in world.nodes),
        messages=world.delivered,
        notes=dict(sorted(sum((node.notes for node in world.nodes), Counter[str]()).items())),
        instances=len(world.decided),
        nops=sum(payload is NOP for payload in world.decided.values()),
        cells={Cell(*cell): count for cell, count in world.cells.items()},
        sim_us=world.now_us,
        cpu_s=time.process_time() - begun,
        undecided=world.record.tolerated[Tolerated.UNDECIDED_HISTORY],
        excused={each.label: count for each, count in world.record.tolerated.items() if count},
        violations=violations,
    )


def replay_with(
    seed: int,
    protocol: str | Factory,
    n: int,
    play: Play,
    *,
    without: Iterable[str] = (),
    commands: int | None = None,
) -> str:
    """Return the command line that runs the seed again."""
    words = [f"epaxos sim --seed {seed}"]
    if isinstance(protocol, str):
        words.append(f"--protocol {protocol}")
    if play.name:
        words.append(f"--load {play.name}")
    words.append(f"--replicas {n}")
    left_out = dict.fromkeys((*without, *(() if play.changes else sorted(faults.CHANGES))))
    words += (f"--without {kind}" for kind in names_of(left_out))
    if commands is not None:
        words.append(f"--commands {commands}")
    return " ".join(words)


# ------------------------------------------------------------------------------------------------------- many seeds


class Setting(NamedTuple):
    """The protocol and the size of a seed's cluster."""

    protocol: str
    n: int


MIX: Final = tuple(
    Setting(name, n) for name, spec in installed().items() for n, share in spec.seeds.items() for _ in range(share)
)
"""The settings that consecutive seeds run, unless a caller decides otherwise.

Most mutants die in as few seeds of three replicas as of five, and those cost half.
"""


def setting(seed: int, protocol: str | None = None, n: int | None = None) -> Setting:
    """Return what this seed runs: the given protocol and size, or those of the mix."""
    usual = MIX[seed % len(MIX)]
    return Setting(protocol or usual.protocol, n or usual.n)


def play_of(seed: int, load: str | None = None) -> Play:
    """Return the load that this seed runs: the one of that name, or that of the mix."""
    return LOADS[load or LOAD_MIX[seed % len(LOAD_MIX)]]()


def run_seeds(
    seeds: Iterable[int],
    *,
    protocol: str | None = None,
    n: int | None = None,
    load: str | None = None,
    without: Iterable[str] = (),
    jobs: int = 1,
) -> Iterator[SeedResult]:
    """Run all seeds in `jobs` processes. With several processes, results come in the order in which they are ready."""
    run = partial(_run_setting, protocol=protocol, n=n, load=load, without=tuple(without))
    if jobs == 1:
        yield from map(run, seeds)
        return
    for _, result in as_ready(run, seeds, jobs, spare_collector):
        yield result


def spare_collector() -> None:
    """Collect garbage between seeds only, and never among imported objects. For a process that only runs seeds.

    A run is one big cycle of objects. It becomes garbage as a whole when its seed is over, and hardly any of it does
    before.
    """
    gc.freeze()
    gc.disable()


def _run_setting(
    seed: int, *, protocol: str | None, n: int | None, load: str | None, without: tuple[str, ...]
) -> SeedResult:
    chosen = setting(seed, protocol, n)
    run = partial(run_seed, seed, protocol=chosen.protocol, n=chosen.n, without=without)
    result = run(play=play_of(seed, load))
    is_repeated = seed % REPEATED_EVERY == 1 and not result.violations and not spec_of(chosen.protocol).is_built_in
    if is_repeated and run(play=play_of(seed, load)).trace_hash != result.trace_hash:
        return replace(result, violations=(f"duties: a second run of this seed took another course ({Duty.PURITY})",))
    return result
