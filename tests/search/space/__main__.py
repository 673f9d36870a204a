"""Seeded lives of clusters whose disks fill with their own data, on the real store and small file systems.

    python -m tests.search space 1..200
    python -m tests.search space 4 --on ext4

The replicas run in virtual time, and the limits are scaled down. A seed draws a protocol, a machine, a disk, the sizes
of the writes, and one event, such as a change of members or a stalled backup. It checks:

    room      On a disk of the manual's size, no write is refused for lack of space.
    reserve   On any disk, no store meets ENOSPC: clients are refused before that.
    return    On any disk, the cluster serves again once its state fits. Nobody enlarges a disk.
    start     Every replica starts again.
    ledger    Every replica has every acknowledged write.

The factor of a seed is the size of LMDB's file for each byte that the manual's formula expects in it.
"""

import argparse
import subprocess
import sys
import time

import trio
from trio.testing import MockClock

from tests.search.space.life import Broken, Case, Life

NAMESPACES = {"tmpfs": ["unshare", "--user", "--map-root-user", "--mount"], "ext4": ["unshare", "--mount"]}


def seeds(text):
    first, _, last = text.partition("..")
    return range(int(first), int(last or first) + 1)


def play(seed, kind):
    """Run a seed, print a line about it, and return whether it has passed."""
    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True
    trio._core._run._r.seed(seed)
    life = Life(seed, Case.of(seed), kind)
    began_s = time.process_time()
    finding = ""
    try:
        trio.run(life.run, clock=MockClock(autojump_threshold=0))
    except Broken as error:
        finding = str(error)
    facts = [
        " ".join(map(str, life.case)),
        ", ".join(f"{count} {outcome}" for outcome, count in life.outcomes.items()),
        *life.steps,
        f"factor {life.factor:.2f}",
        f"{time.process_time() - began_s:.1f} s",
    ]
    print(f"{'FAILED' if finding else 'passed'} seed {seed}: {'; '.join(filter(None, [*facts, finding]))}", flush=True)
    return not finding


def main():
    parser = argparse.ArgumentParser(
        "python -m tests.search space", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("seeds", type=seeds, nargs="+", help="a seed, or FIRST..LAST")
    parser.add_argument(
        "--on",
        choices=[*NAMESPACES, "map"],
        default="tmpfs",
        help="the kind of disk. ext4 needs root. map mounts nothing, and bounds only LMDB's file",
    )
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.on in NAMESPACES and not options.inside:  # the mounts end with the namespace, however the run ends
        words = [*NAMESPACES[options.on], sys.executable, "-m", "tests.search.space", "--inside", *sys.argv[1:]]
        return subprocess.run(words, check=False).returncode
    passed = [play(seed, options.on) for each in options.seeds for seed in each]
    print(f"{sum(passed)} of {len(passed)} seeds passed")
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())
