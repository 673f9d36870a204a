"""examples/payroll.py is killed before each of its lines, and while its replica applies a payment."""

import itertools
import logging
import runpy
import signal
import subprocess
import sys

import pytest
import trio

import epaxos
from epaxos.bench.harness.ports import free_ports

pytestmark = pytest.mark.e2e

KILLED_AT_STEP = """
import itertools, os, runpy, signal, sys
last, steps, examples = int(sys.argv.pop(1)), itertools.count(), sys.argv.pop(1)

def trace(frame, event, _):
    code = frame.f_code
    if code.co_filename.startswith(examples) and code.co_name in ("pay", "pay_all", "apply"):
        if (event == "return" or (event == "line" and code.co_name != "apply")) and next(steps) == last:
            os.kill(os.getpid(), signal.SIGKILL)
        return trace

sys.path.insert(0, examples)
from epaxos import open_replica  # an import is slow while it is traced
sys.settrace(trace)
runpy.run_path(examples + "/payroll.py", run_name="__main__")
"""


def test_payroll_pays_each_line_once_after_a_kill_at_any_step(repository, tmp_path, cluster_text, monkeypatch):
    monkeypatch.syspath_prepend(examples := repository / "examples")
    monkeypatch.delitem(sys.modules, "ledger", raising=False)
    program, log = runpy.run_path(str(examples / "payroll.py")), logging.getLogger("CA")
    del sys.modules["ledger"]
    for step in itertools.count():
        (folder := tmp_path / str(step)).mkdir()
        (config := folder / "cluster.toml").write_text(cluster_text(1, ports=free_ports(2)))
        (payments := folder / "payments.txt").write_text("alice 10\nalice much\nalice 10\n")
        line = [sys.executable, "-c", KILLED_AT_STEP, str(step), examples, "CA", payments]
        done = subprocess.run(line, cwd=folder, capture_output=True, text=True, check=False, timeout=120)
        assert done.returncode in (0, -signal.SIGKILL), done.stderr
        monkeypatch.chdir(folder)
        trio.run(program["main"], "CA", str(payments))
        with epaxos.open_replica(config, "CA", program["Ledger"], data=folder / "CA", log=log) as replica:
            assert replica.read(lambda ledger: ledger.balances["alice"]) == 20, f"after a kill at step {step}"
        if done.returncode == 0:
            break
    assert step > 30 and done.stdout.endswith("\n3 20\n")
