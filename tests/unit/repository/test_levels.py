"""A level of checks runs all its parts, and passes over no failure and no skip."""

import ast
import os
import re
import signal
import socket
import subprocess
import sys

import pytest
import trio

from tests.conftest import WITHIN_S
from tests.search.operands import Operands
from tests.search.unrun import unrun
from tests.support import levels
from tests.support.watchdog import watched

TESTS = {
    "test_one.py": """
import pytest
def test_allowed(): pytest.skip("the history here does not reach back to 0.1.0")
@pytest.mark.skipif(True, reason="no node")
def test_marked(): pass
@pytest.mark.xfail
def test_expected(): assert False
@pytest.mark.slow
def test_slow(): assert False
@pytest.mark.thorough
@pytest.mark.parametrize("seed", [pytest.param(1, marks=pytest.mark.slow)])
def test_slow_case(seed): assert False
def test_a_mutant_dies(): assert False
""",
    "test_whole.py": "import pytest\npytest.importorskip('no_such_module')",
}


def test_a_skip_fails_unless_its_level_allows_it(tmp_path, repository):
    for name, text in TESTS.items():
        (tmp_path / name).write_text(text)
    words = ["-p", "tests.conftest", "--part", "thorough", "--continue-on-collection-errors"]
    environment = os.environ | {
        levels.VARIABLE: "change",
        "PYTHONPATH": str(repository),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    line = [sys.executable, "-m", "pytest", *words]
    done = subprocess.run(line, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=WITHIN_S)
    assert done.returncode == 1 and "does not allow: no node" in done.stdout
    assert "1 failed, 1 skipped, 3 deselected" in done.stdout and "2 errors" in done.stdout


SHUFFLING = """
import pytest, trio
async def say(number): print(number, end=",")
async def main():
    async with trio.open_nursery() as nursery:
        for number in range(20): nursery.start_soon(say, number)
@pytest.mark.parametrize("again", range(2))
def test_tasks(again): trio.run(main)
"""


@pytest.mark.slow
def test_order_of_tasks_depends_on_the_variable_and_not_on_earlier_tests(tmp_path, repository):
    def orders(value):
        variables = {"EPAXOS_ORDER": value, "PYTHONPATH": str(repository), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        line = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-s"]
        out = subprocess.check_output(line, cwd=tmp_path, env=os.environ | variables, text=True, timeout=WITHIN_S)
        return re.findall(r"(?:\d+,){20}", out)

    (tmp_path / "test_shuffling.py").write_text(SHUFFLING)
    first, second = orders("1")
    assert first == second != orders("2")[0]


HANGING = """
import subprocess, threading, pytest, trio, trio.testing
from tests import conftest
conftest.HANGS_S["change"] = 0.25
def test_a_thread(): threading.Event().wait()
def test_a_child():
    with subprocess.Popen(["sleep", "900"]) as child: child.wait(); child.wait()
def test_a_loop():
    while "spins": pass
async def answer(): await trio.Event().wait()
def test_a_task(): trio.run(answer)
async def pings():
    while True: await trio.sleep(1)
def test_virtual_time(): trio.run(pings, clock=trio.testing.MockClock(autojump_threshold=0))
@pytest.mark.slow  # so it has the long limit
def test_the_next_one(): trio.run(trio.sleep, 0)
"""


def test_a_test_that_hangs_fails_and_names_where_it_waited(tmp_path, repository):
    (tmp_path / "test_hanging.py").write_text(HANGING)
    environment = os.environ | {levels.VARIABLE: "change", "PYTHONPATH": str(repository)}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    environment.pop("COVERAGE_PROCESS_START", None)  # the watchdog leaves a traced test alone
    line = [sys.executable, "-m", "pytest", "-p", "tests.conftest"]
    done = subprocess.run(line, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=WITHIN_S)
    assert "5 failed, 1 passed" in done.stdout, done.stdout
    for place in ("in test_a_thread", ": sleep 900", "in test_a_loop", "in answer", "in pings"):
        assert place in done.stdout


def test_a_tick_of_the_watchdog_finds_no_closed_wakeup_file_at_the_end_of_trio(monkeypatch):
    def close_and_tick(closed, close=socket.socket.close):
        close(closed)
        signal.raise_signal(signal.SIGALRM)

    errors = []
    monkeypatch.setattr(sys, "unraisablehook", errors.append)
    with monkeypatch.context() as patch, watched(WITHIN_S):
        patch.setattr(socket.socket, "close", close_and_tick)
        trio.run(trio.lowlevel.checkpoint)
    assert errors == []


def test_ci_runs_each_part_of_its_level_once(repository):
    script = (repository / ".ci" / "run").read_text(encoding="utf-8")
    named = re.findall(r'(?:levels change |make check PARTS=")([^">]+)', script)
    assert sorted(" ".join(named).split()) == sorted(levels.CHANGE.parts)


def test_parts_go_on_after_a_failure_and_the_summary_names_it(monkeypatch, capsys):
    parts = {"bad": "echo FAILED test_x; exit 3", "good": f'test "${levels.VARIABLE}" = toy'}
    monkeypatch.setitem(levels.LEVELS, "toy", levels.Level(parts, skips={}))
    assert levels.main("toy") == 1
    bad, test, good, _, verdict = (line.split()[:2] for line in capsys.readouterr().out.splitlines()[-5:])
    assert [bad, test, good, verdict] == [
        ["bad", "FAILED"],
        ["FAILED", "test_x"],
        ["good", "passed"],
        ["FAILED:", "bad"],
    ]
    assert levels.main("toy", "good") == 0
    assert capsys.readouterr().out.endswith("not run this time: bad\npassed: 1 of 2 parts\n")
    assert levels.main("toy", "good", "godo") == 2


def test_a_part_in_the_background_runs_beside_the_others_at_the_lowest_priority(monkeypatch, tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    parts = {"back": f"nice | timeout {WITHIN_S} tee {pipe}", "front": f"timeout {WITHIN_S} grep -x 19 {pipe}"}
    monkeypatch.setitem(levels.LEVELS, "toy", levels.Level(parts, skips={}, background=("back",)))
    assert levels.main("toy") == 0


def test_the_summary_says_why_a_part_without_tests_has_failed(monkeypatch):
    monkeypatch.setitem(levels.LEVELS, "toy", levels.Level({"count": "seq 100; exit 1"}, skips={}))
    assert str(levels.run_part("toy", "count")).endswith("\n    99\n    100")


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """Return a shell in a repository of one commit. The level `toy` records its parts, of which `b` fails for now."""

    def shell(line):
        environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_GLOBAL": os.devnull}
        return subprocess.check_output(line, shell=True, cwd=tmp_path, env=environment, text=True).strip()

    shell(f"git init -q && mkdir .venv && echo .venv >.gitignore && git add . && {COMMIT}")
    parts = {"a": "printf a >>.venv/ran", "b": "printf b >>.venv/ran; sh .venv/b", "c": "printf c >>.venv/ran"}
    shell("echo false >.venv/b")
    monkeypatch.setattr(levels, "ROOT", tmp_path)
    monkeypatch.setitem(levels.LEVELS, "toy", levels.Level(parts, skips={}, is_recorded=True))
    return shell


COMMIT = "git -c user.name=test -c user.email=test@localhost commit -q --allow-empty -m test"


@pytest.fixture
def check(checkout, capsys):
    """Return a function that runs the level `toy`, and returns the exit code, the parts that ran and the last line."""

    def run(*parts):
        checkout(": >.venv/ran")
        return levels.main("toy", *parts), checkout("cat .venv/ran"), capsys.readouterr().out.splitlines()[-1]

    return run


def test_a_recorded_level_repeats_only_the_parts_that_have_not_passed_on_this_commit(checkout, check):
    commit = f"commit {checkout('git rev-parse HEAD')} has"
    assert check("a") == (0, "a", f"{commit} NOT PASSED the toy check; still to pass: b c")
    assert check() == (1, "bc", f"{commit} NOT PASSED the toy check; still to pass: b")
    checkout("echo true >.venv/b")
    assert check() == (0, "b", f"{commit} passed the whole toy check")
    assert check() == (0, "", f"{commit} passed the whole toy check")
    checkout("echo false >.venv/b")
    assert check("b") == (1, "b", f"{commit} NOT PASSED the toy check; still to pass: b")
    checkout(COMMIT)
    assert check()[:2] == (1, "abc")


@pytest.mark.parametrize("change", ["touch new", "echo >>.gitignore", COMMIT, "rm -rf .git"])
def test_a_part_does_not_count_for_a_commit_if_the_files_change_while_it_runs(checkout, check, change):
    checkout(f"cp -r .git .venv/git && echo '{change}' >.venv/b")
    code, ran, verdict = check()
    assert (code, ran) == (1, "abc") and verdict.startswith("NO COMMIT has passed")
    checkout("rm -rf .git new && mv .venv/git .git && git checkout -q . && echo true >.venv/b")
    assert check()[:2] == (0, "bc")


def test_changed_files_neither_use_nor_change_the_record_of_their_commit(checkout, check):
    checkout("echo true >.venv/b")
    assert check()[:2] == (0, "abc")
    checkout("touch new && echo false >.venv/b")
    assert check()[:2] == (1, "abc")
    assert check("a")[:2] == (0, "a")
    checkout("rm new")
    assert check()[:2] == (0, "")


def test_a_random_level_prints_a_new_seed_each_time_unless_it_is_given_one(monkeypatch, capsys):
    parts = {"search": f"echo seeds {levels.fresh(10)}"}
    monkeypatch.setitem(levels.LEVELS, "toy", levels.Level(parts, skips={}, is_random=True))
    seeds = []
    for given in "", "", "7":
        monkeypatch.setenv("SEED", given)
        assert levels.main("toy") == 0
        out = capsys.readouterr().out
        seeds.append(seed := int(re.search(r"make toy-check SEED=(\d+)", out)[1]))
        assert out.startswith(f"the searches begin at SEED={seed}\n") and f"seeds {seed}..{seed + 9}\n" in out
    assert seeds[0] != seeds[1] and seeds[2] == 7


SOURCE = """class Door:
    def interface(self):
        "Nothing to run."
    def opened(self):
        def inner():
            return 1
    async def closed(self):
        "A line that a definition runs does not count."
        return 2
"""


def test_a_function_is_listed_if_no_line_of_its_body_has_run():
    assert list(unrun(ast.parse(SOURCE), {1, 2, 4, 5, 7})) == ["Door.opened.inner", "Door.closed"]


CONDITIONS = """def admits(guest, door):
    assert guest or door
    return guest is not None and guest.real > 0 and guest.real > 5 and (door.pop() or not door)
def size(given, default):
    return given or default
"""


def test_an_operand_is_listed_if_its_expression_always_has_the_same_value_without_it():
    operands = Operands()
    names = {"_watch": operands.watch}
    exec(operands.compile(CONDITIONS, "door.py"), names)
    door = [0, 0, 0, 1]
    assert [names["admits"](guest, door) for guest in (None, 0, 3, 9, 9)] == [False, False, False, 1, False]
    assert door == [0, 0], "no call is made that the source would skip"
    assert [names["size"](given, 7) for given in (0, 3)] == [7, 3]
    assert list(map(str, operands.undecided())) == ["door.py:3: and guest.real > 0", "door.py:3: or not door"]
