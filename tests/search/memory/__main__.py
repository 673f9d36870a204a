"""Seeded loads of the store near its memory limit.

    python -m tests.search memory 1..300
    python -m tests.search memory 7 --real

A seed draws a protocol, one to five voters of unequal size, how full they are, and one event: large commands, scripts,
transactions, writes during a snapshot, many names of keys, or a race in which one site renames or grows a key while
another reads or copies it. It checks:

    alive     No replica needs more memory than it has.
    whole     Each transaction has all of its effects or none, as its reply says.
    return    After FLUSHALL, every replica takes writes and scripts again.
"""

import argparse
import sys
import time

import trio
from trio.testing import MockClock

from tests.search.memory.load import Broken, Case, Load
from tests.search.memory.sites import RealSites, VirtualSites
from tests.search.space.__main__ import seeds


async def live(kind, case, seed):
    """Run a case on that kind of sites, and return the counts of its outcomes. Raises Broken."""
    async with kind.open(case, seed) as sites:
        load = Load(sites, case, seed, kind.UNIT_BYTES)
        await load.run()
    return load.outcomes


def play(seed, *, is_real):
    """Run a seed, print a line about it, and return whether it has passed."""
    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True
    trio._core._run._r.seed(seed)
    case = Case.of(seed)
    began_s = time.process_time()
    has_passed = False
    try:
        clock = None if is_real else MockClock(autojump_threshold=0)
        outcomes = trio.run(live, RealSites if is_real else VirtualSites, case, seed, clock=clock)
        finding = ", ".join(f"{count} {outcome}" for outcome, count in outcomes.items())
        has_passed = True
    except* Broken as errors:
        finding = repr(errors.exceptions[0])
    drawn = f"{case.protocol} {case.sizes} {case.share:.0%} {case.event}"
    took = f"{time.process_time() - began_s:.1f} s"
    print(f"{'passed' if has_passed else 'FAILED'} seed {seed}: {drawn}; {finding}; {took}", flush=True)
    return has_passed


def main():
    parser = argparse.ArgumentParser(
        "python -m tests.search memory", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("seeds", type=seeds, nargs="+", help="a seed, or FIRST..LAST")
    parser.add_argument("--real", action="store_true", help="run processes under `ulimit -d`, in real time")
    options = parser.parse_args()
    passed = [play(seed, is_real=options.real) for each in options.seeds for seed in each]
    print(f"{sum(passed)} of {len(passed)} seeds passed")
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())
