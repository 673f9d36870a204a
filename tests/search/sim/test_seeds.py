"""What seeds reach, and what running them tells. `.ci/run` runs the first 100, and the release check 400."""

import json
from itertools import count, islice, pairwise, product
from unittest.mock import Mock

import pytest

from epaxos.cli import run
from epaxos.engine.batching.admission import Admission
from epaxos.engine.batching.hot_keys import MIXED_KEYS
from epaxos.engine.batching.in_flight import InFlight
from epaxos.engine.snapshot.pins import Pins
from epaxos.engine.snapshot.repair import Repair
from epaxos.internal_limits import InternalLimits
from epaxos.protocols.epaxos.hot_keys import scheduled
from epaxos.protocols.epaxos.recovery import verdict
from epaxos.protocols.epaxos.state import State
from epaxos.protocols.registry import PROTOCOLS
from epaxos.testing.sim import faults
from epaxos.testing.sim.damage import Damage
from epaxos.testing.sim.faults import KINDS, KINDS_MIN, draw
from epaxos.testing.sim.loads.registry import LOAD_MIX, LOADS
from epaxos.testing.sim.loads.workload import COMMANDS_MIN
from epaxos.testing.sim.random_streams import RandomStreams
from epaxos.testing.sim.seeds import MIX, SeedResult, Setting, play_of, replay_with, run_seed, run_seeds, setting
from epaxos.testing.sim.shrinking import shrink
from epaxos.testing.sim.summary import Summary
from epaxos.testing.sim.world import KV
from tests.search.sim.sequencer import Sequencer
from tests.support.askew import Askew, factory

pytestmark = pytest.mark.slow


def summed(results: list[SeedResult]) -> Summary:
    summary = Summary()
    for result in results:
        summary.add(result)
    return summary


@pytest.mark.parametrize(("protocol", "n"), sorted(set(product(PROTOCOLS, range(1, 8))) - set(MIX)))
def test_sizes_that_the_mix_lacks(protocol: str, n: int) -> None:
    result = run_seed(n, protocol=protocol, n=n)
    assert result.violations == () and result.outcomes["done"]


def is_rare(cell: str) -> bool:
    """May eighty seeds miss it? `epaxos sim` reports what thousands missed."""
    return cell.split()[1] in ("Validate", "ValidateOK", "ValidatePart", "Waiting") or cell == "unknown AcceptOK"


def test_eighty_seeds_of_the_mix_reach_every_fault_and_most_transitions() -> None:
    summary = summed(list(run_seeds(range(1_031, 1_111))))
    assert summary.violations == [] and summary.undecided == 0
    assert summary.recoveries >= summary.seeds / 2, "seeds without recoveries prove little"
    assert set(summary.struck) == {kind for kind in KINDS if kind in faults.INJECTED}
    missed = summary.never_visited()
    assert len([cell for cell in missed["epaxos"] if not is_rare(cell)]) <= 3
    assert all(len(missed[name]) < 0.6 * len(spec.view().cells) for name, spec in PROTOCOLS.items())
    assert summary.settings.keys() == {f"{protocol} n={n}" for protocol, n in MIX}
    assert 0 < summary.nops < summary.instances and summary.steps > summary.turns


def test_the_number_of_a_seed_says_what_it_runs() -> None:
    assert {setting(seed) for seed in range(len(MIX))} == set(MIX)
    assert setting(3) == setting(3 + len(MIX)) == Setting("epaxos", 5)
    assert setting(3, protocol="raft") == Setting("raft", 5) and setting(3, n=7) == Setting("epaxos", 7)


def test_the_mix_has_every_protocol_with_every_load_and_flexible_quorums() -> None:
    seeds = range(len(MIX) * len(LOAD_MIX))
    assert {(setting(seed).protocol, play_of(seed).name) for seed in seeds} == set(product(PROTOCOLS, LOAD_MIX))
    drawn = ((setting(seed), draw(RandomStreams(seed), setting(seed).n).kinds) for seed in seeds)
    assert sum(n > 3 and PROTOCOLS[name].is_flexible and faults.QUORUMS in kinds for (name, n), kinds in drawn) > 20


def test_seeds_shrink_every_internal_limit() -> None:
    drawn = [draw(RandomStreams(seed), 3).limits.internal for seed in range(100)]
    for name, shipped in InternalLimits()._asdict().items():
        most = 98 if name == "distant_reserved_slots" else 70  # see `_reserving`
        assert 10 < sum(getattr(each, name) < shipped for each in drawn) < most, f"{name}: see `_SMALL` in faults.py"


def test_a_hot_key_reaches_the_recovery_of_the_core_often(monkeypatch: pytest.MonkeyPatch) -> None:
    recoveries = Mock(wraps=verdict._unanimous)
    monkeypatch.setattr(verdict, "_unanimous", recoveries)
    seeds = list(islice((seed for seed in count() if faults.HOT_KEY in draw(RandomStreams(seed), 3).kinds), 12))
    assert [each for seed in seeds for each in run_seed(seed, n=3).violations] == []
    assert recoveries.call_count >= len(seeds)


def test_every_cell_that_was_visited_is_one_that_is_expected() -> None:
    for protocol in PROTOCOLS:
        result = run_seed(11, protocol=protocol)
        assert result.cells.keys() <= PROTOCOLS[protocol].view().cells
        assert 100 < sum(result.cells.values()) <= result.messages


def test_a_seed_is_worth_counting() -> None:
    result = run_seed(3)
    assert result.counts and result.commands >= COMMANDS_MIN and len(result.faults) >= KINDS_MIN
    assert sum(result.outcomes.values()) >= result.commands and result.outcomes["open"] == 0
    assert result.lives >= 5 and result.steps > 300 and result.messages > 300 and result.sim_us > 200_000


@pytest.mark.parametrize("seed", [6835, 7882])
def test_everything_is_read_when_everybody_is_back(seed: int) -> None:
    """After a siege a replica may die once more when all else is over: what it was asked then held up its next life."""
    assert run_seed(seed, protocol=setting(seed).protocol, n=setting(seed).n).violations == ()


def test_a_start_reads_no_damaged_result_of_the_compacted_log() -> None:
    result = run_seed(862, protocol="raft", n=3)
    assert result.violations == () and {faults.DAMAGE, faults.DATABASE} <= {*result.faults}


def test_no_tolerated_outcome_hides_the_stall_that_a_borrowed_decision_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    odds = {"damage": 1, "damaged_key": 0.1, "decay": 0.3, "freeze": 0.5, "again": 0.3, "members": 0.2, "protocol": 0.1}
    inject = Damage.inject
    monkeypatch.setattr(faults, "_APART", faults._APART | odds)
    monkeypatch.setitem(faults._OFTEN, faults.FULL_DISK, faults._Often((1, 2), (5_000, 300_000)))
    monkeypatch.setattr(Damage, "inject", lambda self, node: [inject(self, node) for _ in range(4)])
    assert run_seed(900_088, n=3).violations == ()
    monkeypatch.setattr(State, "borrow", Mock())
    assert "is not served while a majority runs" in run_seed(900_088, n=3).violations[0]


def test_a_replica_with_a_tiny_window_gets_time_for_the_nops_that_it_lacks() -> None:
    """Restarts leave 390 reserved slots in one lane, which a replica fetches two at a time over 400 ms."""
    result = run_seed(19_201_481, n=5)
    assert result.violations == () and "slow_window" in result.excused


def test_a_late_repair_gets_more_time_only_if_a_pin_holds_it_up(monkeypatch: pytest.MonkeyPatch) -> None:
    damaging = (seed for seed in count(1) if faults.DAMAGE in draw(RandomStreams(seed), 3).kinds)
    seed = next(seed for seed in damaging if run_seed(seed, n=3).notes.get("data_repaired"))
    monkeypatch.setattr(Repair, "_end", Mock())
    monkeypatch.setattr(Pins, "hold", Mock())
    result = run_seed(seed, n=3)
    assert result.violations and "slow_pin" not in result.excused


def test_a_counter_of_commands_in_flight_that_leaks_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    add = InFlight.add
    monkeypatch.setattr(InFlight, "add", lambda self, proposed, growth, small: add(self, proposed, growth + 1, small))
    assert "counts growing" in run_seed(1, n=3).violations[0]


def test_damage_often_hits_the_same_record_again() -> None:
    damaged = [kinds for seed in range(400) if faults.DAMAGE in (kinds := draw(RandomStreams(seed), 3).kinds)]
    assert sum(faults.AGAIN in kinds for kinds in damaged) > len(damaged) / 3


def test_swarms_differ_and_reach_every_kind() -> None:
    swarms = [draw(RandomStreams(seed), 5) for seed in range(300)]
    assert {kind for swarm in swarms for kind in swarm.kinds} == set(KINDS)
    assert {len(swarm.kinds) for swarm in swarms} >= set(range(KINDS_MIN + 1, len(KINDS) * 2 // 3))
    assert {swarm.limits.window for swarm in swarms} >= {1, 1024}
    assert all(list(swarm.fault_schedule) == sorted(swarm.fault_schedule) for swarm in swarms)


@pytest.mark.parametrize("seed", range(5))
def test_leaving_out_a_kind_leaves_the_others_as_they_were(seed: int) -> None:
    whole = draw(RandomStreams(seed), 5)
    # Changes add replicas and time, and other kinds depend on the last two.
    for kind in set(whole.kinds) - faults.CHANGES - {faults.DATABASE, faults.DAMAGE}:
        less = draw(RandomStreams(seed), 5, frozenset({kind}))
        assert less.kinds == tuple(other for other in whole.kinds if other != kind)
        assert less.fault_schedule == tuple(fault for fault in whole.fault_schedule if fault.kind != kind)
        assert (less.fault_us, less.retry_us) == (whole.fault_us, whole.retry_us)
        assert less.limits == whole.limits or kind == faults.SMALL_LIMITS


def test_a_failing_seed_shrinks_to_the_faults_and_commands_that_matter() -> None:
    whole = run_seed(0, protocol=factory(Askew))
    small = shrink(0, protocol=factory(Askew))
    assert set(small.without) == set(whole.faults), "it is wrong without any fault"
    assert small.result.violations and small.result.commands == small.commands < whole.commands
    again = run_seed(0, protocol=factory(Askew), without=small.without, commands=small.commands)
    assert again.trace_hash == small.result.trace_hash
    assert f"--commands {small.commands}" in small.replay and f"--without {small.without[0]}" in small.replay
    with pytest.raises(ValueError, match="does not fail"):
        shrink(0, protocol=factory(Sequencer))


def test_the_replay_of_a_run_without_changes_of_epoch_has_none_either() -> None:
    seed = next(each for each in count() if faults.MEMBERS in draw(RandomStreams(each), 3).kinds)
    play = KV._replace(changes=False)
    fixed = run_seed(seed, n=3, play=play, commands=20)
    words = replay_with(seed, "epaxos", 3, play).split()
    without = [kind for flag, kind in pairwise(words) if flag == "--without"]
    assert run_seed(seed, n=3, without=without, commands=20).trace_hash == fixed.trace_hash


def test_a_seed_runs_with_less_in_it(capsys: pytest.CaptureFixture[str]) -> None:
    whole, less = run_seed(7), run_seed(7, commands=10)
    assert less.commands == 10 and less.faults == whole.faults
    kind = whole.faults[0]
    assert run(["sim", "--seed", "7", "--commands", "10", "--without", kind]) == 0
    printed = capsys.readouterr().out
    assert "10 commands" in printed and kind not in printed.splitlines()[0]
    assert run(["sim", "--seed", "7", "--without", "gremlins"]) == 2
    assert "no kind of fault gremlins; there are" in capsys.readouterr().err


def test_jobs_change_the_order_of_results_only() -> None:
    alone = {result.seed: result.trace_hash for result in run_seeds(range(4))}
    assert {result.seed: result.trace_hash for result in run_seeds(range(4), jobs=2)} == alone


def test_the_summary_says_what_was_run() -> None:
    text = str(summed([run_seed(0), run_seed(0, protocol=factory(Askew))]))
    assert text.startswith("2 seeds (build n=5 1, epaxos n=5 1), ") and "1 violations" in text
    assert "simulated hours" in text and "% of them Nop" in text and "(phase, message) visited; never: " in text


def test_the_command_sums_up_and_replays(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["sim", "--seeds", "7..8"]) == 0
    assert capsys.readouterr().out.startswith("2 seeds")
    assert run(["sim", "--seed", "7", "--trace"]) == 0
    printed = capsys.readouterr().out
    assert next(run_seeds([7])).trace_hash in printed and "no violation" in printed and " takes " in printed


def test_a_program_can_read_the_summary_and_a_seed(capsys: pytest.CaptureFixture[str]) -> None:
    seed = MIX.index(Setting("raft", 5))
    assert run(["sim", "--seeds", f"{seed}..{seed}", "--json"]) == 0
    many = json.loads(capsys.readouterr().out)
    assert many["settings"] == {"raft n=5": 1} and many["struck"] and many["violations"] == []
    assert many["cells"]["raft"]["follower AppendEntries"] > 0 and many["never_visited"]["raft"]
    assert run(["sim", "--seed", str(seed), "--json"]) == 0
    one = json.loads(capsys.readouterr().out)
    assert one["cells"] == many["cells"]["raft"] and (one["protocol"], one["n"]) == ("raft", 5)


@pytest.mark.parametrize("load", LOADS)
def test_a_play_remembers_nothing_of_its_last_run(load: str) -> None:
    """`shrink` runs one play again and again, and must see the run that failed."""
    play = LOADS[load]()
    assert run_seed(5, n=3, play=play).trace_hash == run_seed(5, n=3, play=play).trace_hash


def test_seeds_reach_mixed_batches_and_late_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """The invariants judge only what a seed does. Each of the two is in about one seed of five."""
    reached, seal, hold = set(), Admission._seal, scheduled.hold

    def watched_seal(*args):
        proposed = seal(*args)
        reached.update(["mixed"] * (proposed.busy is MIXED_KEYS and sum(proposed.submitted.values()) > 1))
        return proposed

    def watched_hold(state, message):
        reached.update(["late"] * (message.process_at < state.now.cluster_us))
        hold(state, message)

    monkeypatch.setattr(Admission, "_seal", watched_seal)
    monkeypatch.setattr(scheduled, "hold", watched_hold)
    assert any(list(run_seeds([seed])) and reached == {"mixed", "late"} for seed in range(1, 31))
