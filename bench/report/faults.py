"""The table of `bench contention --each-victim`: the longest waits while each site in turn has a fault."""

from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import Final

from epaxos.bench.report.conclusions import Table
from epaxos.bench.report.plain import Result
from epaxos.runtime.terminal.columns import ABSENT

WAITS: Final = {"hot key": "hot_max_us", "other keys": "other_max_us", "own clients": "own_max_us"}
"""The title of a column -> its metric."""


def median_and_worst(*series: Iterable[int | None]) -> str:
    """Return the highest median of several series of microseconds, and their highest value, in milliseconds."""
    known = [values for each in series if (values := [us for us in each if us is not None])]
    if not known:
        return ABSENT
    middle_us, worst_us = max(median(each) for each in known), max(map(max, known))
    return f"{middle_us / 1000:.0f}" + f" ({worst_us / 1000:.0f})" * (max(map(len, known)) > 1)


def by_role(runs: Sequence[Result], matrix: str) -> Table:
    """Return a row for each load and each role of the victim, with the systems side by side.

    Sites of the same role share a row, which has the figures of the site that is worst for each system.
    """
    rows: dict[tuple[str, str], list[Result]] = {}
    for run in runs:
        if run["matrix"] == matrix:
            rows.setdefault((run["load"], run["role"]), []).append(run)
    systems = list(dict.fromkeys(run["system"] for run in runs))
    head = ["load", "victim", *(f"{title}:\n{system}" for title in WAITS for system in systems)]
    return Table(head, [[load, *_row(role, found, systems)] for (load, role), found in rows.items()], 2)


def _row(role: str, runs: Sequence[Result], systems: Sequence[str]) -> list[str]:
    victims = list(dict.fromkeys(run["victim"] for run in runs))
    cells = [f"{role} ({', '.join(victims)})" if role else ABSENT]
    cells += (median_and_worst(*waits_by_victim(runs, each, metric)) for metric in WAITS.values() for each in systems)
    return cells


def waits_by_victim(runs: Sequence[Result], system: str, metric: str) -> list[list[int]]:
    """Return a series for each victim: the values of a metric in those runs of a system that have it."""
    series: dict[str, list[int]] = {}
    for run in runs:
        if run["system"] == system and (us := run["metrics"].get(metric)) is not None:
            series.setdefault(run["victim"], []).append(us)
    return list(series.values())


def counts(runs: Sequence[Result]) -> str:
    """Return the commands without a reply and the needless elections of all runs, in words.

    An election is needless if the leader was not the victim.
    """
    needless: dict[str, int] = {}
    for run in runs:
        metrics: Mapping[str, int] = run["metrics"]
        if "elections" in metrics and not run["role"].startswith("leader"):
            needless[run["system"]] = needless.get(run["system"], 0) + metrics["elections"]
    unanswered = sum(run["unanswered"] for run in runs)
    text = f"{unanswered:,} commands failed or got no reply." if unanswered else "Every command was answered."
    if not any(needless.values()):
        return text + " No healthy leader was deposed." * bool(needless)
    elections = ", ".join(f"{count} under {system}" for system, count in needless.items())
    return f"{text} Elections under a healthy leader: {elections}."
