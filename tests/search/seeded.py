"""Runs seeds of the random tests whose first seeds are in `tests/integration`."""

import gc
import importlib
import sys
import traceback
from collections import Counter

import click

from epaxos.cli.commands.checks import seed_range


@click.command(options_metavar="")
@click.argument("module", metavar="NAME")
@click.argument("seeds", metavar="A..B", callback=seed_range)
def seeded(module: str, seeds: range) -> None:
    """Run these seeds, and print what each has met. A seed that fails does not end the run."""
    run = importlib.import_module(f"tests.support.{module}").run
    total: Counter[str] = Counter()
    failed = []
    for seed in seeds:
        gc.collect()
        gc.freeze()  # each restart of a replica collects garbage, and would pass everything that is imported
        try:
            met = run(seed)
        except Exception:  # noqa: BLE001
            failed.append(seed)
            print(f"FAILED seed {seed}:", traceback.format_exc(limit=-3), flush=True)
        else:
            total += met
            print(f"passed seed {seed}: {dict(met)}", flush=True)
    print(f"failed seeds: {failed}; the others had {dict(total)}")
    sys.exit(bool(failed))


if __name__ == "__main__":
    seeded(prog_name="python -m tests.search")
