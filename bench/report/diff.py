"""The changes between two results of the same kind: `epaxos bench diff OLD.json NEW.json`."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from epaxos.bench.catalog import reader_of
from epaxos.bench.harness.options import JSON, warn_unused
from epaxos.bench.report.conclusions import Findings, cores, doubts, is_model
from epaxos.bench.report.document import complete, differences, read
from epaxos.bench.report.plain import Key, Result
from epaxos.bench.report.site_files import merged
from epaxos.errors import ConfigError
from epaxos.runtime.terminal.amount import NOT_NEGATIVE
from epaxos.runtime.terminal.columns import ABSENT, Column, render


def changes(old: Result, new: Result) -> list[dict[str, Any]]:
    """Return a row for each metric that both results have: the old value, the new one, and the change as a share.

    Raises ConfigError for results of different kinds.
    """
    if old["what"] != new["what"]:
        raise ConfigError(f"a result of {old['what']} and one of {new['what']} have no metric in common")
    metrics = reader_of(new["what"]).metrics
    before = dict(metrics(old))
    return [
        key._asdict() | {"old": before[key], "new": now, "change": now / before[key] - 1 if before[key] else 0.0}
        for key, now in metrics(new)
        if key in before
    ]


def _settings(result: Result) -> dict[str, Any]:
    chosen = result.get("options", result.get("load"))
    return {"backend": result.get("backend"), "sites": result.get("sites")} | (
        chosen if isinstance(chosen, dict) else {}
    )


def _other_settings(old: Result, new: Result) -> Iterator[str]:
    """Yield a sentence if two results differ in settings that both files record. It has the values that are short."""
    before, now = _settings(old), _settings(new)
    changed = [
        name if isinstance(value, list | dict) else f"{name} {before[name]} and {value}"
        for name, value in now.items()
        if before.get(name, value) != value
    ]
    if old["what"] == "contention" and old["format"] != new["format"]:
        yield "These results have different formats, in which p50 and p99 mean different things."
    if changed:
        yield f"These results have different settings: {'; '.join(changed)}."


def _remarks(path: Path, result: Result) -> Iterator[str]:
    """Yield a sentence if a result is a model, and one for each of its cells that `metrics` leaves out."""
    if is_model(result):
        yield f"{path} is a model of {cores(result)}."
    (whole,) = merged([result])
    for load, cells in Findings(whole).loads.items() if whole["what"] == "compare" else ():
        for cell in filter(doubts, cells):
            yield f"{path}: {load}, {cell['shown']} is not compared: {'; '.join(doubts(cell))}."


def as_table(rows: list[dict[str, Any]], least: float) -> str:
    """Return the rows that changed by at least the share `least`, the largest changes first."""
    if not rows:
        return "These results have no metric in common: their workloads or systems differ, or are not compared."
    moved = [row for row in rows if abs(row["change"]) >= least or row["old"] == 0 != row["new"]]
    names = [name for name in Key._fields if any(row[name] for row in moved)]
    cells = [
        [
            *(row[name] for name in names),
            *(f"{row[name]:,.2f}" for name in ("old", "new")),
            f"{100 * row['change']:+.1f} %" if row["old"] else ABSENT,
        ]
        for row in sorted(moved, key=lambda row: -abs(row["change"]))
    ]
    columns = [Column({"label": "protocol", "figure": "metric"}.get(name, name), right=False) for name in names]
    columns += map(Column, ("old", "new", "change"))
    counted = f"{len(moved)} of {len(rows)} metrics changed by {100 * least:g} % or more"
    return f"{render(columns, cells)}\n{counted}" if moved else f"{ABSENT} {counted}"


@click.command()
@click.argument("old", type=click.Path(dir_okay=False, path_type=Path))
@click.argument("new", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--least",
    type=NOT_NEGATIVE,
    default=5.0,
    show_default=True,
    help="The smallest change to show, in percent.",
)
@JSON
def diff(old: Path, new: Path, least: float, as_json: bool) -> None:
    """Show which metrics changed between two result files of the same experiment.

    \b
    Example: epaxos bench diff before.json after.json --least 3
    """
    if as_json:
        warn_unused("with --json, which has every metric", "least")
    results = read(old), read(new)
    for path, result in zip((old, new), results, strict=True):
        with complete(path, result):
            changes(result, result)
    rows = changes(*results)
    remarks = (*_remarks(old, results[0]), *_remarks(new, results[1]))
    for text in (*remarks, *differences(results), *_other_settings(*results)):
        click.echo(f"epaxos: {text}", err=True)
    click.echo(json.dumps(rows) if as_json else as_table(rows, least / 100))
