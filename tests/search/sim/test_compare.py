"""A comparison in virtual time: what must hold on any machine, since nothing of it is measured on one."""

import json
import pickle

import pytest
from click.testing import CliRunner

from epaxos.bench.__main__ import bench
from epaxos.bench.experiments.compare import CompareOptions, as_table, run_compare
from epaxos.bench.report.compare import section
from epaxos.errors import ConfigError
from epaxos.testing.checkers.record import Violation

pytestmark = pytest.mark.slow


def test_without_conflicts_epaxos_is_near_the_optimum_and_raft_near_its_bound() -> None:
    options = CompareOptions(backend="virtual", conflicts=(0.0,), leaders=("best", "worst"), seconds=4.0)
    result = run_compare(options, lambda words: None)
    epaxos, best, worst = result.cells
    assert [cell.label for cell in result.cells] == ["epaxos", "raft, leader CA", "raft, leader IR"]
    for cell in result.cells:
        for site in cell.sites.values():
            median = site.execute_us["p50"]
            assert median is not None and site.bound_us <= median <= site.bound_us * 1.03 + 3_000
            assert (site.answered, site.failed) == (100, 0)
    assert 1.4 * epaxos.kinds["writes"].p50 < best.kinds["writes"].p50 < worst.kinds["writes"].p50
    assert epaxos.mean_fast_share == 1.0 and best.mean_fast_share is None
    assert "Raft / this" in as_table(result)


def test_the_same_seed_gives_the_same_figures_in_any_process() -> None:
    words = "compare --backend virtual --protocols classic,epaxos --conflicts 25 --seconds 3 --json"
    first, second = (json.loads(CliRunner().invoke(bench, words + more).stdout) for more in ("", " --jobs 2"))
    assert first["cells"] == second["cells"]
    assert first["format"] == 3 and first["backend"] == "virtual"
    cell, _ = first["cells"]  # scheduled batches seldom form a cycle, so the first cell is the one to show them
    assert cell["groups"]["p50"] == 1 and cell["groups"]["max"] > 1, "commands on the hot key wait for one another"
    assert cell["sites"]["CA"]["answered"] == 80 and 0 < cell["mean_fast_share"] < 1


def test_a_violation_can_leave_the_process_of_its_cell() -> None:
    assert pickle.loads(pickle.dumps(Violation("agreement", "two values"))).invariant == "agreement"


def test_each_disk_is_a_cell_whose_writes_wait_for_its_syncs_and_stalls() -> None:
    words = "compare --backend virtual --conflicts 0 --leaders best --clients 1 --rate 2 --seconds 11 --json"
    result = json.loads(CliRunner().invoke(bench, words + " --disks 1,10,1+300/20").stdout)
    for fast, slow, stalling in (result["cells"][::2], result["cells"][1::2]):
        assert fast["label"] == slow["label"] == stalling["label"]
        assert slow["kinds"]["writes"]["mean"] > fast["kinds"]["writes"]["mean"] + 8_000
        assert stalling["pooled_cdf_us"][0] < slow["pooled_cdf_us"][0], "most syncs do not stall"
        assert stalling["pooled_cdf_us"][-1] > fast["pooled_cdf_us"][-1] + 100_000
    assert "0 % conflicts, 1 ms syncs, 1 in 20 stalls 300 ms" in result["table"]
    assert "Simulated disks: 1 ms syncs; 10 ms syncs;" in " ".join(result["table"].split())


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("--disks 2", "--disks needs --backend virtual"),
        ("--connection ordered", "--connection needs --backend virtual"),
        ("--jobs 2 --backend none", "--jobs needs --backend virtual"),
        ("--backend virtual --disks 2+200", "write 2 for"),
        ("--backend virtual --disks 2+200/0", "write 2 for"),
        ("--backend virtual --disks 0", "a sync takes 0.02 to"),
        ("--backend virtual --disks 2+20000/10", "a sync takes 0.02 to"),
        ("--backend none --links loss=1%", "needs a lab"),
        ("--backend virtual --links reorder=1%", "use a lab"),
        ("--backend virtual --links loss=1% --etcd", "clean links only"),
        ("--backend virtual --links loss=1", "--links 'loss=1': loss=1: write a number and its unit: %"),
        ("--backend virtual --links CA-VA", "write conditions such as"),
        ("--backend virtual --links ''", "write conditions such as"),
        ("--backend virtual --links slow", "'slow' is no property"),
        ("--backend virtual --links 'CA cut'", "as in 'CA-VA delay=80ms loss=2%' or 'CA>VA cut'"),
        ("--backend virtual --protocols clasic", "'clasic' is not installed here; there are epaxos, "),
        ("--backend virtual --links 'CA-VA cut=no'", "without a value"),
        ("--backend virtual --links 'CA-JP cut' --sites CA,VA,IR", "has no site 'JP'"),
    ],
)
def test_impossible_disks_links_and_jobs_are_refused(words: str, why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        CliRunner().invoke(bench, f"compare {words}", catch_exceptions=False)


def test_a_site_that_is_not_there_cannot_lead() -> None:
    done = CliRunner().invoke(bench, ["compare", "--backend", "virtual", "--leaders", "XX"])
    assert done.exit_code != 0 and "XX" in str(done.exception)


def test_keys_by_zipf_are_a_cell_in_addition_to_the_shares_of_one_hot_key() -> None:
    words = ["--backend", "virtual", "--conflicts", "none", "--leaders", "none", "--seconds", "3"]
    done = CliRunner().invoke(bench, ["compare", *words, "--zipf", "0.99", "--zipf-keys", "20", "--json"])
    (cell,) = json.loads(done.stdout)["cells"]
    assert cell["workload"] == "Zipf 0.99" and cell["kinds"]["writes"]["mean"] > 1.1 * cell["mean_bound_us"]
    assert CliRunner().invoke(bench, ["compare", *words, "--zipf", "much"]).exit_code == 2


def test_a_read_modify_write_takes_two_round_trips_at_every_rate() -> None:
    words = "compare --backend virtual --protocols raft --leaders best --workload ycsb-f --keys 2 --etcd --json"
    result = json.loads(CliRunner().invoke(bench, words + " --clients 1 --rates 8,7 --seconds 3 --seeds 2").stdout)
    assert [cell["offered_per_s"] for cell in result["cells"]] == [35, 40]
    for cell in result["cells"]:
        reads, writes = (cell["kinds"][kind] for kind in ("reads", "writes"))
        assert writes["p50"] > 1.8 * reads["p50"] and writes["p50_error"] > 0
    assert "etcd was not measured" in result["notes"][0]


def small(words: str) -> dict:
    base = "compare --backend virtual --sites CA,VA,IR --leaders CA --conflicts 0 --clients 1 --rate 5 --seconds 5"
    return json.loads(CliRunner().invoke(bench, f"{base} {words} --json", catch_exceptions=False).stdout)


def medians_ms(cell: dict) -> dict[str, float]:
    return {site: us / 1000 for site, us in cell["kinds"]["writes"]["sites"].items() if us is not None}


def test_a_cut_link_takes_a_site_out_under_raft_and_not_under_epaxos() -> None:
    result = small("--links 'VA>CA cut'")
    epaxos, raft = result["cells"]
    assert medians_ms(epaxos) == pytest.approx({"CA": 151, "VA": 88, "IR": 88}, rel=0.04)
    assert medians_ms(raft) == pytest.approx({"CA": 151, "IR": 302}, rel=0.04) and not raft["was_deposed"]
    said = " ".join(result["table"].split())
    assert "links: VA>CA cut" in said and "all 25 commands failed at VA under raft, leader CA" in said


def test_a_leader_without_links_is_deposed_and_the_run_says_so() -> None:
    assert "the leader did not lead all the time" in small("--protocols raft --links 'CA-VA cut, CA-IR cut'")["table"]


def test_a_disk_whose_stalls_depose_the_leader_is_a_result() -> None:
    result = small("--protocols raft --disks 2,2+6000/20")
    assert [cell["was_deposed"] for cell in result["cells"]] == [False, True]
    assert "the leader did not lead all the time" in result["table"]


def test_the_keys_for_reads_are_written_before_the_links_get_narrow() -> None:
    (cell,) = small("--protocols raft --reads 100 --value-bytes 10000 --links rate=1mbit")["cells"]
    assert cell["kinds"]["reads"]["count"] == 75 and cell["pooled_cdf_us"][-1] < 500_000


def test_a_low_rate_is_not_rounded_to_nothing() -> None:
    said = " ".join(small("--protocols raft --seconds 20 --rates 0.05,0.1")["table"].split())
    assert "offer 0.15 or 0.3 commands/s" in said and "0 % conflicts, 0.15/s" in said


def test_each_network_is_a_cell_with_its_delays_and_rates() -> None:
    result = small("--protocols epaxos --value-bytes 5000 --links clean --links 'IR>VA delay=64ms' --links rate=4mbit")
    clean, longer, narrow = map(medians_ms, result["cells"])
    assert longer == pytest.approx(clean | {"IR": clean["IR"] + 20}, abs=1.5)
    assert narrow == pytest.approx({site: ms + 10.5 for site, ms in clean.items()}, abs=1.5)
    assert "Links: clean; IR>VA delay=64ms; rate=4mbit." in " ".join(result["table"].split())


def test_a_burst_waits_in_the_queue_of_a_narrow_link() -> None:
    calm, burst = (
        small(f"--protocols raft --value-bytes 5000 --links rate=1mbit --burst {factor}")["cells"][0]
        for factor in (1, 4)
    )
    assert (calm["kinds"]["writes"]["count"], burst["kinds"]["writes"]["count"]) == (75, 120)
    assert burst["pooled_cdf_us"][-1] > calm["pooled_cdf_us"][-1] + 1_000_000


def test_a_shared_connection_delays_replies_and_an_ordered_one_also_commands() -> None:
    line = "compare --backend virtual --sites CA,VA,IR --leaders none --conflicts 20 --rate 5 --seconds 2 --json"
    own, unordered, ordered = (
        json.loads(CliRunner().invoke(bench, f"{line} {more}").stdout)["cells"][0]
        for more in ("", "--connection unordered", "--connection ordered")
    )
    assert {site["answered"] for cell in (own, unordered, ordered) for site in cell["sites"].values()} == {100}
    assert own["kinds"]["writes"]["mean"] < unordered["kinds"]["writes"]["mean"] < ordered["kinds"]["writes"]["mean"]
    assert "one ordered connection a site" in ordered["about"]


def test_classic_and_scheduled_epaxos_are_named_wherever_they_ran() -> None:
    result = small("--protocols classic,epaxos,raft --conflicts 100 --rate 10 --seconds 3")
    classic, scheduled, _ = result["cells"]
    assert [cell["is_scheduled"] for cell in result["cells"]] == [False, True, None]
    assert classic["mean_fast_share"] < scheduled["mean_fast_share"] - 0.3
    for said in (
        " ".join(result["table"].split()),
        " ".join(filter(lambda part: isinstance(part, str), section(result))),
    ):
        assert "scheduled EPaxos is fastest" in said and "classic EPaxos takes" in said and "epaxos, scheduled" in said
