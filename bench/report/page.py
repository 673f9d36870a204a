"""HTML parts that all sections of a report use."""

from __future__ import annotations

import html
from collections.abc import Sequence


def legend(colours: dict[str, int]) -> str:
    """Return a legend of colours."""
    items = "".join(
        f'<li><i style="background:var(--c{colour})"></i>{html.escape(label)}</li>' for label, colour in colours.items()
    )
    return f'<ul class="legend">{items}</ul>'


def figure(chart: str, caption: str) -> str:
    """Return a chart with a caption."""
    return f"<figure>{chart}<figcaption>{html.escape(caption)}</figcaption></figure>"


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table that scrolls on a narrow page."""
    cells = "".join(f"<th>{html.escape(word)}</th>" for word in head)
    lines = "".join(f"<tr>{''.join(f'<td>{html.escape(word)}</td>' for word in row)}</tr>" for row in rows)
    return f'<div class="scroll"><table><thead><tr>{cells}</tr></thead><tbody>{lines}</tbody></table></div>'


def in_ms(us: float | None) -> float | None:
    """Return microseconds as milliseconds, for a chart."""
    return None if us is None else us / 1000


def scrolled(chart: str) -> str:
    """Return a wide chart that scrolls on a narrow page."""
    return f'<div class="scroll"><div class="wide">{chart}</div></div>'
