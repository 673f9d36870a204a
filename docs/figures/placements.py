"""The figures of the drawn placements. A *ratio* is a latency of EPaxos divided by that of Raft at the same sites."""

from collections import Counter
from statistics import median

from docs.figures.tables import WORDS, Pieces
from epaxos.bench.report.charts import Chart, Series
from epaxos.bench.report.conclusions import LOSS, Table
from epaxos.bench.report.plain import Result
from tests.benchmarks.placements import LOADS


def _ratios(result: Result, load: str, figure: str) -> list[float]:
    return sorted(each["epaxos"][load][figure] / each["raft"][figure] for each in result["placements"])


def _lost(result: Result) -> str:
    ratios = [each for load in LOADS for each in _ratios(result, load, "mean")]
    return f"Raft wins {sum(each > LOSS for each in ratios)} of the {len(ratios)} means of {len(LOADS)} loads"


def table(result: Result) -> Pieces:
    """Yield a row for each load and figure, with the range of the ratios and the number of Raft's wins."""
    rows = [
        [
            load,
            word,
            *(f"{each:.2f}" for each in (ratios[0], median(ratios), ratios[-1])),
            str(sum(each > LOSS for each in ratios)),
        ]
        for load in LOADS
        for figure, word in WORDS.items()
        for ratios in [_ratios(result, load, figure)]
    ]
    yield Table(["load", "EPaxos / Raft", "best placement", "median", "worst", "placements that Raft wins"], rows, 2)
    options = result["options"]
    sizes = Counter(len(each["sites"]) for each in result["placements"])
    drawn = ", ".join(f"{count} of {size} sites" for size, count in sorted(sizes.items()))
    yield (
        f"{sizes.total()} placements from `{options['matrix']}`: {drawn}. Each load has"
        f" {options['rate_per_s']:g} writes/s in all, for {options['seconds']:g} s, so p99 is rough. The sample report"
        f" has each placement. {_lost(result)}."
    )


def sentence(result: Result) -> str:
    """Return the range of the means, for the README."""
    ratios = sorted(each for load in LOADS for each in _ratios(result, load, "mean"))
    return (
        f"Over [{len(result['placements'])} drawn placements](docs/reference/results.md#drawn-placements) in virtual"
        f" time, the mean is {ratios[0]:.2f} to {ratios[-1]:.2f} times Raft's. {_lost(result)}."
    )


def chart(result: Result) -> Chart:
    """Return a dot for each placement and load."""
    placed = result["placements"]
    series = [
        Series(load, [(each["raft"]["mean"] / 1000, each["epaxos"][load]["mean"] / 1000) for each in placed])
        for load in LOADS
    ]
    return Chart(
        "Mean latency of a write in each drawn placement",
        f"Virtual time, on {result['options']['matrix']}. Below the line, EPaxos is faster",
        "Raft under its best leader, ms",
        "EPaxos, ms",
        series,
        style="dots",
    )
