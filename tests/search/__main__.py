"""Search for faults in this checkout: `python -m tests.search NAME`. Each search explains itself with `--help`.

The simulator of whole engines is `epaxos sim`, and the proof is `python -m tests.proof`.
"""

import runpy
import sys
from typing import Final

SEARCHES: Final = {
    "operations": ("search.cli operations", "whole replicas under an operator who makes mistakes"),
    "deploys": ("search.seeded deploys", "three releases of an object, with workers and consumers"),
    "edits": ("search.seeded edits", "edited code, with rollbacks and crashes"),
    "types": ("search.seeded type_deploys", "deploys that each change one type"),
    "sessions": ("search.seeded session_lives", "one session, with retries, cancellations and crashes"),
    "space": ("search.space", "disks that fill with their own data"),
    "memory": ("search.memory", "the store near its memory limit"),
    "model": ("search.cli model", "every order of events in small scopes of EPaxos, or random walks"),
    "sql": ("unit.sqlite.test_sqlite_routes", "random SQL, compared with plain SQLite"),
    "redis": ("e2e.redis_diff", "random commands, compared with a Redis server"),
    "fuzz-commands": ("search.fuzz.commands", "the store's commands under atheris, with the flags of libFuzzer"),
    "fuzz-lua": ("search.fuzz.lua", "scripts under atheris, with the flags of libFuzzer"),
    "nemesis": ("search.nemesis", "real programs that embed the log, under recipes and faults at once"),
    "soak": ("search.cli soak", "real replicas with a large state, through one fault after another"),
    "members": ("search.cli members", "real replicas under load, through a series of changes"),
    "mutants": ("search.cli mutants", "known bugs, which the simulator must find"),
    "killing-seeds": ("mutants.search", "renew the stored seeds that kill mutants"),
    "bounds": ("search.bounds", "list the bounds that no seed crosses"),
    "reach": ("search.sim.reach", "list the states of invariants that few seeds reach"),
    "unrun": ("search.unrun", "list the functions that `.ci/run` never runs"),
    "operands": ("search.operands", "list the operands in EPaxos that never decide"),
}
"""The name of each search -> its module in `tests` with its first arguments, and its subject."""


def main(name: str = "--help", *arguments: str) -> None:
    """Run a search as the main module. This file imports nothing of the package, since some searches rewrite it."""
    if name not in SEARCHES:
        print(__doc__, *(f"  {each:<15}{subject}" for each, (_, subject) in SEARCHES.items()), sep="\n")
        sys.exit(None if name in ("-h", "--help") else f"there is no search {name}")
    module, *first = SEARCHES[name][0].split()
    sys.argv[1:] = [*first, *arguments]
    runpy.run_module(f"tests.{module}", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
