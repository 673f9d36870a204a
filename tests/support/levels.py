"""The three levels of checks: their parts, the skips that they allow, and the program that runs them.

    python -m tests.support.levels change|release|night [PART…]

`make check`, `make release-check` and `make night-check` call it. A part is a shell command; `part_of` in conftest.py
sorts the tests. The tests that guard a change are not a part: `.ci/run` gives them all to `make test`, so that they
are collected once.

All checks together take too long, even for each release. Marks sort the tests, since a new file would be in no list of
files. A choice by the files that a change touches would save little: seeds and integration tests touch nearly all.
"""

import json
import os
import random
import subprocess
import sys
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[2]
VARIABLE: Final = "EPAXOS_LEVEL"
"""The environment variable that names the level to pytest. Without it, any test may be skipped."""
NOT_INHERITED: Final = (
    *("MAKEFLAGS", "MAKELEVEL", "ARGS", "EPAXOS_ORDER", "EPAXOS_PURE", "PYTEST_ADDOPTS"),
    "PYTHONUNBUFFERED",  # the programs of the tutorial share a file, and would mix the words of their lines
)
"""Variables of the caller that would change what a part checks."""
LAST_LINES: Final = 10


class Level(NamedTuple):
    """Checks that run together."""

    parts: dict[str, str]
    """Name -> command, in the order in which they start."""
    skips: dict[str, str]
    """The beginning of the message of a skip -> why the level allows it. Any other skip is a failure."""
    at_once: int = 1
    background: tuple[str, ...] = ()
    """Parts that only compute. They run in turn beside the others, on the CPU time that those leave."""
    is_recorded: bool = False
    """True if the outcome of each part is stored with the commit, so that a later run need not repeat it."""
    is_random: bool = False
    """True if the parts begin at `$SEED`, which is new in each run unless the caller sets it."""


PYTEST: Final = "python -m pytest -q -n auto --dist worksteal"
SEARCH: Final = "python -m tests.search"
LOADS: Final = ("log", "versions", "leased-versions", "disputes")
"""The loads that the mix of seeds lacks. Forty seeds meet every protocol and size."""
NEWEST_SQLITE: Final = ".venv/tools/conda/sqlite/lib/libsqlite3.so"
NEWER_PYTHON: Final = {"it needs Python 3.15": "the part `python-3.15` runs it"}
SAME_IN_BOTH_BUILDS: Final = ("bench", "cli", "node/config", "node/security", "topology")
"""The folders of tests/unit whose subjects have no compiled module."""
DEPENDENT: Final = (
    "tests/unit/storage/test_storage.py tests/unit/storage/test_table.py tests/unit/node/peers/test_handshake.py "
    "tests/unit/cli/test_cli.py tests/integration/network/test_link_layer.py "
    "tests/integration/network/test_socket_loop.py tests/integration/network/test_trio_as_guest.py "
    "tests/integration/client/test_client.py tests/integration/store/test_gateway.py"
)
"""The tests of the modules that use the dependencies most."""
PROGRAMS: Final = (
    "tests/unit/objects tests/unit/machines tests/unit/sqlite tests/integration/objects tests/integration/machines "
    "--ignore tests/unit/sqlite/test_sqlite_routes.py"
)
"""The tests that run the classes and machines of programs. Random SQL takes long, and depends little on the Python."""
SCOPES: Final = (
    "commit recovery same-lane restart same-lane-restart rumour stall three checkpoint voted-immediate voted-voted "
    "unanimous-immediate unanimous-immediate-member unanimous-voted unanimous-unanimous unanimous-unanimous-members"
)
"""The scopes of the model that fit into a night. tests/README.md has the command for the deep ones."""
COVERED: Final = "coverage run --append --source=epaxos/engine,epaxos/protocols,epaxos/node -m"


def side_by_side(first: str, second: str) -> str:
    """Return the command that runs two commands at once, and fails if either fails."""
    return f"{first} & {second}; second=$?; wait $! && exit $second"


def random_sql(arguments: str) -> str:
    """Return the command that runs random SQL on this Python's SQLite and on the newest SQLite, side by side."""
    run = f"{SEARCH} sql {arguments}"
    return f".ci/install sqlite || exit; {side_by_side(run, f'LD_PRELOAD={NEWEST_SQLITE} {run}')}"


def each_load(seeds: str) -> str:
    """Return the command that runs these seeds with each of `LOADS`."""
    return " && ".join(f"epaxos sim --load {load} --seeds {seeds}" for load in LOADS)


def operations(**seeds: str) -> str:
    """Return the command that runs the random test of operations, with these seeds for each of its loads."""
    return " && ".join(f"{SEARCH} operations --load {load} --seeds {each}" for load, each in seeds.items())


def fuzz_gateway(seconds: int) -> str:
    """Return the command that sends nonsense to the Redis front end, drawn anew each time."""
    return f"EPAXOS_FUZZ_SECONDS={seconds} python -m pytest -q tests/integration/store/test_fuzz_gateway.py -k whatever"


def fuzz_machine(seconds: int, seed: str) -> str:
    """Return the command that fuzzes the store's commands and its scripts under atheris, side by side."""
    flags = f"-max_total_time={seconds} -seed={seed} -verbosity=0 -print_final_stats=1"
    runs = (f"{SEARCH} fuzz-{name} {flags} -artifact_prefix=build/fuzz/{name}-" for name in ("commands", "lua"))
    return f".ci/install atheris || exit; {side_by_side(*runs)}"


def fresh(count: int) -> str:
    """Return a range of that many seeds from `$SEED` on, for the shell."""
    return f"$SEED..$((SEED + {count - 1}))"


CHANGE: Final = Level(
    parts={
        "python-3.15": ".ci/install uncompiled && export EPAXOS_PURE=1 PATH=$PWD/.venv/uncompiled/bin:$PATH && "
        f"python -m pytest -q --part quick {PROGRAMS} && "
        "python -m pytest -q tests/unit/kv/test_lazy_imports.py tests/e2e/test_lazy_imports.py",
        "lint": "make lint",
        "work": "python -m tests.benchmarks.work.count",
        "seeds": "epaxos sim --seeds 51..70",  # `make test` runs the first 50
        "operations": operations(
            keys="1..2",
            embedded="1..8",
            service="1..2",
            first_starts="1..4",
            bootstraps="1..3",
            store="1..7",
            contention="1..1",
        ),
    },
    skips={
        **NEWER_PYTHON,
        "the history here does not reach back": "a shallow clone may check a change, but not a release",
    },
    at_once=2,  # every part leaves a processor idle at its start or its end
)

RELEASE: Final = Level(
    parts={
        "systems": side_by_side(
            *(f"mypy --platform {name} --cache-dir .mypy_cache/{name} -p epaxos" for name in ("darwin", "win32"))
        ),
        "site": "make site",
        "proof": "python -m tests.proof",
        "compat": f"{PYTEST} --part quick --part thorough tests/compat",  # `slow` and `e2e` have the rest
        # The first also judges seeds 1 to 400, and 40 of each load.
        "reach": f"{SEARCH} reach && {SEARCH} bounds",
        "loads": each_load("41..80"),
        "operations": operations(
            keys="3..20",
            embedded="9..200",
            service="3..40",
            first_starts="5..60",
            bootstraps="4..40",
            store="8..150",
            contention="2..30",
        ),
        "space": f"{SEARCH} space 1..200",
        "memory": f"{SEARCH} memory 1..300",
        "slow": f"{PYTEST} --part slow",
        "properties": f"{PYTEST} --part quick --part thorough -m hypothesis",
        "mutants": f"{PYTEST} --part mutants",
        "pure": f"EPAXOS_PURE=1 {PYTEST} --part quick tests/unit tests/compat "
        + " ".join(f"--ignore tests/unit/{name}" for name in SAME_IN_BOTH_BUILDS),
        "newest": ".ci/install newest && export PATH=$PWD/.venv/newest/bin:$PATH && "
        f"python -P tests/support/compiled.py && {PYTEST} --part quick && {PYTEST} tests/e2e/test_examples.py",
        "sqlite": f".ci/install sqlite && export LD_PRELOAD=$PWD/{NEWEST_SQLITE} EPAXOS_SQL_SEEDS=60 && "
        "readlink -f $LD_PRELOAD | grep \"$(python -c 'import sqlite3; print(sqlite3.sqlite_version)')$\" && "
        f"{PYTEST} tests/unit/sqlite tests/integration/objects/test_sql.py tests/integration/objects/test_slow_sql.py",
        "random-sql": random_sql("120"),
        # A version that is too low may hang in these tests, as lmdb 2 does.
        "lowest": f".ci/install lowest && timeout 600 .venv/lowest/bin/python -m pytest -q {DEPENDENT}",
        # Some of these tests measure delays on emulated links, so only three files of them share the machine.
        "e2e": ".ci/install programs; python -m pytest -q -n 3 --dist loadfile --part e2e",
        "nemesis": f"{SEARCH} nemesis 2..3",  # a plain log, and a machine in an upgrade
        "last-release": "python -m tests.compat.last_release -n 3 --dist loadfile",
        "alone": ".ci/install programs; .ci/install packages redis-8; python -m pytest -q --part alone",
        "powercut": ".ci/install programs; python -m tests.benchmarks powercut --cuts 3 --replicas 3",
        "fuzz-gateway": fuzz_gateway(20),
        "fuzz-machine": fuzz_machine(20, "1"),
    },
    skips={
        **NEWER_PYTHON,
        **dict.fromkeys(
            ("there is one version", "got empty parameter set for (machine)", "got empty parameter set for (make)"),
            "the part `pure` has no compiled module to test",
        ),
        "this host cannot mount a btrfs": "it needs a loop device, and a kernel with btrfs",
    },
    background=("systems", "reach", "loads", "operations", "space", "memory", "mutants"),
    is_recorded=True,
)

NIGHT: Final = Level(
    parts={
        "seeds": f"epaxos sim --seeds {fresh(2_000)}",
        "loads": each_load(fresh(200)),
        "operations": operations(
            keys=fresh(100),
            embedded=fresh(1_000),
            service=fresh(300),
            first_starts=fresh(500),
            bootstraps=fresh(300),
            store=fresh(1_000),
            contention=fresh(100),
        ),
        "space": f"{SEARCH} space {fresh(200)}",
        "memory": f"{SEARCH} memory {fresh(300)}",
        "nemesis": f"{SEARCH} nemesis {fresh(6)} --jobs 3",
        "long": f".ci/install base; {PYTEST} --part long",
        "properties": f".ci/install base; {PYTEST} -m hypothesis --hypothesis-seed $SEED",
        "orders": f".ci/install base; EPAXOS_ORDER=$SEED {PYTEST} --part quick --part thorough --part slow",
        "mutants": f"{SEARCH} killing-seeds --from $SEED",
        "random-sql": random_sql("1200 $SEED"),
        "fuzz-gateway": fuzz_gateway(300),
        "fuzz-machine": fuzz_machine(900, "$SEED"),
        "powercut": ".ci/install programs; python -m tests.benchmarks powercut --seed $SEED",
        "packages": ".ci/install programs; .ci/install packages; python -m tests.e2e.packages",
        "platforms": ".ci/install windows; .ci/install arm64; python -m pytest -q --part platforms tests/e2e/platforms",
        "unrun": f".ci/install base; {SEARCH} unrun",
        "uncovered": f"coverage erase && {COVERED} epaxos sim --seeds 1..400 --jobs 1 && "
        f"{COVERED} tests.search operations --seeds 1..101 --jobs 1 && coverage report",
        "operands": f"{SEARCH} operands",
        "model": f"{SEARCH} model {' '.join(f'--scope {name}' for name in SCOPES.split())} && "
        f"{SEARCH} model --walks 1000000 --replicas 5 --jobs 2 --seed $SEED && "
        f"{SEARCH} model --walks 100000 --replicas 7 --jobs 2 --seed $SEED",
    },
    skips=NEWER_PYTHON,
    is_random=True,
)

LEVELS: Final = {"change": CHANGE, "release": RELEASE, "night": NIGHT}


class Outcome(NamedTuple):
    """The end of one part."""

    name: str
    code: int
    wall_s: float
    cpu_s: float
    failures: list[str]
    """The lines in which pytest names a test that failed, or else the last lines of a part that failed."""

    def __str__(self) -> str:
        verdict = "FAILED" if self.code else "passed"
        line = f"{self.name:<14}{verdict}{self.wall_s / 60:6.1f} min, {self.cpu_s / 60:.1f} of CPU time"
        return "\n    ".join([line, *self.failures])


def clean_commit() -> str | None:
    """Return the commit that is checked out. Return None if a file differs from it, or if git cannot tell."""
    line = "git rev-parse HEAD && git status --porcelain"
    done = subprocess.run(line, shell=True, cwd=ROOT, capture_output=True, text=True)
    commit, _, changes = done.stdout.partition("\n")
    return None if done.returncode or changes else commit


class Record:
    """The outcomes of a level's parts on one commit, in `.venv/checks`. Without a commit it stays empty."""

    def __init__(self, level: str, commit: str | None) -> None:
        self.commit = commit
        self._folder = ROOT / ".venv" / "checks" / f"{level}-{commit}"

    def get(self, name: str) -> Outcome | None:
        """Return the last outcome of a part, if it has one."""
        path = self._folder / f"{name}.json"
        return Outcome(**json.loads(path.read_bytes())) if path.exists() else None

    def has_passed(self, name: str) -> bool:
        """True if the last run of the part has passed."""
        return (outcome := self.get(name)) is not None and not outcome.code

    def is_checked_out(self) -> bool:
        """True if the files are still those of the commit."""
        return self.commit is not None and clean_commit() == self.commit

    def put(self, outcome: Outcome) -> None:
        """Store an outcome, whole or not at all."""
        self._folder.mkdir(parents=True, exist_ok=True)
        (draft := self._folder / f"{outcome.name}.tmp").write_text(json.dumps(outcome._asdict()))
        draft.replace(draft.with_suffix(".json"))


def run_part(level: str, name: str, seed: str = "") -> Outcome:
    """Run a part, and pass on each line that it prints under its name."""
    tools = ROOT / ".venv" / "tools"
    folders = (Path(sys.executable).parent, os.environ["PATH"], tools / "bin", tools / "usr/bin", tools / "usr/sbin")
    environment = {key: value for key, value in os.environ.items() if key not in NOT_INHERITED}
    environment |= {VARIABLE: level, "SEED": seed, "PATH": os.pathsep.join(map(str, folders)), "COLUMNS": "160"}
    command, begun, failures = LEVELS[level].parts[name], time.monotonic(), []
    last: deque[str] = deque(maxlen=LAST_LINES)
    print(f"[{name}] {command}\n", end="", flush=True)
    words = ["nice", "-n", "19" if name in LEVELS[level].background else "0", "sh", "-c", command]
    with subprocess.Popen(
        words, cwd=ROOT, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as process:
        assert process.stdout is not None
        for data in process.stdout:
            line = data.decode(errors="replace").rstrip()
            print(f"[{name}] {line}\n", end="", flush=True)
            last.append(line)
            if line.startswith(("FAILED ", "ERROR ")):
                failures.append(line)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode and not failures:
        failures = list(last)
    return Outcome(name, process.returncode, time.monotonic() - begun, usage.ru_utime + usage.ru_stime, failures)


def main(level: str, *chosen: str) -> int:
    """Run the chosen parts of a level, or all that have not passed on this commit. Return the exit code.

    A part that fails does not keep the others from running.
    """
    parts, is_recorded = LEVELS[level].parts, LEVELS[level].is_recorded
    if unknown := [name for name in chosen if name not in parts]:
        print(f"no part {', '.join(unknown)}; there are {', '.join(parts)}", file=sys.stderr)
        return 2
    seed = (os.environ.get("SEED") or str(random.randrange(10**6, 10**9))) if LEVELS[level].is_random else ""
    if seed:
        print(f"the searches begin at SEED={seed}", flush=True)
    record = Record(level, clean_commit() if is_recorded else None)
    if is_recorded and record.commit is None:
        print("this is not a clean commit, so no outcome is recorded", flush=True)

    def run(name: str) -> Outcome:
        began_clean = record.is_checked_out()
        outcome = run_part(level, name, seed)
        if began_clean and record.is_checked_out():
            record.put(outcome)
        return outcome

    names = chosen or [name for name in parts if not record.has_passed(name)]
    begun = time.monotonic()
    with ThreadPoolExecutor(LEVELS[level].at_once) as pool, ThreadPoolExecutor(1) as background:
        runs = {name: (background if name in LEVELS[level].background else pool).submit(run, name) for name in names}
        try:
            ran = {name: each.result() for name, each in runs.items()}
        finally:  # after Ctrl-C no further part begins
            for each in runs.values():
                each.cancel()
    outcomes = [outcome for name in parts if (outcome := ran.get(name) or record.get(name))]
    print("", *outcomes, sep="\n")
    print(f"{'this run':<20}{(time.monotonic() - begun) / 60:6.1f} min")
    if left_out := [name for name in parts if name not in ran]:
        print(f"not run this time: {' '.join(left_out)}")
    if seed:
        print(f"to repeat this run: make {level}-check SEED={seed}")
    failed = [name for name, outcome in ran.items() if outcome.code]
    print(f"FAILED: {' '.join(failed)}" if failed else f"passed: {len(ran)} of {len(parts)} parts")
    if not is_recorded:
        return int(bool(failed))
    missing = [name for name in parts if not record.has_passed(name)]
    if not record.is_checked_out():
        print(f"NO COMMIT has passed the {level} check: the files differ from the commit; see `git status`")
    elif missing:
        print(f"commit {record.commit} has NOT PASSED the {level} check; still to pass: {' '.join(missing)}")
    else:
        print(f"commit {record.commit} has passed the whole {level} check")
    return int(bool(failed or (not chosen and (missing or not record.is_checked_out()))))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
