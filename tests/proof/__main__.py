"""Checks the proof on all processors. It stops after the first part that fails, and exits with 1."""

import argparse
import sys
from concurrent.futures import ProcessPoolExecutor

from tests.proof.checks import PARTS, Check


def main() -> int:
    """Run the parts that the command line names, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.proof", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"one of {', '.join(PARTS)}; the default is all")
    parser.add_argument("-k", default="", metavar="TEXT", help="run only the checks with this text in their name")
    args = parser.parse_args()
    if unknown := set(args.parts) - PARTS.keys():
        parser.error(f"there is no part {min(unknown)}; the parts are {', '.join(PARTS)}")
    chosen = {name: [check for check in PARTS[name]() if args.k in check.name] for name in args.parts or PARTS}
    if not any(chosen.values()):
        parser.error(f"no check has {args.k!r} in its name")
    with ProcessPoolExecutor() as pool:
        for name, checks in chosen.items():
            results = zip(checks, pool.map(Check.failure, checks), strict=True)
            failures = [f"FAILED {check.name}: {failure}" for check, failure in results if failure]
            passed = f"{len(checks) - len(failures)} of {len(checks)}"
            print(f"{name:<10}{passed:>10}  {PARTS[name].__doc__}", *failures, sep="\n", flush=True)
            if failures:
                return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
