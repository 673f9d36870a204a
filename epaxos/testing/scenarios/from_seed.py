"""A failing seed as a scenario file: as few events as break the same invariant, one a line.

The run is recorded and replayed by hand. Events are left out while the invariant is still broken.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

from epaxos._version import VERSION
from epaxos.protocols.registry import spec_of
from epaxos.testing import events
from epaxos.testing.checkers.record import Violation
from epaxos.testing.events import Event
from epaxos.testing.invariants import ALL
from epaxos.testing.scenarios.arguments import ScenarioError
from epaxos.testing.scenarios.commands import USUAL
from epaxos.testing.scenarios.replay import Replay, Script
from epaxos.testing.scenarios.writing import write_scenario
from epaxos.testing.sim import faults
from epaxos.testing.sim.event_trace import EventTrace
from epaxos.testing.sim.hooks import WorkloadHooks
from epaxos.testing.sim.random_streams import RandomStreams
from epaxos.testing.sim.seeds import run_seed
from epaxos.testing.sim.shrinking import Shrunk
from epaxos.testing.sim.world import KV, Play

_NOT_BY_HAND: Final = (faults.DATABASE, faults.UPGRADE, faults.LARGE_STATE, faults.MEMBERS, faults.PROTOCOL)
"""Kinds that an event trace does not have: it has no databases, no padded snapshots, one release and one epoch."""
_AT_REST: Final = frozenset(kind.name for kind in ALL if kind.at_rest)
EVENTS_MAX: Final = 3_000_000
"""The search ends once this many events were played."""


def as_scenario(shrunk: Shrunk, *, play: Play = KV, progress: Callable[[str], None] = lambda _: None) -> str:
    """Return the scenario file of a shrunk seed. Raises ScenarioError with the reason if that is not possible."""
    result = shrunk.result
    invariant, _, what = result.violations[0].partition(": ")
    if invariant in _AT_REST:
        raise ScenarioError(f"{invariant} is broken by what never happened, and a scenario tells what does")
    if play.leases:
        raise ScenarioError(
            "a scenario file has no lease table: write the case in tests/search/sim/test_lease_safety.py"
        )
    if play.hooks is not WorkloadHooks:
        raise ScenarioError("a scenario file has only the key-value machine, without consumers or a deploy")
    script = recorded_script(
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


def recorded_script(
    seed: int,
    *,
    protocol: str,
    n: int,
    play: Play = KV,
    without: tuple[str, ...] = (),
    commands: int | None = None,
) -> Script:
    """Return a seed as events on a cluster by hand, with all disks and turns held."""
    recorded, without = EventTrace(), (*without, *_NOT_BY_HAND)
    run_seed(seed, protocol=protocol, n=n, play=play, without=without, commands=commands, event_trace=recorded)
    swarm = faults.draw(RandomStreams(seed), n, frozenset(without))
    settings = {
        **USUAL,
        "n": n,
        "protocol": protocol,
        "retry_us": swarm.retry_us,
        "preferred": swarm.preferred,
        "eager": swarm.eager,
        "unlinked": True,
        "chance": seed,
        "options": faults.options(RandomStreams(seed)["options"], spec_of(protocol), n, swarm.kinds),
        **swarm.limits.numbers(),
    }
    held: list[events.Event] = [*map(events.HoldDisk, range(n)), *map(events.HoldTurns, range(n))]
    keys = play.make_commands(RandomStreams(seed)["workload.commands"]).keys
    return Script(settings, [*held, *recorded.events[: recorded.first_epoch]], recorded.calls, keys)


class Reduction:
    """The shortest script so far that breaks the invariant of `broken`.

    This is delta debugging. First it leaves out everything of one replica or one kind, then parts of the list, large
    ones first, down to single events. Then it simplifies the rest: clocks do not advance without need, deadlines are
    long, and settings are the usual ones.
    """

    def __init__(self, script: Script, broken: Violation, progress: Callable[[str], None] = lambda _: None) -> None:
        self.script = script
        self.violation = broken
        self._kinds = [kind for kind in ALL if kind.name == broken.invariant]
        self._progress = progress
        self._played = 0

    def run(self) -> bool:
        """Search. Returns False if the script, played by hand, does not break the invariant at all."""
        if not self._breaks(self.script.events):
            return False
        self._without_whole_kinds()
        size = len(self.script.events)
        while size:
            shorter = self._without_parts(size)
            size = size if shorter and size == 1 else size // 2
        self._plainer()
        self._usual()
        return True

    def _breaks(self, tried: Sequence[Event], **settings: Any) -> bool:
        """True if this script breaks the invariant. What happened of it is then the shortest so far."""
        if self._played > EVENTS_MAX:
            return False
        self._played += len(tried)
        script = replace(self.script, events=tried, settings={**self.script.settings, **settings})
        replay = Replay(script, self._kinds)
        violation = replay.run()
        if violation is None or _kind(violation) != _kind(self.violation):
            return False
        self.violation = violation
        self.script = replace(script, events=replay.happened)
        self._progress(f"still breaks {violation.invariant} with {len(replay.happened)} events")
        return True

    def _without_whole_kinds(self) -> None:
        for belongs in _kinds_of_events(self.script.settings["n"]):
            self._breaks([event for event in self.script.events if not belongs(event)])

    def _without_parts(self, size: int) -> bool:
        """Leave out `size` events at a time, from the end. Returns True if that was possible anywhere."""
        before = len(self.script.events)
        end = before
        while end > 0:
            tried = list(self.script.events)
            del tried[max(0, end - size) : end]
            self._breaks(tried)
            # a crash and the restart after it go together, wherever they stand
            end = min(end - (size if size > 2 else 1), len(self.script.events))
        return len(self.script.events) < before

    def _plainer(self) -> None:
        for change in (_untimed, _undisturbed, _patient, _apart):
            for at in reversed(range(len(self.script.events))):
                if at < len(self.script.events):
                    tried = list(self.script.events)
                    plain = change(tried[at])
                    if plain != tried[at]:
                        tried[at] = plain
                        self._breaks(tried)

    def _usual(self) -> None:
        """Set every setting to its default, as far as possible."""
        for key, value in USUAL.items():
            if self.script.settings[key] != value:
                self._breaks(self.script.events, **{key: value})


def _kind(violation: Violation) -> str:
    """Return the name of the invariant. For an exception, add its type."""
    return violation.invariant if violation.invariant != "exception" else violation.what.partition("(")[0]


def _kinds_of_events(n: int) -> Iterator[Callable[[Event], bool]]:
    hints = events.Hear, events.Measure, events.LinkDown, events.LinkUp
    for kind in (events.Cancel, *hints, events.Crash, events.Submit):
        yield lambda event, kind=kind: isinstance(event, kind)  # type: ignore[misc]  # the default binds it now
    for site in range(n):
        yield lambda event, site=site: getattr(event, "site", getattr(event, "target", None)) == site  # type: ignore[misc]  # likewise


def _untimed(event: Event) -> Event:
    return event._replace(after_us=0) if isinstance(event, events.Turn) else event


def _undisturbed(event: Event) -> Event:
    return event._replace(timers=()) if isinstance(event, events.Turn) else event


def _patient(event: Event) -> Event:
    return event._replace(timeout_us=None) if isinstance(event, events.Submit) else event


def _apart(event: Event) -> Event:
    return event._replace(stream=None) if isinstance(event, events.Submit) else event
