"""The random test of operations: it replays, it leaves nothing behind, and its model notices what is wrong."""

import itertools
import json
import os
import re
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
import trio

from epaxos import LogEntry
from epaxos.cli.app import run
from epaxos.kv.scripting.scripts import KEPT
from epaxos.node.membership.change import ChangeRequest
from tests.conftest import WITHIN_S
from tests.search import cli
from tests.search.operations import aftermath, neighbours, overlaps
from tests.search.operations.cluster import Cluster, Shape
from tests.search.operations.embedded.lists import Journal
from tests.search.operations.ledger import Ledger, Violation
from tests.search.operations.seeds import STEPS, run_seed, run_seeds
from tests.search.operations.world import Feature, World
from tests.support.pairs import Pairs
from tests.support.world import events, in_a_world, result


@pytest.mark.slow
def test_a_seed_has_the_same_trace_in_another_process_and_restores_the_system() -> None:
    def system() -> tuple[object, ...]:
        return trio.run, socket.socket, time.time_ns, os.urandom, sys.stdout, Path.cwd()

    line = [sys.executable, "-m", "tests.search", "operations", "--seed", "2", "--trace", "--json"]
    done = subprocess.run(
        line, capture_output=True, timeout=WITHIN_S, check=False, env=os.environ | {"PYTHONHASHSEED": "7"}
    )
    KEPT[0].get(b"return {%s}" % (b"1," * 20_000))  # as if an earlier test had run a large script
    before, story = system(), run_seed(run, 2, trace=True).story
    assert json.loads(done.stdout)["story"] == story
    assert any("R1 on host1: serving" in line for line in story)
    assert system() == before


def test_seeds_are_summed_up_for_programs(capsys: pytest.CaptureFixture[str]) -> None:
    code = cli.run(["operations", "--seeds", "2..2", "--json"])
    summary = json.loads(capsys.readouterr().out)
    assert (code, summary["seeds"], summary["violations"]) == (0, 1, {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "name", "bug", "complaint"),
    [
        ("bring keys back", "epaxos.cli.restore_keys._UUID_LOCK", "^never", "a restore"),
        ("bring keys back", "epaxos.cli.restore_keys._COUNT", "^never", "a restore"),
        ("stop, rolling restart", "epaxos.cli.health.why_needed", lambda found, names: "", "health allowed a stop"),
        ("disaster", "epaxos.node.backup.recover.belongs", lambda batch: False, "acknowledged writes are lost"),
        ("freeze a holder", "epaxos.engine.leases.lease.Lease.is_valid", lambda self, now: True, "a read is stale"),
        ("damage a snapshot", "epaxos.node.observe.findings.Findings.status", lambda self: {}, "health does not name"),
        ("change the users", "epaxos.kv.server.gateway.Gateway.reload", lambda self, config: None, "other rights"),
        ("the end", "epaxos.engine.batching.admission.Rounds.applies", lambda *_: False, "do not batch in rounds"),
    ],
)
def test_a_planted_bug_is_found(steps: str, name: str, bug: object, complaint: str, monkeypatch) -> None:
    @in_a_world
    async def repeat(world: World) -> None:
        world.switch_on([Feature.LOCKS, Feature.USERS, Feature.ROUNDS, Feature.LOCAL_READS])
        await world.found(3)
        if steps == "freeze a holder":
            await result(world, "local-reads", "add", "list")
        for step in steps.split(", ") * 10:
            await (aftermath.finish if step == "the end" else STEPS[step][1])(world)

    monkeypatch.setattr(name, bug)
    with pytest.RaisesGroup(pytest.RaisesExc(Violation, match=complaint), flatten_subgroups=True):
        repeat()


@pytest.mark.slow
def test_each_operation_may_interrupt_each_slow_work() -> None:
    @in_a_world
    async def play(world: World) -> None:
        world.protocol, world.retains_log = case["protocol"], False
        world.rng.seed(next(seeds))
        world.switch_on([Feature.OBJECT] * case["is_object"])
        await world.found(3)
        if await overlaps.interrupt(world, case["work"], case["action"]):
            pairs.count(**case)
        await aftermath.finish(world)

    pairs = Pairs(work=overlaps.WORKS, action=overlaps.ACTIONS, protocol=("epaxos", "raft"), is_object=(False, True))
    seeds = itertools.count()
    for case in pairs.cases(seed=1):
        print(case)
        play()
    pairs.check()


def visit(kind: str, protocol: str = "epaxos") -> None:
    @in_a_world
    async def play(world: World) -> None:
        world.protocol, world.is_calm, world.retains_log = protocol, True, True
        world.switch_on([])
        await world.found(3)
        await neighbours.visit(world, kind)

    play()


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
@pytest.mark.parametrize("kind", neighbours.KINDS)
def test_other_sites_do_not_notice_a_bad_neighbour(kind: str, protocol: str) -> None:
    visit(kind, protocol)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
@pytest.mark.parametrize("site", range(3))
@pytest.mark.parametrize("kind", neighbours._LINKS)
@in_a_world
async def test_bad_links_at_each_site_leave_the_other_sites_serving(world: World, kind: str, site: int, protocol: str):
    world.protocol, world.is_calm = protocol, True
    world.switch_on([])
    await world.found(3)
    others = list(world.hosts)
    assert sum(map(neighbours._leads, others)) == (protocol == "raft")
    await neighbours._bad_links(world, kind, others.pop(site), others)


@pytest.mark.slow
@in_a_world
async def test_a_leader_that_gets_no_large_packets_causes_an_alarm_and_goes_once_a_majority_writes(world: World):
    world.protocol, world.is_calm, kind = "raft", True, "links that drop large packets"
    world.switch_on([])
    await world.found(3)
    (leader,) = (host for host in world.hosts if events(host, "leader"))
    lone, other = (host for host in world.hosts if host is not leader)
    world.network.path(lone, leader).packet_bytes_max = 1_400

    async def has_alarm() -> bool:
        with pytest.raises(Violation, match="fails a write"):
            await neighbours._write(world, lone, kind)
        return bool(events(lone, "not_ready"))

    await world.must(has_alarm, "the site is cut from the leader, and stays ready")
    assert (await world.run("health", "--config", other.file)).code == 1
    await neighbours._bad_links(world, kind, leader, [lone, other])
    assert events(lone, "leader") or events(other, "leader")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["stuck subscribers", "huge replies", "open transactions", "unfinished commands"])
def test_a_replica_that_closes_no_client_is_found(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("epaxos.kv.server.gateway.Gateway.shed", lambda self, keep_bytes: False)
    with pytest.raises(ExceptionGroup) as raised:  # both other sites may fail at the same instant
        visit(kind)
    assert raised.group_contains(Violation, match="fails a write of another site: .* no_memory")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "bug", "complaint"),
    [
        (
            "epaxos.node.deploys.rollout.Rollout._late",
            lambda self: [],
            "switched to machine_version|switches too early",
        ),
        ("epaxos.node.assembly.Assembly.missing_machine", "", "answered without the machine"),
        ("epaxos.node.membership.role.Membership.is_latecomer", lambda self, peer: False, "has not begun"),
        ("epaxos.engine.epochs.configuration.Configuration.batch_base", 0, "two entries have one id"),
    ],
)
def test_embedded_load_finds_a_planted_bug(name: str, bug: object, complaint: str, monkeypatch) -> None:
    monkeypatch.setattr(name, bug)
    assert any(re.search(complaint, each.violation) for each in run_seeds(run, range(1, 301), load="embedded"))


def test_failed_seed_is_replayed_with_its_load(capsys: pytest.CaptureFixture[str], monkeypatch) -> None:
    async def fail(life: object, steps: list[str]) -> None:
        raise Violation("planted")

    monkeypatch.setattr("tests.search.operations.seeds.play_embedded", fail)
    assert cli.run(["operations", "--load", "embedded", "--seeds", "7..7"]) == 1
    replay = capsys.readouterr().out.partition("replay one: python -m tests.search ")[2].split()
    assert cli.run([*replay, "--json"]) == 1
    result = json.loads(capsys.readouterr().out)
    assert (result["seed"], result["load"], result["violation"]) == (7, "embedded", "planted")


@pytest.mark.parametrize(
    ("items", "complaint"),
    [("a1", "misses"), ("a1 a2 a2", "twice"), ("a2 a1", "reordered"), ("a1 a2 a3", "rejected"), ("a1 a2=x", "result")],
)
def test_journal_refuses_a_wrong_read(items: str, complaint: str) -> None:
    journal = Journal()
    journal.rejected.add("a3")
    journal.check([("a1", ""), ("a2", "")], {}, "R1")
    with pytest.raises(Violation, match=complaint):
        journal.check([item.partition("=")[::2] for item in items.split()], journal.due("a"), "R2")


def test_journal_lets_an_offset_change_only_once_and_only_if_the_backup_lacks_its_checkpoint() -> None:
    def read(item: str, checkpoint: int, count: int) -> None:
        entry = LogEntry(0, 0, (b"a",), item.encode())
        entry.id = item
        entry.offset = checkpoint << 32 | count
        journal.item_of(entry)

    journal = Journal()
    read("a1", 1, 1)
    read("a2", 2, 1)
    journal.count_from(1)
    read("a2", 1, 2)
    for moved in [("a1", 1, 2), ("a1", 0, 1), ("a2", 2, 1)]:
        with pytest.raises(Violation, match="two offsets"):
            read(*moved)


@pytest.mark.parametrize(
    ("items", "complaint"), [("a", "are lost"), ("abx", "another cluster"), ("abb", "twice"), ("ba", "reordered")]
)
def test_the_ledger_refuses_a_wrong_state(items: str, complaint: str) -> None:
    ledger = Ledger("w", ["a", "b"])
    ledger.check("the state", ["a", "b"], ledger.acknowledged)
    with pytest.raises(Violation, match=complaint):
        ledger.check("the state", list(items), ledger.acknowledged)


def test_only_an_unknown_outcome_leaves_both_tables_possible() -> None:
    def confirm(names: str, *, is_certain: bool) -> None:
        cluster = Cluster(Ledger("w"), [], shapes=[Shape((("A", "a"), ("B", "b")), "raft")])
        cluster.changed(ChangeRequest(remove=("B",)), is_certain=is_certain)
        rows = [{"name": name, "disk": name.lower(), "role": "voter"} for name in names]
        cluster.confirm({"members": rows, "protocol": "raft", "quorums": {"commit": len(rows)}})

    confirm("AB", is_certain=False)
    confirm("A", is_certain=False)
    confirm("A", is_certain=True)
    with pytest.raises(Violation, match="contradict"):
        confirm("AB", is_certain=True)
