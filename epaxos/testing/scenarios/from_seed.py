"""A failing seed as a scenario file: as few events as break the same invariant, one a line.

The run is recorded and replayed by hand. Events are left out while the invariant is still broken.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from epaxos._version import VERSION
from epaxos.protocols.registry import PROTOCOLS
from epaxos.testing import events
from epaxos.testing.checkers.record import Violation
from epaxos.testing.invariants import ALL
from epaxos.testing.scenarios.arguments import ScenarioError
from epaxos.testing.scenarios.reduction import Reduction
from epaxos.testing.scenarios.replay import Script
from epaxos.testing.scenarios.writing import write_scenario
from epaxos.testing.sim import faults
from epaxos.testing.sim.forks import Forks
from epaxos.testing.sim.seeds import run_seed
from epaxos.testing.sim.shrinking import Shrunk
from epaxos.testing.sim.tape import Tape
from epaxos.testing.sim.world import KV, Play

_NOT_BY_HAND: Final = (faults.DATABASE, faults.UPGRADE, faults.LARGE_STATE, faults.MEMBERS, faults.PROTOCOL)
"""Kinds that a tape does not have: it has no databases, no padded snapshots, one release and one epoch."""
_AT_REST: Final = frozenset(kind.name for kind in ALL if kind.at_rest)


def as_scenario(shrunk: Shrunk, *, play: Play = KV, progress: Callable[[str], None] = lambda _: None) -> str:
    """Return the scenario file of a shrunk seed. Raises ScenarioError with the reason if that is not possible."""
    result = shrunk.result
    invariant, _, what = result.violations[0].partition(": ")
    if invariant in _AT_REST:
        raise ScenarioError(f"{invariant} is broken by what never happened, and a scenario tells what does")
    if play.leases:
        raise ScenarioError("a scenario file has no lease table: write the case in tests/sim/test_lease_safety.py")
    script = tape(
        result.seed,
        protocol=result.protocol,
        n=result.n,
        play=play,
        without=shrunk.without,
        commands=shrunk.commands,
    )
    reduction = Reduction(script, Violation(invariant, what), progress)
    if not reduction.run():
        raise ScenarioError("events played by hand do not break it; it needs more of the simulator than they have")
    found = reduction.violation.what.partition("\n")[0]
    return write_scenario(
        result.n,
        reduction.script.events,
        story=f"{invariant}: {found}\nFound by: {shrunk.replay} --shrink (epaxos {VERSION})",
        protocol=result.protocol,
        settings=reduction.script.settings,
    )


def tape(
    seed: int,
    *,
    protocol: str,
    n: int,
    play: Play = KV,
    without: tuple[str, ...] = (),
    commands: int | None = None,
) -> Script:
    """Return a seed as events on a cluster by hand, with all disks and turns held."""
    taped, without = Tape(), (*without, *_NOT_BY_HAND)
    run_seed(seed, protocol=protocol, n=n, play=play, without=without, commands=commands, tape=taped)
    swarm = faults.draw(Forks(seed), n, frozenset(without))
    settings = {
        "n": n,
        "protocol": protocol,
        "retry_us": swarm.retry_us,
        "preferred": swarm.preferred,
        "eager": swarm.eager,
        "chance": seed,
        "options": faults.options(Forks(seed)["options"], PROTOCOLS[protocol], n, swarm.kinds),
        **swarm.limits.numbers(),
    }
    held: list[events.Event] = [*map(events.HoldDisk, range(n)), *map(events.HoldTurns, range(n))]
    keys = play.make_commands(Forks(seed)["workload.commands"]).keys
    return Script(settings, [*held, *taped.events[: taped.first_epoch]], taped.calls, keys)
