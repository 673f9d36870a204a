"""A seeded black-box test of the embedded log on real processes, through the public names and the command line.

    python -m tests.search nemesis 1..12 --jobs 4
    python -m tests.search nemesis 2 --steps burst --release

The sites run under trio, asyncio and threads, on relays with the delays of a WAN. Each step is a recipe of the operator
with faults at the same time, under load. Then `epaxos health` must pass, and every site must agree with the ledger.

An even seed runs a plain log, and an odd seed a machine. A multiple of 3 begins on the last release, and upgrades. The
seed fixes the limits, the steps and the kinds of faults, but no timing. Runs share no port, so they may overlap.
"""

import argparse
import sys
from concurrent.futures import ProcessPoolExecutor

from tests.compat.releases import RELEASES, ROOT
from tests.search.nemesis.run import Spec, run
from tests.search.nemesis.service import PLANTED
from tests.search.nemesis.steps import DISASTERS, RECIPES


def seeds(text):
    first, _, last = text.partition("..")
    if not (found := range(int(first), int(last or first) + 1)):
        raise ValueError(text)
    return found


def main():
    parser = argparse.ArgumentParser(
        "python -m tests.search nemesis", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("seeds", type=seeds, help="a seed, or FIRST..LAST")
    parser.add_argument("--jobs", type=int, default=2, help="the seeds that run side by side")
    parser.add_argument("--steps", nargs="+", default=(), choices=[*RECIPES, *DISASTERS, "burst", "checkpoint"])
    parser.add_argument("--release", action="store_true", help="run the last release, and do not upgrade")
    parser.add_argument("--plant", choices=PLANTED, help="a bug that the run should find")
    options = parser.parse_args()

    def spec_of(seed):
        upgrades = seed % 3 == 0 and not options.release
        source = RELEASES[-1].source if options.release or upgrades else ROOT
        return Spec(seed, source, upgrades, tuple(options.steps), options.plant)

    passed = 0
    with ProcessPoolExecutor(options.jobs) as pool:
        for seed, finding in zip(options.seeds, pool.map(run, map(spec_of, options.seeds)), strict=True):
            print(f"FAILED seed {seed}: {finding}" if finding else f"passed seed {seed}", flush=True)
            passed += not finding
    print(f"{passed} of {len(options.seeds)} seeds passed")
    return int(passed < len(options.seeds))


if __name__ == "__main__":
    sys.exit(main())
