"""A report as one HTML file without other files: `epaxos bench report RESULT.json … --out page.html`."""

from __future__ import annotations

import html
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from epaxos.bench.catalog import EXPERIMENTS
from epaxos.bench.harness.provenance import source_words
from epaxos.bench.report.page import table
from epaxos.bench.report.plain import Result
from epaxos.errors import ConfigError

_STYLE: Final = Path(__file__).with_name("report.css")


def read(path: Path) -> Result:
    """Read a result from its file. Raises ConfigError for any other file."""
    try:
        value = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path}: cannot be read as JSON: {error}") from error
    what = value.get("what") if isinstance(value, dict) else None
    if not isinstance(what, str) or what not in EXPERIMENTS:
        raise ConfigError(f"{path}: not a result; `epaxos bench COMMAND --out FILE` writes one")
    if value.get("format") != (known := EXPERIMENTS[what].format):
        raise ConfigError(f"{path}: this release reads `{what}` in format {known} only; run it again")
    result: Result = value
    try:
        page([result])
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise ConfigError(f"{path}: an incomplete result of `{what}` ({error!r}); run it again") from error
    return result


def page(results: Sequence[Result]) -> str:
    """Return the page, with a section for each result, in their order."""
    matrices = dict.fromkeys(result["matrix"] for result in results if "matrix" in result)
    title = html.escape("EPaxos and Raft" + (f" on {' and '.join(matrices)}" if matrices else ""))
    body = "\n".join(line for result in results for line in EXPERIMENTS[result["what"]].section(result))
    return (
        '<!doctype html><html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{title}</title>"
        f"<style>{_STYLE.read_text(encoding='utf-8')}</style></head>"
        f"<body><h1>{title}</h1>{body}{provenance_lines(results)}</body></html>\n"
    )


def provenance_lines(results: Sequence[Result]) -> str:
    """Return the origin of the results."""
    rows = [
        [
            result["what"],
            where["machine"],
            source_words(where),
            where.get("kernel", ""),
            ", ".join(f"{name} {version}" for name, version in where.get("packages", {}).items()),
            where["at"],
        ]
        for result in results
        for where in [result["provenance"]]
    ]
    return "<h2>Origin of the results</h2>" + table(
        ["part", "machine", "epaxos", "kernel", "packages", "taken at"], rows
    )


@click.command()
@click.argument("results", nargs=-1, required=True, type=click.Path(dir_okay=False, path_type=Path))
@click.option("--out", required=True, type=click.Path(dir_okay=False, path_type=Path), help="The page to write.")
def report(results: tuple[Path, ...], out: Path) -> None:
    """Write result files of any experiments as one HTML page.

    \b
    Example: epaxos bench compare --out run.json && epaxos bench report run.json --out run.html
    """
    out.write_text(page([read(path) for path in results]), encoding="utf-8")
    click.echo(f"wrote {out}")
