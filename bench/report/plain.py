"""The metrics and the report section of an experiment that defines none of its own."""

import html
from collections.abc import Iterator
from typing import Any, NamedTuple

from epaxos.bench.report.page import preformatted, table

Result = dict[str, Any]


class Key(NamedTuple):
    """The name of one metric of a result. Parts that do not apply are empty."""

    load: str
    """The distribution of keys, the failed site, or the number of clients."""
    label: str
    """The protocol and its leader."""
    site: str
    figure: str


def metrics(result: Result, prefix: str = "") -> Iterator[tuple[Key, float]]:
    """Yield every measured number under its path in the JSON. Lists of records are samples, and are left out."""
    for name, value in result.items():
        if prefix + name in ("format", "options", "provenance"):
            continue
        if isinstance(value, list):
            value = {str(at): each for at, each in enumerate(value) if not isinstance(each, dict)}
        if isinstance(value, dict):
            yield from metrics(value, f"{prefix}{name}.")
        elif type(value) in (int, float):
            yield Key("", "", "", prefix + name), value


def section(result: Result, title: str = "") -> Iterator[str]:
    """Yield the table that the command printed, or the metrics if the file has no table."""
    title = title or f"epaxos bench: {result['what']}"
    yield f"<h2>{html.escape(title)}</h2>"
    if "table" in result:
        yield preformatted(result["table"])
    else:
        yield table(["metric", "value"], [[key.figure, f"{round(value, 2):,}"] for key, value in metrics(result)])
