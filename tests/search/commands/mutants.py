"""`python -m tests.search mutants`: check that the simulator finds the bugs that it is meant to find."""

from collections.abc import Sequence

from epaxos.errors import ConfigError
from epaxos.runtime.terminal.columns import Column, render
from epaxos.runtime.terminal.console import EXIT_DONE, EXIT_FAILED, Console
from epaxos.testing.scenarios.arguments import ScenarioError
from tests.mutants.by_seeds import MUTANTS, Mutant, MutationRun, as_scenario, row, run_mutant, run_mutants


def chosen(names: Sequence[str], *, quick: bool, protocol: str | None = None) -> tuple[Mutant, ...]:
    """Return the mutants of these names, or all. `quick` and `protocol` select among them.

    Raises ConfigError for an unknown name.
    """
    known = [mutant.name for mutant in MUTANTS]
    unknown = [name for name in names if name not in known]
    if unknown:
        raise ConfigError(f"no mutant {', '.join(unknown)}; known: {', '.join(known)}")
    return tuple(
        each
        for each in MUTANTS
        if (not names or each.name in names)
        and (each.quick or not quick)
        and (protocol is None or each.protocol == protocol)
    )


def tell(mutants: tuple[Mutant, ...], *, seeds_max: int, console: Console) -> int:
    """Run one mutant, and show in as few steps as possible what killed it. Raises ConfigError for several mutants."""
    if len(mutants) != 1:
        raise ConfigError(f"--tell is about one mutant, not {len(mutants)}: give its name")
    (mutant,) = mutants
    console.progress(f"running {mutant.name}")
    found = run_mutant(mutant, first=0, seeds_max=seeds_max)
    value = {"mutant": mutant.name, "story": mutant.story, "seeds": found.seeds, "killed_by": found.killed_by}
    if found.killed_by is None:
        scenario, text = None, f"{mutant.name} survives {found.seeds} seeds or walks"
    else:
        console.progress(f"{mutant.name} died in {found.seeds} seeds or walks; looking for the fewest steps")
        scenario, text = _as_scenario(found)
    console.progress_done()
    console.result({**value, "scenario": scenario}, text)
    return EXIT_FAILED if found.killed_by is None else EXIT_DONE


def _as_scenario(found: MutationRun) -> tuple[str | None, str]:
    try:
        scenario = as_scenario(found)
    except ScenarioError as error:
        return None, f"{found.killed_by}\nthere is no scenario file of it: {error}"
    return scenario, scenario.rstrip("\n")


def show(mutants: tuple[Mutant, ...], *, times: int, seeds_max: int, jobs: int, console: Console) -> int:
    """Run each mutant. The exit code says whether all died. After an interrupt, those that were run are shown."""
    found: list[tuple[Mutant, list[MutationRun]]] = []
    with console.until_interrupted():
        for mutant, of_it in run_mutants(mutants, times=times, seeds_max=seeds_max, jobs=jobs):
            found.append((mutant, of_it))
            console.progress(f"{len(found)} of {len(mutants)} mutants tested")
    console.progress_done()
    columns = [
        Column("mutant", right=False),
        Column("verdict", right=False),
        Column("seeds\nor walks"),
        Column("killed by", right=False),
    ]
    value = [
        {
            "mutant": mutant.name,
            "story": mutant.story,
            "where": mutant.where,
            "temper": mutant.profile,
            "seeds": [run.seeds for run in of_it],
            "killed_by": [run.killed_by for run in of_it],
        }
        for mutant, of_it in found
    ]
    console.result(value, render(columns, [list(row(*each)) for each in found]))
    survives = any(run.killed_by is None for _, of_it in found for run in of_it)
    return EXIT_FAILED if survives else console.exit_done
