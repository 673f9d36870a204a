"""The comparison with other systems: medians, turns, what is missing, and its page."""

import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from epaxos.bench.experiments import peers
from epaxos.bench.experiments.peers import Load, PeersOptions, run_peers
from epaxos.bench.harness.contenders import Running, System
from epaxos.bench.harness.provenance import provenance
from epaxos.bench.load.closed_loop import Closed, ClosedLoad
from epaxos.bench.report.diff import changes
from epaxos.bench.report.document import page
from epaxos.errors import ConfigError

pytestmark = pytest.mark.trio

TURNS: list[tuple[str, int]] = []


class Answers(Running):
    pids: Sequence[int] = ()

    def __init__(self) -> None:
        self.synced = 0

    async def load(self, load: ClosedLoad) -> Closed:
        closed = Closed(seconds=load.seconds, all_answered=100 * len(TURNS), load_us=1.0)
        closed.took_us.extend(range(1_000, 1_000 + 100 * len(TURNS)))
        closed.errors["refused"] = 1
        self.synced += 50 * len(TURNS)
        return closed

    async def syncs(self) -> int:
        return self.synced


class Known(System):
    def __init__(self, label: str, replicated: bool) -> None:
        self.label = label
        self.replicated = replicated

    @asynccontextmanager
    async def started(self, replicas: int, directory: Path) -> AsyncIterator[Running]:
        TURNS.append((self.label, replicas))
        yield Answers()


class Absent(Known):
    def missing(self) -> str:
        return "apt-get install it"


@pytest.fixture
def systems(monkeypatch: pytest.MonkeyPatch) -> None:
    TURNS.clear()
    known = {
        "many": lambda: Known("many", True),
        "single": lambda: Known("single", False),
        "absent": lambda: Absent("absent", True),
    }
    monkeypatch.setattr(peers, "SYSTEMS", known)


async def result(**options: Any) -> dict[str, Any]:
    few = (Load(title="a few", clients=2),)
    chosen = PeersOptions(systems=("many", "single", "absent"), loads=few, seconds=1.0, **options)
    return json.loads(json.dumps(peers.EXPERIMENT.result(await run_peers(chosen), provenance())))


async def test_systems_take_turns_and_figures_are_medians(systems: None) -> None:
    said = await result(replicas=(3, 5), runs=3)
    assert TURNS == [("many", 3), ("single", 1), ("many", 5)] * 3
    rates = {(row["system"], row["replicas"]): row["median"]["per_s"] for row in said["rows"]}
    assert rates == {("many", 3): 400.0, ("single", 1): 500.0, ("many", 5): 600.0}
    assert all(row["median"]["syncs"] == 0.5 and row["errors"] == {"refused": 3} for row in said["rows"])
    text = said["table"]
    assert "absent. To install it: apt-get install it" in text and "refused" in text


async def test_it_has_a_section_in_the_report_and_can_be_compared(systems: None) -> None:
    said = await result(replicas=(3,), runs=1)
    text = page([said])
    assert "Throughput on one machine" in text and "apt-get install it" in text
    assert all(row["change"] == 0.0 for row in changes(said, said))


async def test_raft_is_this_project_under_another_protocol() -> None:
    options = PeersOptions(systems=("epaxos", "raft"), loads=(peers.LOADS["lone"], peers.LOADS["propose"]))
    ours, raft, machine = options.contenders()
    assert (ours.label, raft.label, raft.protocol, machine.label) == ("epaxos", "raft", "raft", "epaxos, state machine")


async def test_what_there_is_not_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no system is called raftd"):
        PeersOptions(systems=("raftd",))
    with pytest.raises(ConfigError, match="1 to 13"):
        PeersOptions(replicas=(14,))
    with pytest.raises(ConfigError, match="not a checkout"):
        PeersOptions(against=(tmp_path,)).contenders()


async def test_a_row_has_no_p99_if_only_its_fastest_run_had_enough_commands() -> None:
    row = peers.Row(system="etcd", replicas=3, load="one command", compiled=None)
    for p50, p99 in (900, 1_500), (4_000, None), (5_000, None):
        row.runs.append(peers.Run(per_s=1, p50=p50, p99=p99, cpu_us=None, syncs=None, load_us=None))
    assert (row.median("p50"), row.median("p99")) == (4_000, None)


async def test_peers_says_how_long_the_installed_systems_take_before_it_runs_one(
    systems: None, capsys: pytest.CaptureFixture[str]
) -> None:
    with peers.peers.make_context("peers", ["--systems", "many,single,absent", "--seconds", "10"]) as context:
        peers.peers.invoke(context)
    said = capsys.readouterr()
    assert "about 8 minutes" in said.err and "there are 36" in said.err and not said.out and not TURNS
