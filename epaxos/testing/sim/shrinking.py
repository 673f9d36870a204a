"""Makes a failing seed smaller: fewer commands and fewer kinds of fault, while it still fails in the same way.

A seed draws each source of chance from its own fork, so leaving something out does not change the rest. The result can
be run again by the seed's number and what was left out. `scenarios.from_seed` makes a scenario file of it.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from epaxos.protocols.registry import Factory
from epaxos.testing.sim.seeds import SeedResult, replay_with, run_seed
from epaxos.testing.sim.world import KV, Play

RUNS_MAX: Final = 200
"""The number of runs after which a search ends."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Shrunk:
    """The smallest run that fails like the whole seed."""

    result: SeedResult
    without: tuple[str, ...]
    """The kinds of fault that were left out."""
    commands: int
    """The number of the clients' commands that are left."""
    runs: int
    """The number of runs that it took."""
    replay: str
    """The command line that runs it again."""


class _Shrink:
    """One search, with the smallest failing run so far."""

    def __init__(self, seed: int, protocol: str | Factory, n: int, play: Play, progress: Callable[[str], None]) -> None:
        self.seed = seed
        self.play = play
        self.protocol = protocol
        self.n = n
        self.progress = progress
        self.runs = 0
        self.without: tuple[str, ...] = ()
        self.result = self._run(None, ())
        if not self.result.violations:
            raise ValueError(f"seed {seed} does not fail")
        self.commands = self.result.commands

    def _run(self, commands: int | None, without: tuple[str, ...]) -> SeedResult:
        self.runs += 1
        return run_seed(self.seed, protocol=self.protocol, n=self.n, play=self.play, commands=commands, without=without)

    def _fails(self, commands: int, without: tuple[str, ...]) -> bool:
        """True if the run still fails by the same invariant. Then it is the smallest so far."""
        if self.runs >= RUNS_MAX:
            return False
        tried = self._run(commands, without)
        if not tried.violations or _invariant(tried) != _invariant(self.result):
            return False
        self.commands, self.without, self.result = min(commands, tried.commands), without, tried
        self.progress(f"still fails with {self.commands} commands and {len(tried.faults)} kinds of fault")
        return True

    def fewer_commands(self) -> bool:
        """Try to leave out half of the commands, then ever fewer at a time."""
        before, step = self.commands, self.commands // 2
        while step:
            if not self._fails(self.commands - step, self.without):
                step //= 2
            step = min(step, self.commands - 1)
        return self.commands < before

    def fewer_faults(self) -> bool:
        """Try to leave out each kind of fault."""
        before = self.without
        for kind in self.result.faults:
            self._fails(self.commands, (*self.without, kind))
        return self.without != before


def shrink(
    seed: int,
    *,
    protocol: str | Factory = "epaxos",
    n: int = 5,
    play: Play = KV,
    progress: Callable[[str], None] = lambda _: None,
) -> Shrunk:
    """Shrink a failing seed. `progress` is called for every smaller run. Raises ValueError for a seed that does not
    fail."""
    found = _Shrink(seed, protocol, n, play, progress)
    while found.fewer_commands() | found.fewer_faults():
        pass
    replay = replay_with(seed, protocol, n, play, without=found.without, commands=found.commands)
    return Shrunk(result=found.result, without=found.without, commands=found.commands, runs=found.runs, replay=replay)


def _invariant(result: SeedResult) -> str:
    return result.violations[0].partition(":")[0]
