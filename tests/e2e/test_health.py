"""`epaxos health` and the manual's rolling restart, on real processes."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from epaxos.node.config import Config
from tests.conftest import WITHIN_S
from tests.e2e.pages import blocks
from tests.support.operator import PAGES, Operator

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

ASK_THE_TEST = 'ssh() { echo "restart $1"; read -r; }\n'


def rolling_restart(operator: Operator, wait_s: float) -> tuple[list[str], int]:
    """Run the example of the manual. Return the replicas that it restarted, and its exit code."""
    script = next(block.text for block in blocks(PAGES / "upgrade.md") if "--without $name" in block.text)
    restarted = []
    with subprocess.Popen(
        ["bash", "-c", ASK_THE_TEST + script.replace("--wait 60", f"--wait {wait_s}")],
        cwd=operator.folder,
        env={**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as shell:
        assert shell.stdout is not None
        for name in (line.split()[1] for line in shell.stdout if line.startswith("restart ")):
            operator.kill(name)
            operator.replicas[name] = operator.spawn(f"epaxos replica {name} --data {name} 2>{name}.log")
            restarted.append(name)
            print(file=shell.stdin, flush=True)
    return restarted, shell.returncode


def test_a_rolling_restart_halts_before_an_outage(tmp_path: Path) -> None:
    with ExitStack() as stack:
        operator = Operator(tmp_path, stack)
        operator.found("CA", "VA", "IR")
        assert rolling_restart(operator, WITHIN_S) == (["CA", "VA", "IR"], 0)
        assert "did you mean VA" in operator.type("epaxos health --without VAA", 2)
        operator.kill("IR")
        assert rolling_restart(operator, 0) == ([], 1)
        operator.configure("CA", "VA")
        shown = operator.type(f"epaxos health --without IR --wait {WITHIN_S}")
        assert "degraded: 2 of 3 ready, no voter may fail; IR: " in shown, "the file lacks IR"
        assert "CA: it cannot connect to IR" in operator.type("epaxos health --at CA", 1)


def test_a_declared_read_replica_is_missed(tmp_path: Path) -> None:
    with ExitStack() as stack:
        operator = Operator(tmp_path, stack)
        operator.configure("CA", "SG")
        undeclared = operator.file.read_text()
        operator.file.write_text(f"{undeclared}read_replica = true\n")
        for name in ("SG", "CA"):
            operator.type(f"epaxos replica {name} --data {name}")
        assert "healthy: 2 of 2 ready, no voter may fail" in operator.type(f"epaxos health --wait {WITHIN_S}")
        assert "master_link_status:up" in operator.type("epaxos do INFO replication --at SG")
        operator.kill("SG")
        assert list(json.loads(operator.type("epaxos health --json", 1))["faults"]) == ["SG"]
        assert Config.parse(operator.type("epaxos members --toml 2>/dev/null")).replica("SG").read_replica
        assert "cluster version" in operator.type("epaxos finish-upgrade")
        operator.file.write_text(undeclared)
        assert "SG does not count: it is no voter, and does not answer" in operator.type("epaxos health")
