"""`python -m tests.search operations`: seeds of the random test of operations, for people and for scripts."""

from collections import Counter
from collections.abc import Sequence

from epaxos.cli.app import run
from epaxos.runtime.terminal.console import EXIT_FAILED, Console
from tests.search.operations.seeds import run_seed, run_seeds


def many(seeds: Sequence[int], *, load: str | None, jobs: int, console: Console) -> int:
    """Run all seeds and print a summary. Violations are shown as they are found. An interrupt ends with a summary."""
    done, steps, violations = 0, Counter[str](), dict[int, str]()
    loads: dict[int, str] = {}
    with console.until_interrupted():
        for result in run_seeds(run, seeds, min(jobs, len(seeds)), load):
            done += 1
            steps.update(result.steps)
            if result.violation:
                violations[result.seed], loads[result.seed] = result.violation, result.load
                console.say(f"seed {result.seed}: {result.violation}")
            console.progress(f"{done} of {len(seeds)} seeds, {len(violations)} violations")
    text = f"{done} seeds, {steps.total()} steps, {len(violations)} violations"
    if violations:
        text += (
            f"\nreplay one: python -m tests.search operations --load {loads[min(violations)]} --seed {min(violations)}"
        )
    console.result({"seeds": done, "steps": steps, "violations": violations}, text)
    return EXIT_FAILED if violations else console.exit_done


def one(seed: int, *, load: str | None, trace: bool, console: Console) -> int:
    """Run one seed and print its trace. With `trace` the trace has the event logs of the replicas."""
    result = run_seed(run, seed, load=load, trace=trace)
    console.result(result._asdict(), "\n".join([*result.story, result.violation or "no violation"]))
    return EXIT_FAILED if result.violation else console.exit_done
