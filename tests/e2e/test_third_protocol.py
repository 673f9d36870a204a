"""A protocol is one folder and one `ProtocolSpec`: a copy of Raft with its own name, records and message codes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from epaxos.protocols import raft

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

REGISTRATION = """
from epaxos.protocols.registry import PROTOCOLS, ProtocolSpec

PROTOCOLS["canoe"] = ProtocolSpec(
    name="canoe",
    protocol_class="canoe.protocol:Raft",
    executor_class="epaxos.execution.total:TotalExecutor",
    view_class="canoe.view:RaftView",
    has_leader=True,
    commit_quorum=lambda n: n // 2 + 1,
    codes={*range(36, 40), *range(132, 136)},
    prefixes={b"f": "start of the log", b"l": "entries", b"w": "term and vote"},
    seeds={3: 40},
)
"""
MATRIX = 'sites = ["A", "B", "C"]\nrtt_ms = [[0, 200, 300], [200, 0, 400], [300, 400, 0]]\n'
LED_FROM_A_US = {"A": 200_000, "B": 400_000, "C": 500_000}
"""Without a leader the bounds would be 200, 200 and 300 ms."""


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the copy. Every Python process that has it on its path registers the copy."""
    home = tmp_path_factory.mktemp("third")
    (home / "canoe").mkdir()
    for path in Path(raft.__file__).parent.glob("*.py"):
        text = path.read_text().replace("epaxos.protocols.raft", "canoe").replace("@message(", "@message(1")
        (home / "canoe" / path.name).write_text(text.replace('b"t"', 'b"w"'))
    (home / "sitecustomize.py").write_text(REGISTRATION)
    (home / "abc.toml").write_text(MATRIX)
    return home


def epaxos(home: Path, line: str) -> Any:
    words = [sys.executable, "-m", "epaxos", *line.split(), "--json"]
    env = os.environ | {"PYTHONPATH": str(home)}
    done = subprocess.run(words, cwd=home, env=env, capture_output=True, text=True, check=False, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def test_the_simulator_gives_it_a_share_of_the_seeds(home: Path) -> None:
    found = epaxos(home, "sim --seeds 40..49 --jobs 1")
    assert found["settings"] == {"canoe n=3": 10} and found["violations"] == []


@pytest.mark.alone
def test_the_demo_configures_real_replicas_with_it_and_its_preferred_leader(home: Path) -> None:
    found = epaxos(home, "demo --protocol canoe --matrix abc.toml --leader A --seconds 1")
    assert found["leader"] == "A"
    assert {site["site"]: site["bound_us"] for site in found["sites"]} == LED_FROM_A_US


def test_the_bench_measures_it_near_its_bound(home: Path) -> None:
    found = epaxos(
        home, "bench compare --protocols all --backend virtual --matrix abc.toml --leaders A --conflicts 0 --seconds 1"
    )
    (cell,) = (cell for cell in found["cells"] if cell["protocol"] == "canoe")
    assert {name: site["bound_us"] for name, site in cell["sites"].items()} == LED_FROM_A_US
    assert cell["mean_p50_us"] == pytest.approx(sum(LED_FROM_A_US.values()) / 3, rel=0.05)


def test_the_planner_places_its_leader(home: Path) -> None:
    found = epaxos(home, "plan abc.toml --replicas 3 --protocols canoe")
    (choice,) = (choice for choice in found["choices"] if choice["protocol"] == "canoe")
    assert (choice["leader"], choice["clients_us"]) == ("A", LED_FROM_A_US)
