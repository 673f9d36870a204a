"""The figures of the slow clock, which models a host for each replica, and the check of that model on real cores."""

from collections.abc import Iterator, Mapping
from typing import Final

from docs.figures.tables import Pieces, whole_ms
from epaxos.bench.report.conclusions import FIGURES, Findings, Table, doubts
from epaxos.bench.report.plain import Result

TOLERANCE: Final = 0.05
"""The share by which a median of the slow clock may differ from that on real cores."""


def _written(cell: Result, *figures: str) -> str:
    if doubts(cell):
        return "saturated"
    return " / ".join(whole_ms(cell["kinds"]["writes"][name]) for name in figures)


def _with_range(cell: Result) -> str:
    tails_us = cell["kinds"]["writes"]["seeds"]["p99"]
    if doubts(cell) or None in tails_us:
        return _written(cell, *FIGURES)
    return f"{_written(cell, *FIGURES)} ({whole_ms(min(tails_us))}–{whole_ms(max(tails_us))})"


def curve(result: Result) -> Pieces:
    """Yield a row for each rate. The charts have the confidence intervals."""
    rows = [
        [f"{ours['offered_per_s']:,.0f}", _with_range(ours), _with_range(raft)]
        for _, _, ours, raft in Findings(result).duels()
    ]
    yield Table(["commands/s", "EPaxos, p50 / p99", "Raft"], rows, 0)
    load = result["load"]
    runs = f"{load['seeds']} × {load['seconds']:g} s"
    yield f"{Findings(result).cells[0]['keys']}, for {runs}. The range is that of the runs' p99."


def _pairs(results: Mapping[str, Result]) -> Iterator[tuple[Result, Result]]:
    """Yield the cell on real cores and that of the slow clock, for each rate."""
    return zip(Findings(results["check-pinned"]).cells, Findings(results["check-slow"]).cells, strict=True)


def disagreement(results: Mapping[str, Result]) -> str:
    """Return why the slow clock fails its check, or an empty text if it passes."""
    for pinned, slowed in _pairs(results):
        at = f"at {pinned['offered_per_s']:,.0f} commands/s"
        if found := doubts(pinned) + doubts(slowed):
            return f"{at}, {found[0]}"
        error = slowed["kinds"]["writes"]["p50"] / pinned["kinds"]["writes"]["p50"] - 1
        if abs(error) > TOLERANCE:
            return f"{at}, its median differs by {100 * error:+.1f} % from that on real cores"
    return ""


def check(results: Mapping[str, Result]) -> str:
    """Return the figures of the check in a sentence, and in another why it fails, if it does."""
    rates = [
        f"{_written(pinned, *FIGURES)} ms at {pinned['offered_per_s']:,.0f}/s (modelled: {_written(slowed, *FIGURES)})"
        for pinned, slowed in _pairs(results)
    ]
    replicas = len(results["check-pinned"]["sites"])
    figures = f"As a check, {replicas} replicas on a real core each took {' and '.join(rates)}."
    if why := disagreement(results):
        return f"{figures} **The model fails this check**, which allows {100 * TOLERANCE:g} %: {why}."
    return figures
