"""Run seeds in a process in which some lines of the package say something else.

    python process.py '{"edits": [[module, old, new], …], "seeds": [first, last], "n": 5, "where": "seeds",
                         "temper": null, "inside": false, "protocol": "epaxos"}'

Run as a script, so that the edits are in place before anything of `epaxos` is imported. The first violation, or the
end of the seeds, is printed as one line of JSON. `mutation_run.py` is the other end.
"""

import importlib.abc
import importlib.machinery
import importlib.util
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from types import CodeType, ModuleType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from epaxos.testing.sim.world import Play

Edit = tuple[str, str]


class _Loader(importlib.machinery.SourceFileLoader):
    """Compiles the source with the edits. Each must fit exactly once, so that a mutant cannot become outdated
    unnoticed."""

    def __init__(self, name: str, path: str, edits: list[Edit]) -> None:
        super().__init__(name, path)
        self._edits = edits

    def path_stats(self, path: Any) -> Any:
        raise OSError("no cached bytecode for a sabotaged module")

    def source_to_code(self, data: Any, path: Any, fullname: str | None = None, *, _optimize: int = -1) -> CodeType:  # type: ignore[override, unused-ignore]  # typeshed
        text = bytes(data).decode()
        for old, new in self._edits:
            if text.count(old) != 1:
                raise SystemExit(f"{self.name}: {text.count(old)} places for {old!r}; a mutant needs exactly one")
            text = text.replace(old, new)
        return compile(text, path, "exec", dont_inherit=True, optimize=_optimize)


class _Finder(importlib.abc.MetaPathFinder):
    def __init__(self, edits: dict[str, list[Edit]]) -> None:
        self._edits = edits

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname not in self._edits:
            return None
        spec = importlib.machinery.PathFinder.find_spec(fullname, path, target)
        if spec is not None and spec.origin is not None:
            spec.loader = _Loader(fullname, spec.origin, self._edits[fullname])
        return spec


def install(edits: Sequence[Sequence[str]]) -> None:
    """Apply `Mutant.edits` to the modules that are imported from now on."""
    by_module: dict[str, list[Edit]] = {}
    for module, old, new in edits:
        by_module.setdefault(module, []).append((old, new))
    sys.meta_path.insert(0, _Finder(by_module))


def main(argument: str) -> None:
    task = json.loads(argument)
    install(task["edits"])
    sys.path[0] = str(Path(__file__).resolve().parents[3])
    if "scenario" in task:
        print(json.dumps({"told": _narrate(Path(task["scenario"]))}))
        return
    if "retell" in task:
        print(json.dumps(_as_scenario(task)))
        return
    first, last = task["seeds"]
    seed, violation = _LOOK[task["where"]](task, first, last)
    print(json.dumps({"seed": seed, "violation": violation}))


Verdict = tuple[int | None, str | None]
"""(the seed that failed, its violation), or (None, None)."""


def _play(task: dict[str, Any]) -> Play:
    from epaxos.testing.invariants import ALL, OUTSIDE
    from epaxos.testing.sim.loads.registry import LOADS

    play = LOADS[task["load"]]()
    named = [kind for kind in play.invariants if kind.name == task["invariant"]]
    invariants = named or (ALL if task["inside"] else OUTSIDE)
    # An invariant that does not suit the load's machine would fail without any mutant.
    return play._replace(invariants=[kind for kind in invariants if kind in play.invariants], changes=task["changes"])


def _seeds(task: dict[str, Any], first: int, last: int) -> Verdict:
    from epaxos.testing.sim.faults import draw
    from epaxos.testing.sim.random_streams import RandomStreams
    from epaxos.testing.sim.seeds import run_seed, spare_collector

    spare_collector()
    play = _play(task)
    for seed in range(first, last + 1):
        if task["needs"] and not set(task["needs"]) <= set(draw(RandomStreams(seed), task["n"]).kinds):
            continue
        result = run_seed(seed, protocol=task["protocol"], n=task["n"], play=play)
        # A replica may stop for the bug before the chosen invariant has seen it. The search then goes on.
        if found := [each for each in result.violations if each.startswith(task["invariant"])]:
            return seed, found[0]
    return None, None


def _walks(task: dict[str, Any], first: int, last: int) -> Verdict:
    from tests.search.model.walks import Walker

    summary = Walker(task["n"], 0, inside=False, profile=task["temper"], is_classic=True).run(first, last - first + 1)
    return summary.number, None if summary.violation is None else str(summary.violation)


_LOOK: Final = {"seeds": _seeds, "walks": _walks}


def _as_scenario(task: dict[str, Any]) -> dict[str, str]:
    from epaxos.testing.scenarios.arguments import ScenarioError

    try:
        return {"told": _RETELL[task["where"]](task, task["retell"])}
    except ScenarioError as error:
        return {"why": str(error)}


def _retold_seed(task: dict[str, Any], seed: int) -> str:
    from epaxos.testing.scenarios.from_seed import as_scenario
    from epaxos.testing.sim.shrinking import shrink

    play = _play(task)
    return as_scenario(shrink(seed, protocol=task["protocol"], n=task["n"], play=play), play=play)


def _retold_walk(task: dict[str, Any], number: int) -> str:
    from tests.search.model.counterexample import scenario
    from tests.search.model.walks import Walker

    found = Walker(task["n"], 0, inside=False, profile=task["temper"], is_classic=True).run(number, 1)
    assert found.violation is not None
    where = f"walk {number} of {task['n']} replicas"
    return scenario(task["n"], found.way, found.violation, slow_disk=found.slow_disk, where=where)


_RETELL: Final = {"seeds": _retold_seed, "walks": _retold_walk}


def _narrate(path: Path) -> str:
    from epaxos.errors import StorageError
    from epaxos.testing.scenarios.arguments import ScenarioError
    from epaxos.testing.scenarios.files import differences

    try:
        return differences(path)
    except (ScenarioError, StorageError) as error:  # the latter, if a replica has left records that do not load
        return str(error)


if __name__ == "__main__":
    main(sys.argv[1])
