"""Known latencies go in where the load generators record them, and exactly those come out of the report.

The expected figures are computed from what a server did, without any code of the benchmark.
"""

import json
import math
import sys
from random import Random
from statistics import fmean

import pytest

from epaxos.bench.catalog import EXPERIMENTS
from epaxos.bench.harness.comparison import Comparison, Seen, summed
from epaxos.bench.load.open_loop import OpenLoop, Site
from epaxos.bench.load.pipelined import Pipelines
from epaxos.bench.load.placement import best_voters, planned
from epaxos.bench.load.schedule import Kind
from epaxos.bench.load.tally import Tally
from epaxos.bench.load.workload import CellLoad
from epaxos.bench.report.charts import Chart
from epaxos.bench.report.compare import metrics, section
from epaxos.bench.report.conclusions import Findings
from epaxos.bench.report.document import page
from epaxos.protocols.registry import spec_of
from epaxos.topology import load as load_matrix
from epaxos.topology.planner import WRITES
from tests.support.load import BEGINS_S, Server

MATRIX = load_matrix("gryff5", ["CA", "VA", "IR"])
LOAD = CellLoad(seconds=10, warmup_seconds=0.5, clients=2, rate_per_s=40, hot_share=0.25, read_share=0.45)
KINDS = {b"SET": "writes", b"GET": "reads"}
SYSTEMS = {"epaxos": None, "raft": "CA"}


def nth(values, share):
    return sorted(values)[math.ceil(share * len(values) - 1e-9) - 1]


def served(plan, least_ms, rng):
    """Return the tally of one site, and the milliseconds that its server took for the reads and for the writes."""
    truth = {"writes": [], "reads": []}

    def answer(now_s):
        name, key, *_ = server.seen[-1][1]
        if now_s < BEGINS_S:
            return now_s + 0.3, b"+OK\r\n"  # the warm-up must count nowhere
        ms = least_ms + 150 * (name == b"SET") + 70 * (key == b"hot") + rng.randrange(40)
        truth[KINDS[name]].append(ms)
        return now_s + ms / 1000, b"+OK\r\n"

    tally, server = Tally(), Server(answer)
    server.now_s = 0.0
    OpenLoop([Site(server.connect, plan, tally)], LOAD.shape(), server, BEGINS_S).run(lambda: False)
    server.close()
    return tally, truth


@pytest.fixture(scope="module", params=[None, {"CA": 4, "VA": 1, "IR": 3}], ids=["equal", "weighted"])
def run(request):
    """Return the result file, (system, kind) -> site -> the true latencies, and the weights."""
    weights, rng, cells, truths = request.param, Random(1), [], {}
    for more_ms, (name, leader) in zip((0, 100), SYSTEMS.items(), strict=True):
        voters = weights and best_voters(MATRIX, spec_of(name), 3, weights, WRITES, quorum=None)
        placement = weights and planned(MATRIX, spec_of(name), voters, weights, WRITES, quorum=None)[leader]
        seen = {}
        for at, (site, plan) in enumerate(LOAD.schedule(MATRIX.sites, placement and placement.weights).items()):
            tally, truth = served(plan, more_ms + 30 * at, rng)
            seen[site] = Seen.of(tally)
            for kind, each in truth.items():
                truths.setdefault((name, kind), {})[site] = each
        cells.append(summed(MATRIX, name, leader, LOAD, seen, placement))
    load = {"seconds": 10, "clients": 2, "rate_per_s": 40, "seed": 1}
    result = Comparison(matrix="m", backend="tun", load=load, sites=MATRIX.sites, rtt_us=MATRIX.rtt_us, cells=cells)
    origin = {"machine": "a machine", "commit": "abc", "at": "now"}
    return json.loads(json.dumps(EXPERIMENTS["compare"].result(result, origin))), truths, weights


def figures(sites):
    every = [ms for each in sites.values() for ms in each]
    return {
        "count": len(every),
        "mean": fmean(every),
        "p50": nth(every, 0.5),
        "p99": nth(every, 0.99),
    }


def test_the_file_has_the_true_figures(run):
    result, truths, weights = run
    for cell in result["cells"]:
        for kind, latency in cell["kinds"].items():
            sites = truths[cell["protocol"], kind]
            found = {name: latency[name] / 1000 for name in ("mean", "p50", "p99")} | {"count": latency["count"]}
            assert found == pytest.approx(figures(sites), abs=1e-9)
            assert latency["sites"] == {site: 1000 * nth(each, 0.5) for site, each in sites.items()}
        both = {site: [ms for kind in KINDS.values() for ms in truths[cell["protocol"], kind][site]] for site in sites}
        every = [ms for each in both.values() for ms in each]
        shares = {"p50": 0.5, "p90": 0.9, "p99": 0.99}
        assert cell["pooled_us"] == {name: 1000 * nth(every, share) for name, share in shares.items()} | {"p99.9": None}
        assert [cell["pooled_cdf_us"][at] for at in (0, -1)] == [1000 * min(every), 1000 * max(every)]
        offered = {site: 2400 * (weights[site] / 8 if weights else 1 / 3) for site in both}
        assert {site: each["answered"] for site, each in cell["sites"].items()} == offered
        assert (cell["offered_per_s"], cell["lag_us"]) == (240, 0)


def test_the_headline_the_tables_and_the_bars_have_the_true_figures(run, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    result, truths, _ = run
    found, text, diffed = Findings(result), page([result]), dict(metrics(result))
    bars = {
        part.title.split()[3][:-1]: part for part in section(result) if isinstance(part, Chart) and part.style == "bars"
    }
    head, rows, _ = found.latencies()
    for row, sentences in zip((rows[:2], rows[2:]), found.headline().split("For reads"), strict=True):
        kind = row[0][1]
        ours, raft = (figures(truths[name, kind]) for name in SYSTEMS)
        for shown, true in zip(row, (ours, raft), strict=True):
            cells = dict(zip(head, shown, strict=True))
            p50 = cells["p50"].partition(" (")[0]  # with half of the commands at CA, it has a range
            assert (p50, cells["commands"]) == (f"{true['p50']:.1f}", f"{true['count']:,}")
            assert cells["p99"].startswith(f"{true['p99']:.1f} (") and f"<td>{cells['p50']}</td>" in text
            assert cells["mean"] == f"{true['mean']:.1f}"
        for name in ("p50", "p99"):
            factor = f"{raft[name] / ours[name]:.2f}"
            assert f"EPaxos is faster, with {ours[name]:.1f} ms: Raft" in sentences
            assert f"takes {raft[name]:.1f} ms, {factor} times as long" in sentences
            assert row[0][head.index(f"Raft / this,\n{name}")] == factor
            assert diffed["25.0 %", "epaxos", f"all, {kind}", f"{name}, ms"] == pytest.approx(ours[name])
        for series, name in zip(bars[kind].series, SYSTEMS, strict=True):
            medians = {site: nth(each, 0.5) for site, each in truths[name, kind].items()}
            assert {x.split()[0]: y for x, y in series.points} == medians
            assert [f"{ms:.1f}" for ms in medians.values()] in [each[3:] for each in found.sites().rows]


def test_pipelines_record_each_command_with_its_kind_and_its_wait_for_the_next_millisecond():
    load = CellLoad(seconds=1, warmup_seconds=0.1, clients=3, rate_per_s=100, hot_share=0.25, read_share=0.45)
    plan, tally = load.schedule(["CA"])["CA"], Tally()
    server = Server(lambda now_s: (now_s + 0.15, b"+OK\r\n"))
    Pipelines([Site(server.connect, plan, tally)], load.shape()).run(server, BEGINS_S, lambda: False)
    server.close()
    measured = [each for client in plan for each in client if each.at_us >= 0]
    wanted = [(each.at_us, 150_000 + -each.at_us % 1_000, each.kind is Kind.READ) for each in measured]
    assert sorted(tally.samples()) == sorted(wanted)
    assert sorted(tally.hot_due_us) == sorted(each.at_us for each in measured if each.hot)
    assert set(tally.lag_us) == {0} and tally.failed == 0
    names = [command[0] for at_s, command in server.seen if at_s >= BEGINS_S + 0.000_5]
    assert (names.count(b"GET"), names.count(b"SET")) == (135, 165)
