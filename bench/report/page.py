"""HTML parts that all sections of a report use."""

import html
import re
from collections.abc import Sequence


def paragraph(text: str, style: str = "") -> str:
    """Return a paragraph, with a class of the style sheet. Words in backticks are set as code."""
    return f'<p class="{style}">{_with_code(text)}</p>'


def bullets(texts: Sequence[str]) -> str:
    """Return a list with an item for each text. Words in backticks are set as code."""
    items = "".join(f"<li>{_with_code(text)}</li>" for text in texts)
    return f"<ul>{items}</ul>"


def _with_code(text: str) -> str:
    return re.sub("`([^`]+)`", r"<code>\1</code>", html.escape(text))


def preformatted(text: str) -> str:
    """Return text as a terminal shows it."""
    return f'<pre class="scroll">{html.escape(text)}</pre>'


def folded(summary: str, content: str) -> str:
    """Return HTML that a click unfolds."""
    return f"<details><summary>{html.escape(summary)}</summary>{content}</details>"


def table(head: Sequence[str], rows: Sequence[Sequence[str]], names: int = 2) -> str:
    """Return a table that scrolls on a narrow page. The first `names` columns are text."""
    cells = "".join(f"<th>{html.escape(word)}</th>" for word in head)
    lines = "".join(f"<tr>{''.join(f'<td>{html.escape(word)}</td>' for word in row)}</tr>" for row in rows)
    content = f"<thead><tr>{cells}</tr></thead><tbody>{lines}</tbody>"
    return f'<div class="scroll"><table class="names{names}">{content}</table></div>'


def in_ms(us: float | None) -> float | None:
    """Return microseconds as milliseconds, for a chart."""
    return None if us is None else us / 1000
