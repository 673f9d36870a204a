"""The model: small scopes to the end, a few walks, and what comes out when the protocol is wrong."""

import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from epaxos.command import NOP
from epaxos.engine.snapshot.checkpoints import Checkpoints
from epaxos.errors import StorageError
from epaxos.ids import InstanceId, join
from epaxos.messages import Message
from epaxos.protocols.epaxos.coordinator import Coordinator
from epaxos.protocols.epaxos.garbage import GarbageCollector
from epaxos.protocols.epaxos.kinds import IMMEDIATE, UNANIMOUS
from epaxos.protocols.epaxos.messages import Accept, PreAccept, PreAcceptOK
from epaxos.protocols.epaxos.recovery import verdict
from epaxos.protocols.epaxos.state import State
from epaxos.protocols.interface import NOTHING
from epaxos.runtime import cbor
from epaxos.testing.checkers.dependencies import depends
from epaxos.testing.scenarios.files import differences
from tests.search.cli import run
from tests.search.model import explore
from tests.search.model.executing import ExecutingSite
from tests.search.model.explore import Explorer
from tests.search.model.holding import KEPT
from tests.search.model.invariants import Broken, Facts, Judge
from tests.search.model.scope import SCOPES, slots
from tests.search.model.site import Crash, Decided, Deliver, FastCommit, Recover, Said, Site, Submit, Sync
from tests.search.model.walks import Summary, Walker, walk_many

pytestmark = pytest.mark.slow


@pytest.mark.thorough
def test_a_small_scope_is_visited_to_the_end_and_always_alike() -> None:
    first, second = (Explorer(SCOPES["commit"]).run() for _ in range(2))
    assert first.violation is None and first.complete
    assert first.states > 5_000 and first.real_steps < first.states
    assert (first.states, first.depth, first.real_steps) == (second.states, second.depth, second.real_steps)


@pytest.mark.parametrize("name", [name for name in SCOPES if name != "commit"])
def test_every_scope_begins_well(name: str) -> None:
    found = Explorer(replace(SCOPES[name], depth=6)).run()
    assert found.violation is None and not found.complete and found.depth == 6


def test_a_bound_of_states_is_kept() -> None:
    found = Explorer(SCOPES["deep"], states_max=100).run()
    assert not found.complete and found.violation is None and found.bound == "states" and found.states < 100_000


def test_a_scope_with_more_histories_than_a_world_has_room_for_says_so(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(explore, "HISTORIES_MAX", 50)
    assert run(["model", "--scope", "commit"]) == 0
    assert "bounded by histories" in capsys.readouterr().out


@pytest.mark.thorough
@pytest.mark.parametrize(("n", "walks"), [(3, 60), (5, 60), (7, 30)])
def test_a_few_walks_hold(n: int, walks: int) -> None:
    found = Walker(n, seed=1).run(0, walks)
    assert found.violation is None and found.walks == walks
    assert found.recoveries > walks // 2 and found.restarts > 0
    assert found.decided["value"] > 0 and found.decided["nop"] > 0


def test_a_walk_is_a_function_of_its_number() -> None:
    whole = Walker(5, seed=3).run(0, 20)
    parts = [Walker(5, seed=3).run(first, 10) for first in (10, 0)]
    assert whole.moves == sum(part.moves for part in parts) and whole.decided == parts[0].decided + parts[1].decided


def test_a_process_can_report_a_violation_to_another_one() -> None:
    found = Summary(5, violation=Broken("I7", "two decisions"), number=3)
    told = pickle.loads(pickle.dumps(found)).violation
    assert (type(told), told.invariant, str(told)) == (Broken, "I7", "I7: two decisions")


def test_walks_may_have_one_profile() -> None:
    assert Walker(5, seed=1, profile="rivals").run(0, 40).restarts == 0, "nobody crashes in it"
    assert Walker(5, seed=1, profile="relapse").run(0, 40).restarts > 20, "most reach their fatal message"


def test_some_walks_end_a_wait_by_a_decision_and_some_by_more_evidence(monkeypatch: pytest.MonkeyPatch) -> None:
    beats, rules = verdict.beats, set()

    def noted(state: State, id_: InstanceId, other: InstanceId) -> bool:
        if is_beaten := beats(state, id_, other):
            rules.add("W1" if other in state.decided else "W3")
        return is_beaten

    monkeypatch.setattr(verdict, "beats", noted)
    walker = Walker(5, seed=1)
    for number in range(6, 8_000, 8):
        assert walker.run(number, 1).violation is None
        if len(rules) == 2:
            break
    assert rules == {"W1", "W3"}


def nop_against_a_decision(kind: int, *, has_snapshot: bool) -> list[Facts]:
    """Return what three replicas have sent: x is decided without votes, a checkpoint follows, and C proposes NOP."""
    (batch, checkpoint), x, c, zero = SCOPES["checkpoint"].batches, *slots(0, 1), *slots(1, 1), (0, 0, 0)
    a = [PreAccept(id=x, payload=batch, init_dep=zero, kind=kind, oq=0b011), Decided(x, batch, zero)]
    a.append(PreAcceptOK(id=x, dep=zero) if kind else FastCommit(x, zero))
    b = [PreAcceptOK(id=x, dep=zero), PreAccept(id=c, payload=checkpoint, init_dep=(1, 0, 0))]
    b += [Decided(c, checkpoint, (1, 0, 0)), *[KEPT] * has_snapshot]
    return [Facts.of(said) for said in (a, b, [Accept(id=x, ballot=3, payload=NOP, dep=zero)])]


@pytest.mark.parametrize("kind", [IMMEDIATE, UNANIMOUS], ids=["fast", "unanimous"])
def test_a_nop_may_be_proposed_against_a_decision_only_after_garbage_collection(kind: int) -> None:
    judge = Judge(SCOPES["checkpoint"])
    judge.judge(nop_against_a_decision(kind, has_snapshot=True))
    with pytest.raises(Broken, match="I8"):
        judge.judge(nop_against_a_decision(kind, has_snapshot=False))


def test_a_command_may_depend_on_another_through_several_checkpoints() -> None:
    (x,), (first,), (second,) = (slots(lane, 1) for lane in range(3))
    assert depends((0, 0, 1), x, {first: (1, 0, 1), second: (0, 1, 0)})
    assert not depends((0, 0, 1), x, {first: (0, 0, 1), second: (0, 1, 0)})
    assert not depends((0, 0, 1), x, {first: (1, 0, 0), second: (0, 0, 0)})


def test_replicas_forget_and_fetch_states_in_walks_with_checkpoints() -> None:
    found = Walker(3, seed=1, profile="aged").run(0, 150)
    assert found.violation is None and found.fetched > 5


def test_a_walk_finds_a_snapshot_that_names_commands_which_run_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    freeze = Checkpoints.freeze
    monkeypatch.setattr(Checkpoints, "freeze", lambda self, later: freeze(self, ()))
    found = Walker(3, seed=1, profile="aged").run(300, 1_000)
    assert found.violation is not None and found.violation.invariant == "I13 order"


def test_the_scope_rumour_finds_a_nop_that_is_named_above_a_free_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    bounded = Coordinator._init_dep
    monkeypatch.setattr(Coordinator, "_init_dep", lambda self, *known: join(bounded(self, *known), self.state.unused))
    found = Explorer(SCOPES["rumour"]).run()
    assert found.violation is not None and found.violation.invariant == "I22"


def test_a_walk_finds_a_state_that_comes_without_the_decisions_in_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GarbageCollector, "memory", lambda self, low_watermark, executed: cbor.dumps([]))
    try:
        found = Walker(3, seed=1, profile="aged").run(100, 300)
    except StorageError as error:  # the replica may miss the decision before an invariant does
        assert "its record is not in the log" in str(error)
    else:
        assert found.violation is not None
        assert "agreement" in str(found.violation) or "as COM" in str(found.violation)  # the replica's own check


@pytest.mark.parametrize("number", [30_082, 53_498], ids=["of-another", "of-its-own"])
def test_a_recovery_counts_an_answer_that_a_crash_has_kept_from_leaving(number: int) -> None:
    assert Walker(5, seed=1).run(number, 1).violation is None


def test_a_walk_finds_a_recovery_that_counts_an_answer_too_many(monkeypatch: pytest.MonkeyPatch) -> None:
    candidate = verdict.candidate

    def one_more(*given: Any) -> Any:
        found = candidate(*given)
        return found and (*found[:2], found[2] + 1)

    monkeypatch.setattr(verdict, "candidate", one_more)
    found = Walker(5, seed=1, profile="standoff").run(0, 2_000)
    assert found.violation is not None and found.violation.invariant == "I20"


def test_a_walk_finds_a_message_that_leaves_before_a_slow_disk_has_its_record(monkeypatch: pytest.MonkeyPatch) -> None:
    send = State.send

    def send_at_once(self: State, peers: Any, message: Message, after: int = NOTHING, **how: Any) -> None:
        send(self, peers, message, after, **how)

    monkeypatch.setattr(State, "send", send_at_once)
    found = Walker(5, seed=1).run(0, 400)
    assert found.violation is not None and found.violation.invariant == "I14" and found.slow_disk
    assert any(isinstance(move.event, Sync) for move in found.way)


def test_a_walk_finds_a_replica_that_executes_in_another_order(monkeypatch: pytest.MonkeyPatch) -> None:
    execute = ExecutingSite._execute

    def reversed_at_one(self: ExecutingSite, decisions: list[Decided]) -> list[Said]:
        said = execute(self, decisions)
        if self.me == 1:
            self.ran.reverse()
        return said

    monkeypatch.setattr(ExecutingSite, "_execute", reversed_at_one)
    found = Walker(3, seed=1, inside=False).run(0, 100)
    assert found.violation is not None and found.violation.invariant == "I13 order"


def test_jobs_take_the_same_walks() -> None:
    alone, shared = (list(walk_many(3, 2, 0, 20, jobs)) for jobs in (1, 2))
    assert [one.moves for one in alone] == [one.moves for one in shared]


def test_a_recovery_that_is_wrong_is_found_and_told_as_a_scenario(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(verdict, "candidate", lambda state, replies: None)
    assert run(["model", "--scope", "one", "--out", str(tmp_path)]) == 1
    assert "VIOLATED" in capsys.readouterr().out
    text = (tmp_path / "one.txt").read_text()
    assert "# I8: 0.1 is decided fast" in text and "submit A x" in text and "recover " in text
    assert list(differences(tmp_path / "one.txt")) == [], "the file tells what happens when it is played"


def test_a_walk_that_goes_wrong_can_be_taken_again(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(verdict, "candidate", lambda state, replies: None)
    assert run(["model", "--walks", "400", "--replicas", "3", "--out", str(tmp_path)]) == 1
    (path,) = tmp_path.iterdir()
    number = path.stem.rpartition("-")[2]
    capsys.readouterr()
    assert run(["model", "--walks", "1", "--replicas", "3", "--first", number, "--out", str(tmp_path)]) == 1
    assert "1 walks of 3 replicas" in capsys.readouterr().out


def test_scopes_are_listed_and_unknown_ones_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["model", "--list"]) == 0
    listed = capsys.readouterr().out
    assert all(name in listed and scope.description in listed for name, scope in SCOPES.items())
    assert run(["model", "--scope", "no-such-scope"]) == 2
    assert "known: commit" in capsys.readouterr().err


# ---------------------------------------------------------------------------------------------------------- one site


def site(me: int, *, slow_disk: bool = False) -> Site:
    return Site(me, 3, slow_disk=slow_disk, mortal=True, asked=True)


def kinds(said: list[Said]) -> list[str]:
    return [type(what).__name__ for _, what in said]


def test_a_copy_goes_its_own_way() -> None:
    a = site(0)
    (preaccept, _) = [
        what for _, what in a.on_event(Submit(SCOPES["commit"].batches[0])) if isinstance(what, PreAccept)
    ]
    b = site(1)
    b.on_event(Deliver(0, preaccept))
    b.on_event(Recover(preaccept.id))
    clone, before = b.copy(), b.digest()
    assert clone.digest() == before
    clone.on_event(Crash(0))
    assert b.digest() == before != clone.digest()


def test_a_replica_of_a_walk_continues_after_its_executed_commands() -> None:
    a, b = (ExecutingSite(me, 3, slow_disk=False, moments={}) for me in (0, 1))
    first, second = SCOPES["same-lane"].batches
    for batch in (first, second):
        (preaccept,) = (what for to, what in a.on_event(Submit(batch)) if to == 1 and isinstance(what, Message))
        (answer,) = (what for _, what in b.on_event(Deliver(0, preaccept)) if isinstance(what, Message))
        a.on_event(Deliver(1, answer))
    while a.saves:  # a witnessed decision is saved lazily
        a.on_event(Sync())
    ids = slots(0, 2)
    assert a.ran == ids and not any(id_ in a.protocol.state.live for id_ in ids)
    a.on_event(Crash(len(a.saves)))
    assert a.ran == ids and a.protocol.status()["executed"] == [2, 0, 0], "the apply marks were on its disk"
    assert a.executor.decide([]) == []


def test_nothing_leaves_before_a_slow_disk_has_it() -> None:
    a = site(0, slow_disk=True)
    assert a.on_event(Submit(SCOPES["commit"].batches[0])) == []
    assert kinds(a.on_event(Sync())) == ["PreAccept", "PreAccept"]
    forgetful = site(0, slow_disk=True)
    forgetful.on_event(Submit(SCOPES["commit"].batches[0]))
    forgetful.on_event(Crash(0))
    assert forgetful.digest() == site(0, slow_disk=True).digest()
