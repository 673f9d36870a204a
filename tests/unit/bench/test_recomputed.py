"""Every measured figure of a comparison is computed again from its `--samples`, with numpy and no code of ours."""

import csv
import json
import re
import sys
from random import Random

import numpy as np
import pytest
from click.testing import CliRunner

from epaxos.bench.__main__ import bench
from epaxos.bench.report.charts import Chart
from epaxos.bench.report.compare import section
from epaxos.bench.report.document import page
from tests.support.cases import slow_except

RUNS = {
    "an uneven trace": "--trace trace.csv",
    "seeds of a mix": "--clients CA=6,VA,IR=3 --conflicts 25 --reads 10 --seconds 1 --seeds 3 --rate 13",
    "failed commands": "--clients CA=2,VA,IR=3 --conflicts 0 --seconds 2 --links 'CA-VA cut, IR-VA cut'",
    "several sizes": "--replicas 1,3 --clients CA=6,VA,IR=3 --conflicts 0 --seconds 2",
}
STUDENT = 4.30
"""The 97.5 % quantile of Student's t for three seeds."""


@pytest.fixture(scope="module", params=slow_except(RUNS, "an uneven trace", "failed commands"))
def run(request, tmp_path_factory):
    """Return the result, and each of its cells with the columns of its samples."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder := tmp_path_factory.mktemp("run"))
        sites = Random(1).choices(["CA", "VA", "IR"], [60, 15, 25], k=200)
        rows = (f"{at * 12.5},{site},write,key{at}\n" for at, site in enumerate(sites))
        (folder / "trace.csv").write_text("at_ms,site,op,keys\n" + "".join(rows))
        words = "compare --backend virtual --sites CA,VA,IR --leaders CA --json --samples samples.csv"
        result = json.loads(CliRunner().invoke(bench, f"{words} {RUNS[request.param]}", catch_exceptions=False).stdout)
    rows = list(csv.DictReader((folder / "samples.csv").read_text().splitlines()))
    assert any(row["outcome"] != "ok" for row in rows) == (request.param == "failed commands")
    cells = []
    for cell in result["cells"]:
        own = [row for row in rows if (row["protocol"], int(row["voters"])) == (cell["protocol"], len(cell["voters"]))]
        columns = {name: np.array([row[name] for row in own]) for name in ("site", "op", "outcome")}
        columns["at_s"] = np.array([float(row["at_ms"]) / 1000 for row in own])
        columns["us"] = np.round([1000 * float(row["execute_ms"] or "nan") for row in own])
        cells.append((cell, columns))
    return result, cells


def nth(us, share):
    return np.quantile(us, share, method="inverted_cdf")


def claimed(us, share):
    """A percentile needs ten samples beyond it."""
    return nth(us, share) if len(us) * (1 - share) > 10 - 1e-6 else None


def percentiles(us):
    return {"p50": claimed(us, 0.5), "p90": claimed(us, 0.9), "p99": claimed(us, 0.99), "p99.9": claimed(us, 0.999)}


def steps(us):
    return np.sort(us)[np.round(np.arange(201) * (len(us) - 1) / 200).astype(int)].tolist() if len(us) else []


def answered(columns, kind=None, site=None):
    chosen = columns["outcome"] == "ok"
    if kind:
        chosen &= (columns["op"] == "read") == (kind == "reads")
    return chosen & (columns["site"] == site) if site else chosen


def shown(us):
    return "–" if us is None else f"{us / 1000:.1f}"


def test_the_figures_of_reads_and_writes_are_those_of_the_samples(run):
    result, cells = run
    seconds, seeds = result["load"]["seconds"], result["load"]["seeds"]
    for cell, columns in cells:
        for kind, found in cell["kinds"].items():
            us, at_s = (columns[name][answered(columns, kind)] for name in ("us", "at_s"))
            by_seed = [us[at_s // seconds == seed] for seed in range(seeds)]
            wanted = {"count": len(us), "mean": us.mean(), "p50_error": None, "mean_error": None}
            wanted |= {"p50": claimed(us, 0.5), "p99": claimed(us, 0.99), "p999": claimed(us, 0.999)}
            each_seed = {"p50": [nth(each, 0.5) for each in by_seed], "mean": [each.mean() for each in by_seed]}
            for name, values in each_seed.items():
                assert found["seeds"][name] == pytest.approx(values)
                if seeds > 1:
                    variance = np.square(np.array(values) - wanted[name]).sum() / (seeds - 1)
                    wanted[f"{name}_error"] = STUDENT * np.sqrt(variance / seeds)
            assert {name: found[name] for name in wanted} == pytest.approx(wanted)
            assert found["seeds"]["p99"] == [nth(each, 0.99) for each in by_seed]
            medians = {site: claimed(columns["us"][answered(columns, kind, site)], 0.5) for site in cell["sites"]}
            assert found["sites"] == medians
            if found["p50"] is not None:
                (low, high), error = found["p50_interval"], 1 / np.sqrt(len(us))  # twice that of a share of one half
                assert low in us and high in us and low <= nth(us, 0.5 - error) and nth(us, 0.5 + error) <= high
            if found["p99"] is not None:
                low, high = found["p99_interval"]
                assert low in us and high in us and low < found["p99"] < high


def test_the_figures_of_sites_and_of_all_commands_are_those_of_the_samples(run):
    result, cells = run
    for cell, columns in cells:
        us, at_s = (columns[name][answered(columns)] for name in ("us", "at_s"))
        assert (cell["pooled_us"], cell["pooled_cdf_us"]) == (percentiles(us), steps(us))
        assert cell["timeline"] == [
            [second + 0.5, round(each.mean()), each.max()]
            for second in np.unique(at_s // 1)
            for each in [us[at_s // 1 == second]]
        ]
        measured_s = result["load"]["seconds"] * result["load"]["seeds"]
        assert cell["offered_per_s"] == pytest.approx(len(columns["us"]) / measured_s)
        for site, found in cell["sites"].items():
            own, sent = columns["us"][answered(columns, site=site)], (columns["site"] == site).sum()
            assert (found["execute_us"], found["cdf_us"]) == (percentiles(own), steps(own))
            assert (found["answered"], found["failed"]) == (len(own), sent - len(own))
            assert cell["weights"][site] == pytest.approx(sent / len(columns["us"]), abs=0.01)


def test_line_1_the_tables_and_the_bars_show_the_figures_of_the_samples(run, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    result, cells = run
    text, html = result["table"], page([result])
    charts = [part for part in section(result) if isinstance(part, Chart) and part.title.startswith("Median latency")]
    bars = [[y for _, y in series.points] for chart in charts for series in chart.series]
    for cell, columns in cells:
        for kind in cell["kinds"]:
            us = columns["us"][answered(columns, kind)]
            mean, p50, p99 = shown(us.mean()), shown(claimed(us, 0.5)), shown(claimed(us, 0.99))
            with_interval = p50 + r"( ± \S+| \(\S+–\S+\))?"
            row = rf"{kind} +{cell['protocol']}.* {len(us):,} +\S+ +{mean}( ± \S+)? +{with_interval} +{p99} "
            assert re.search(row, text) and re.search(row, re.sub("<.*?>", " ", html.replace("</tr>", "\n")))
            assert (f"{p50} / {mean} / {p99}" in text) == ("replicas" in result["load"])
            medians = [claimed(columns["us"][answered(columns, kind, site)], 0.5) for site in cell["sites"]]
            assert re.search(rf"{kind} +{cell['protocol']}.* {' +'.join(map(shown, medians))}\n", text)
            assert [each and each / 1000 for each in medians] in bars

    line = text.partition("\n")[0]
    if not answered(cells[0][1]).all():
        assert "ms" not in line.split(), "a run that lost commands is not quoted"
        return
    medians, _, means = line.partition("Mean:")
    for name, (_, columns) in zip(("EPaxos", "Raft"), cells, strict=False):
        us = columns["us"][answered(columns, "writes")]
        assert f"{name} {shown(nth(us, 0.5))} ms" in medians and f"{name} {shown(us.mean())} ms" in means
    low, high = sorted(nth(columns["us"][answered(columns, "writes")], 0.5) for _, columns in cells[:2])
    verdict = " ".join(text.split()).partition("at the median")[2].partition(". ")[0]
    starts, stops = zip(*(cell["kinds"]["writes"]["p50_interval"] for cell, _ in cells[:2]), strict=True)
    lead = "not significant" if max(starts) <= min(stops) else f"{high / low:.2f} times as long"
    assert ("a tie" if high <= 1.03 * low else lead) in verdict
