"""Short soaks: one for each protocol that must pass, and sabotaged ones in which a check must fail."""

import itertools
import json
import os
import signal
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

from epaxos.protocols.registry import BASELINES
from tests.search.cli import search
from tests.search.soak import bounds, faults
from tests.search.soak.faults import FAULTS, Fault

pytestmark = pytest.mark.e2e

SMALL = (
    "--seconds 1 --state-mb 2 --write-mb 0.1 --rate 10 --fault-seconds 1 --stall-seconds 200 --recover-seconds 200"
    " --set limits.checkpoint_bytes=1000000 --set limits.log_bytes=0 --set limits.away_bytes=4000000"
)
"""The time limits only end a run that hangs: a busy machine passes."""


@pytest.fixture
def soak(tmp_path, monkeypatch):
    """A function that runs the command, and returns its result."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    matrix, out = tmp_path / "matrix.csv", tmp_path / "result.json"
    matrix.write_text("A,B,10\nA,C,20\nB,C,24\n")

    def run(*arguments):
        line = ["soak", *SMALL.split(), "--matrix", str(matrix), "--out", str(out), *arguments]
        ran = CliRunner().invoke(search, line, catch_exceptions=False)
        result = json.loads(out.read_text())
        assert ran.exit_code == bool(result["wrong"]) == len(list(tmp_path.glob("epaxos-soak-*")))
        return result

    return run


@pytest.mark.parametrize("protocol", BASELINES)
def test_a_short_soak_passes(soak, protocol):
    result = soak("--protocol", protocol)
    assert result["wrong"] == []
    assert result["faults"].keys() == FAULTS.keys()
    assert result["faults"]["absence"]["snapshots"] and result["counts"]["locks"] and result["counts"]["history"]


@pytest.mark.slow
def test_a_short_soak_with_local_reads_passes(soak):
    result = soak("--local-reads", "--faults", "freeze,partition")
    assert result["wrong"] == [] and result["options"]["local_reads"]


def test_the_series_of_changes_passes(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    matrix = tmp_path / "matrix.csv"
    matrix.write_text("".join(f"{a},{b},10\n" for a, b in itertools.combinations("ABCDE", 2)))
    line = "members --state-mb 2 --write-mb 0.1 --pause-seconds 0.1 --wait-seconds 200 --json"
    arguments = [*line.split(), "--set", "limits.checkpoint_bytes=1000000", "--matrix", str(matrix)]
    result = json.loads(CliRunner().invoke(search, arguments, catch_exceptions=False).stdout.splitlines()[-1])
    assert result["wrong"] == []
    assert sum(each["snapshots"] for each in result["episodes"]) >= 5


async def change_a_shared_key(scene):
    """No command of the load overwrites a list, so the last read of one shows the intruder at the latest."""
    while True:
        for entry in scene.workload.history.entries:
            if entry.action.verb == "append":
                return await scene.cluster.ask("A", "APPEND", entry.action.words[1], "<intruder>")
        await trio.sleep(0.1)


async def lose_a_value(scene):
    await scene.cluster.ask("A", "DEL", scene.workload.blocks[0].keys[-1])


async def repeat_tokens(scene):
    while True:
        await scene.cluster.ask("A", "DEL", "lock", "lock:token")


async def fill_the_disk(scene):
    with (scene.cluster.spec.directory / "A" / "leak").open("wb") as leak:
        os.posix_fallocate(leak.fileno(), 0, 150_000_000)
    try:
        await trio.sleep_forever()
    finally:
        os.unlink(leak.name)


async def never_heal(scene):
    for link in scene.wan.links.values():
        link.cut()


async def crash(scene):
    os.kill(scene.cluster.pid("B"), signal.SIGKILL)


@pytest.mark.parametrize(
    ("sabotage", "arguments", "failure"),
    [
        (change_a_shared_key, (), "linearizability: the history of"),
        (lose_a_value, (), "data: block:0:"),
        (repeat_tokens, (), "fencing: "),
        (fill_the_disk, (), "disk: A takes"),
        (never_heal, ("--stall-seconds", "1"), "availability: the client at"),
        (never_heal, ("--recover-seconds", "1"), "recovery: A took no write"),
        (crash, (), "replica B exited"),
    ],
)
def test_a_check_finds_sabotage_and_the_logs_are_kept(soak, monkeypatch, sabotage, arguments, failure):
    @asynccontextmanager
    async def inject(scene, plan):
        yield
        with trio.fail_after(200):
            await sabotage(scene)

    monkeypatch.setitem(FAULTS, "sabotage", Fault(inject))
    result = soak("--faults", "sabotage", "--seconds", "0.01", *arguments)
    assert any(each.startswith(failure) for each in result["wrong"]), result["wrong"]
    assert {"A", "A.log", "soak.txt", "history.txt"} <= {path.name for path in Path(result["kept"]).iterdir()}


def test_damage_that_is_not_found_fails(soak, monkeypatch):
    monkeypatch.setattr(faults, "_flip_bits", lambda *_: None)
    assert soak("--faults", "damage")["wrong"][0].startswith("damage: ")


def test_a_replica_above_the_memory_bound_fails(soak, monkeypatch):
    monkeypatch.setattr(bounds, "memory_bytes", lambda *_: 10_000_000)
    assert soak()["wrong"][0].startswith("memory: ")
