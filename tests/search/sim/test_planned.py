"""From a matrix to a measured answer in two commands: `epaxos plan`, and the command that it prints."""

import json
import math
import shlex
from itertools import combinations
from random import Random
from statistics import fmean

import pytest
from click.testing import CliRunner

from epaxos.bench.experiments.compare import EXPERIMENT, CompareOptions, _all_systems
from epaxos.bench.harness import places, virtual_cell
from epaxos.bench.report import document
from epaxos.bench.report.compare import by_site, curves, section
from epaxos.bench.report.conclusions import Findings
from epaxos.cli import cli
from epaxos.cli.commands.plan import plan as plan_command
from epaxos.errors import ConfigError
from epaxos.protocols.epaxos.hot_keys.distances import predict
from epaxos.topology import load
from epaxos.topology.options import holder_sites
from epaxos.topology.planner import Mix


def run(*words):
    return CliRunner().invoke(cli, words, catch_exceptions=False).stdout


def compare(words):
    return json.loads(run(*shlex.split(f"bench compare --backend virtual --conflicts 0 --leaders best --json {words}")))


def measure(planning, *more):
    """Return the rows of a plan, and the cells of the command that it ends with."""
    program, *words = shlex.split(run("plan", *planning).splitlines()[-1])
    planned = json.loads(run("plan", *planning, "--json"))
    assert program == "epaxos" and shlex.split(planned["command"])[1:] == words
    return planned["choices"], json.loads(run(*words, "--backend", "virtual", "--json", *more))["cells"]


def check(choice, cell):
    assert (cell["voters"], cell["leader"]) == (choice["replicas"], choice["leader"])
    writes = cell["kinds"]["writes"]
    assert writes["computed"] == pytest.approx(choice["mean_us"])
    for kind in cell["kinds"].values():
        assert kind["mean"] == pytest.approx(kind["computed"], rel=0.05)
    for site, us in choice["clients_us"].items():
        assert cell["sites"][site]["cdf_us"][100] == pytest.approx(us, rel=0.05) and not cell["sites"][site]["failed"]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 10))])
def test_the_printed_command_measures_what_the_plan_computes(seed, tmp_path):
    """Sites lie on a plane, and each link has a detour of its own, so that the way through a third may be shorter."""
    rng, path = Random(seed), tmp_path / "my regions.csv"
    at = {f"region-{number}": (rng.uniform(0, 200), rng.uniform(0, 120)) for number in range(rng.randint(5, 8))}
    links = ((a, b, 30 + math.dist(at[a], at[b]) * rng.uniform(1, 1.5)) for a, b in combinations(at, 2))
    path.write_text("\n".join(f"{a},{b},{ms:.1f}" for a, b, ms in links))
    clients = ",".join(f"{site}={rng.randint(1, 9)}" for site in rng.sample(list(at), rng.randint(4, len(at))))
    size = 3 if seed == 0 else rng.choice([size for size in (3, 4, 5, 7) if size <= len(at)])
    shorter = ["--seconds", "4"] * (seed != 1) + ["--reads", "50"] * (seed == 0)  # seed 1 runs it as it is printed
    choices, cells = measure([str(path), "--clients", clients, "--replicas", str(size)], *shorter)
    assert [cell["protocol"] for cell in cells] == ["epaxos", "raft"]
    for cell in cells:
        check(next(each for each in choices if each["protocol"] == cell["protocol"]), cell)


@pytest.mark.slow
def test_the_advice_of_a_flexible_quorum_is_measured_with_it_alongside_every_protocol():
    choices, cells = measure(
        ["gryff5", "--protocols", "all", "--replicas", "5", "--clients", "IR=9,VA"], "--seconds", "3"
    )
    assert choices[0]["commit_quorum"] == 2 and len(cells) == 5
    for cell in cells:
        rows = [each for each in choices if each["protocol"] == cell["protocol"]]
        check(rows[0], cell)


@pytest.mark.slow
@pytest.mark.parametrize(
    "words", ["--reads 50 --local-reads", "--conflicts none --workload ycsb-f --zipf-keys 1000000"]
)
def test_local_reads_and_writes_after_reads_have_computed_figures_too(words):
    for cell in compare(f"--replicas CA,VA,OR --clients JP=2,IR --seconds 3 {words}")["cells"]:
        for kind in cell["kinds"].values():
            assert kind["mean"] == pytest.approx(kind["computed"], rel=0.05)


def drawn_plan(seed, folder):
    """Return a random matrix, and the arguments of a plan for it. Coarse round trips in every third one make ties."""
    rng, path = Random(seed), folder / f"{seed}.csv"
    at = {
        f"r{number}": (rng.uniform(0, 200), rng.uniform(0, 120)) for number in rng.sample(range(99), rng.randint(4, 6))
    }
    step = 0.1 if seed % 3 else 40
    links = ((a, b, 30 + math.dist(at[a], at[b]) * rng.uniform(1, 1.5)) for a, b in combinations(at, 2))
    path.write_text("\n".join(f"{a},{b},{step * round(ms / step):.1f}" for a, b, ms in links))
    clients = ",".join(f"{site}={rng.randint(1, 9)}" for site in rng.sample(list(at), rng.randint(1, len(at))))
    sizes = ",".join(map(str, rng.sample(range(3, len(at) + 1), rng.randint(1, 2))))
    holders = rng.choice([None, "all", ",".join(rng.sample(list(at), 2))])
    words = [str(path), "--clients", clients, "--replicas", sizes, "--conflict", rng.choice("0002")]
    words += ["--protocols", rng.choice(["epaxos,raft", "epaxos,raft,paxos"])]
    return load(str(path)), words + ["--local-reads", holders] * bool(holders)


def by_hand_us(matrix, weights, mix, voters, leader, quorum):
    """Return the mean latency of one placement, without the planner. There are at most six voters."""
    rtt, majority = matrix.between_us, len(voters) // 2 + 1
    holders = [each for each in voters if each in mix.holders]
    busy = {min(range(len(voters)), key=lambda lane: rtt(site, voters[lane])) for site in weights}
    times = predict(matrix.only(voters).rtt_us, mix.conflict, busy) if leader is None else None

    def through(via):
        proposer = leader or via
        commit = rtt(via, proposer) + sorted(rtt(proposer, each) for each in voters)[(quorum or majority) - 1]
        seen = max(((rtt(via, proposer) + rtt(proposer, each) + rtt(each, via)) / 2 for each in holders), default=0)
        cold, hot = (each[voters.index(via)] for each in times[1:]) if times else (commit, commit)
        write = (1 - mix.conflict) * max(cold, seen) + mix.conflict * max(hot, seen)
        return (1 - mix.read_share) * write + mix.read_share * commit * (via not in holders)

    def client(site):
        usable = [site, *holders] if site in voters else voters
        return min(rtt(site, via) + through(via) for via in usable)

    return fmean(map(client, weights), weights.values())


def least_us(matrix, weights, mix, size, has_leader, quorum=None):
    return min(
        by_hand_us(matrix, weights, mix, voters, leader, quorum)
        for voters in combinations(matrix.sites, size)
        for leader in (voters if has_leader else [None])
    )


@pytest.mark.parametrize("seeds", [range(20), pytest.param(range(20, 200), marks=pytest.mark.slow)], ids=str)
def test_plan_and_compare_choose_no_placement_that_another_one_beats(seeds, tmp_path):
    for seed in seeds:
        matrix, words = drawn_plan(seed, tmp_path)
        planned = json.loads(run("plan", *words, "--json"))
        holders = holder_sites(matrix, words[-1]) if "--local-reads" in words else ()
        weights, mix = planned["clients"], Mix(planned["conflict"], 0.5 * bool(holders), holders)
        for each in planned["choices"]:
            voters, leader, quorum = each["replicas"], each["leader"], each["commit_quorum"]
            assert each["mix_us"] == pytest.approx(by_hand_us(matrix, weights, mix, voters, leader, quorum))
            assert each["mix_us"] == pytest.approx(least_us(matrix, weights, mix, len(voters), leader, quorum))
        options = CompareOptions(replicas=("3", "4"), weights=tuple(weights.items()), leaders=("best",))
        mix = Mix(Random(seed).choice([0, 0.25, 1]), Random(seed).choice([0, 0.3, 0.95, 1]), holders)
        for _, leader, placement in _all_systems(options, matrix, mix):
            best_us = least_us(matrix, weights, mix, len(placement.voters), leader)
            assert by_hand_us(matrix, weights, mix, placement.voters, leader, None) == pytest.approx(best_us)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_the_printed_command_measures_the_best_row_of_each_protocol_with_its_leases(seed, tmp_path):
    choices, cells = measure(drawn_plan(seed, tmp_path)[1], "--seconds", "4")
    assert {cell["protocol"] for cell in cells} == {each["protocol"] for each in choices}
    for protocol in {cell["protocol"] for cell in cells}:
        best = next(each for each in choices if each["protocol"] == protocol)
        (cell,) = (
            each for each in cells if (each["protocol"], len(each["voters"])) == (protocol, len(best["replicas"]))
        )
        assert [cell[name] for name in ("voters", "leader", "commit_quorum")] == [
            best[name] for name in ("replicas", "leader", "commit_quorum")
        ]
        leased = best.get("local_reads", {"holders": [], "mean_write_us": best["mean_us"]})
        assert cell["holders"] == leased["holders"]
        for kind, found in cell["kinds"].items():
            wanted_us = leased[f"mean_{kind[:-1]}_us"]
            is_queued = kind == "reads" and leased["queued_reads"]
            assert found["computed_at_least" if is_queued else "computed"] == pytest.approx(wanted_us)
            if is_queued:  # these reads wait for one leased write at most
                assert 0.95 * wanted_us <= found["mean"] <= 1.05 * leased["mean_write_us"]
            else:
                assert found["mean"] == pytest.approx(wanted_us, rel=0.05, abs=2_000 * (kind == "reads"))


def test_the_printed_command_has_the_number_of_voters_of_each_protocol():
    planned = json.loads(run("plan", "gryff5", "--json"))
    sizes = {each["protocol"]: len(each["replicas"]) for each in reversed(planned["choices"])}
    assert sizes == {"epaxos": 5, "raft": 3} and "--replicas 3,5 " in planned["command"]


def test_plan_spells_its_options_as_compare_does():
    ours, theirs = (each.params for each in (plan_command, EXPERIMENT.command()))
    assert {each.opts[0] for each in ours if each.param_type_name == "option"} <= {each.opts[0] for each in theirs}
    assert run("plan", "--matrix", "gcp5", "--conflicts", "9", "--local-reads") == run(
        "plan", "gcp5", "--conflict", "9", "--local-reads", "all"
    )


def test_several_numbers_of_voters_are_measured_and_shown_side_by_side():
    result = compare(
        "--replicas 5,3 --protocols epaxos,paxos,raft --commit-quorum 2 --clients 2 --seconds 1 --conflicts 0,2"
    )
    found = Findings(result)
    assert [*found.loads][:2] == ["0 % conflicts, 3 voters", "0 % conflicts, 5 voters"]
    assert {(len(ours["voters"]), len(raft["voters"])) for *_, ours, raft in found.duels()} == {(3, 3), (5, 5)}
    rows = found.by_size().rows[:3]
    assert [(*row[2:4], *(figures != "–" for figures in row[4:])) for row in rows] == [
        ("3", "1", True, True, True),
        ("5", "2", True, False, True),
        ("5", "1", False, True, False),
    ]
    assert rows[1][-1].startswith(f"{result['cells'][5]['kinds']['writes']['p50'] / 1000:.1f} / ")
    assert {len(each.points) for chart in curves(found) for each in chart.series} == {2}
    assert "3 or 5 voters" in next(section(result))


def test_a_commit_quorum_is_for_the_numbers_of_voters_that_can_have_it():
    options = CompareOptions(
        matrix="gcp13", replicas=("3", "7"), protocols=("paxos",), commit_quorum=3, leaders=("best",)
    )
    assert [each.placement.commit_quorum for each in _all_systems(options, load("gcp13"), Mix())] == [None, 3]


def test_compare_places_the_voters_anew_for_each_load_and_for_a_named_leader():
    words = "--replicas 3 --protocols raft --seconds 1 --rate 0.2 --local-reads --conflicts none --zipf-keys 5"
    writing, reading = compare(f"{words} --workload ycsb-a,ycsb-c")["cells"]
    assert (writing["name"], reading["name"]) == ("ycsb-a", "ycsb-c") and writing["voters"] != reading["voters"]
    (cell,) = compare("--replicas 3 --clients CA --protocols raft --leaders IR --seconds 1 --rate 0.2")["cells"]
    assert (cell["leader"], cell["voters"]) == ("IR", ["CA", "VA", "IR"])


@pytest.mark.parametrize(
    ("words", "has_one"),
    [("", True), ("--local-reads --reads 50", True), ("--replicas 3", True), ("--protocols classic", False)],
)
def test_the_load_begins_once_epaxos_has_the_fixed_quorum_that_it_wants(words, has_one, monkeypatch):
    at_first_command = []
    submit = virtual_cell._submit

    def watched(bench, *arguments):
        at_first_command.extend(bool(node.engine.protocol.status().get("core")) for node in bench.nodes)
        return submit(bench, *arguments)

    monkeypatch.setattr(virtual_cell, "_submit", watched)
    compare(f"--protocols epaxos --clients 1 --rate 1 --seconds 1 {words}")
    assert set(at_first_command) == {has_one}


@pytest.mark.slow
def test_compare_measures_a_hot_key_only_once_it_has_its_fixed_quorum():
    words = "--matrix gcp13 --sites SG,SC,JP,TW,OR --replicas 5 --protocols epaxos --clients 1 --rate 5 --seconds 3"
    (cell,) = compare(f"{words} --conflicts 100")["cells"]
    writes = cell["kinds"]["writes"]
    assert writes["mean"] == pytest.approx(writes["computed"], rel=0.05)


@pytest.mark.parametrize(("sites", "loads"), [("SG,SC,JP,TW,OR", [1, 1, 2]), ("SG,SC,JP", [2, 2])])
def test_real_loads_share_a_cluster_only_if_they_want_the_same_fixed_quorum(sites, loads, monkeypatch):
    jobs = []

    async def real(self, job, conditions):
        jobs.append(job)

    monkeypatch.setattr("epaxos.bench.experiments.compare._Run.real", real)
    where = {"matrix": "gcp13", "sites": tuple(sites.split(","))}
    EXPERIMENT.run(CompareOptions(backend="none", conflicts=(1, 0), leaders=("best",), **where), print)
    assert [len(job.loads) for job in jobs] == loads


def test_naming_the_default_voters_changes_no_figure():
    words = "--sites CA,VA,IR --leaders VA --local-reads VA --reads 90 --conflicts 25 --clients 2 --seconds 1"
    default, named = (compare(f"{words} {more}")["cells"] for more in ("", "--replicas 3"))
    assert [cell["sites"] for cell in default] == [cell["sites"] for cell in named]


@pytest.mark.parametrize("replicas", [(), ("5",)])
def test_clients_of_every_protocol_pass_their_voter_for_a_faster_leaseholder(replicas):
    options = CompareOptions(replicas=replicas, leaders=("VA",))
    systems = _all_systems(options, load("gryff5"), Mix(0, 0.95, ("CA",)))
    assert [each.placement.via["OR"] for each in systems] == ["CA", "CA"]


def test_without_a_lab_clients_stay_at_their_own_voters(monkeypatch):
    ways = []

    async def real(self, job, conditions):
        ways.extend(job.system.placement.via.items())

    monkeypatch.setattr("epaxos.bench.experiments.compare._Run.real", real)
    result = EXPERIMENT.run(CompareOptions(backend="none", local_reads="CA", read_share=0.95), print)
    assert {site == voter for site, voter in ways} == {True} and "Without a lab" in result.notes[0]


def test_classic_and_etcd_get_no_figure_of_another_protocol():
    result = compare("--protocols classic --sites CA,VA,IR --replicas 3 --clients 1 --seconds 1")
    assert result["cells"][0]["kinds"]["writes"]["computed"] is None and "placed like epaxos" in result["notes"][0]
    systems = _all_systems(CompareOptions(replicas=("3",), etcd=True), load("gryff5"), Mix())
    assert {each.name for each in systems if each.placement.is_borrowed} == {"etcd"}


def test_reads_under_a_leader_without_a_lease_are_shown_as_a_lower_bound():
    words = "--protocols raft --sites CA,OR,JP --replicas 3 --local-reads JP"
    result = compare(f"{words} --leaders CA --reads 50 --clients 2 --seconds 1")
    reads = result["cells"][0]["kinds"]["reads"]
    assert reads["computed"] is None and f">= {reads['computed_at_least'] / 1000:.1f}" in result["table"]
    assert ">= 59.0 /" in run("plan", "gryff5", *words.split(), "--clients", "CA")


def test_a_chart_of_medians_marks_the_computed_median():
    found = Findings(compare("--replicas 5 --clients JP --protocols epaxos --conflicts 25 --seconds 1"))
    (bars,), writes = by_site(found, "25 % conflicts").series, found.cells[0]["kinds"]["writes"]
    assert list(bars.computed) == [121] and writes["computed_sites"]["JP"] > 130_000


def test_results_on_other_sites_of_one_matrix_are_not_called_different_matrices():
    short = "--protocols raft --seconds 1 --rate 0.2 --links 'IR-JP cut, loss=0%'"  # at first neither site is used
    results = [compare(f"{short} {more}") for more in ("--replicas 1 --clients CA", "--replicas 3", "--sites JP,IR,VA")]
    assert not list(document.differences(results))
    edited = results[2] | {"rtt_us": [[2 * us for us in row] for row in results[2]["rtt_us"]]}
    assert "different matrices" in next(document.differences([results[1], edited]))


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["epaxos", "raft", "vr"])
@pytest.mark.parametrize("words", ["--sites CA,VA,IR --links delay=1500ms", "--matrix {}", "--matrix {} --local-reads"])
def test_compare_measures_only_once_a_cluster_on_long_links_serves(protocol, words, tmp_path):
    (tmp_path / "far.csv").write_text("CA,VA,3000 ms\nCA,IR,3000 ms\nVA,IR,3000 ms\n")
    words = words.format(tmp_path / "far.csv")
    (cell,) = compare(f"--protocols {protocol} --leaders VA --seconds 20 --rate 0.1 {words}")["cells"]
    assert not cell["was_deposed"] and not any(each["failed"] for each in cell["sites"].values())
    assert cell["pooled_cdf_us"][-1] < 7_000_000  # two round trips, and none for an election


def test_compare_measures_local_reads_on_long_links_only_once_the_leases_are_held(tmp_path):
    (path := tmp_path / "far.csv").write_text("CA,VA,2000 ms\nCA,IR,3000 ms\nVA,IR,2500 ms\n")
    result = compare(f"--matrix {path} --local-reads --reads 50 --rate 0.5 --seconds 4")
    assert [cell["local_share"] for cell in result["cells"]] == [1, 1]
    assert "mean\nbound" not in Findings(result).costs().head, "it is computed without leases"


def test_the_conditions_of_links_hold_for_distant_clients_too():
    words = "--protocols raft --replicas CA --clients CA,VA,JP --seconds 1 --links 'CA>VA cut, JP>CA delay=100ms'"
    (cell,) = compare(words)["cells"]
    assert {site: each["answered"] for site, each in cell["sites"].items()} == {"CA": 20, "VA": 0, "JP": 20}
    assert cell["sites"]["VA"]["failed"] == 20 and cell["sites"]["JP"]["cdf_us"][100] == pytest.approx(
        157_500, abs=2_000
    )


def test_without_a_lab_distant_clients_are_simulated(monkeypatch):
    monkeypatch.setattr(places.system, "is_root", lambda: False)
    assert compare("--replicas 1 --clients CA,JP --protocols raft --seconds 1 --backend auto")["backend"] == "virtual"


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("--replicas 6", "1 to 5 can be placed"),
        ("--replicas 0 --protocols paxos", "1 to 5 can be placed"),
        ("--replicas 3,6", "1 to 5 can be placed"),
        ("--replicas 3 --local-reads CA,IE", "no site 'IE'"),
        ("--replicas CA,VA,IE", "no site 'IE'"),
        ("--replicas CA,CA,VA", "'CA' is there twice"),
        ("--replicas CA,VA,IR --leaders JP", "the voters of raft are CA, VA, IR"),
        ("--clients CA=x", "expected SITE or SITE=WEIGHT"),
        ("--clients CA=0", "no clients"),
        ("--clients CA=-1,VA", "a number from 0 on"),
        ("--clients CAA", "did you mean 'CA'"),
        ("--commit-quorum 2", "is for paxos"),
        ("--commit-quorum 4 --protocols paxos", "is 2 or 3, not 4"),
        ("--replicas 3 --backend none", "need a lab"),
    ],
)
def test_an_impossible_placement_is_refused(words, why):
    with pytest.raises(ConfigError, match=why):
        compare(words)


def test_an_interrupt_keeps_the_finished_cells(monkeypatch, tmp_path, capsys):
    ran, whole = [], virtual_cell.run

    def interrupted(setup, progress):
        if len(ran) == 3:
            raise BaseExceptionGroup("as trio does", [KeyboardInterrupt()])
        ran.append(setup)
        return whole(setup, progress)

    monkeypatch.setattr(virtual_cell, "run", interrupted)
    options = CompareOptions(backend="virtual", sites=("CA", "VA"), conflicts=(0, 1), clients=1, seconds=1)
    with pytest.raises(SystemExit, match="130"):
        EXPERIMENT.perform(options, tmp_path / "run.json", False)
    result = json.loads((tmp_path / "run.json").read_text())
    kept = [(cell["protocol"], cell["conflict"]) for cell in result["cells"]]
    assert result["interrupted"] and kept == [("epaxos", 0), ("raft", 0), ("epaxos", 1)]
    assert "results so far" in capsys.readouterr().err


def test_the_speed_of_a_machine_does_not_matter_in_virtual_time(monkeypatch):
    monkeypatch.setattr(document, "is_slower", lambda one, other: True)
    result = compare("--replicas 1 --clients CA --protocols raft --seconds 1")
    assert not list(document.differences([result, result]))
    assert "different speeds" in next(document.differences([{**result, "backend": "tun"}] * 2))
