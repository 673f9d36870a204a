"""Plain aligned tables, and numbers as text. Times are given in microseconds and shown in ms."""

from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

ABSENT: Final = "–"
"""Stands in the place of a number that the measurement does not support."""


class Column(NamedTuple):
    """A column: its title, which may have several lines, and whether its cells are aligned to the right
    (numbers are)."""

    title: str
    right: bool = True


def render(columns: Sequence[Column], rows: Sequence[Sequence[str]], *, foot: Sequence[Sequence[str]] = ()) -> str:
    """Return the table as lines of text: titles, a rule, rows and, after a second rule, `foot`.

    Every row has one cell for each column. Raises ValueError otherwise.
    """
    titles = [column.title.split("\n") for column in columns]
    height = max(len(lines) for lines in titles)
    head = [[([""] * (height - len(lines)) + lines)[at] for lines in titles] for at in range(height)]
    widths = [max(map(len, cells)) for cells in zip(*head, *rows, *foot, strict=True)]
    rule = "  ".join("-" * width for width in widths)
    lines = [_line(columns, widths, cells) for cells in head] + [rule]
    lines += [_line(columns, widths, cells) for cells in rows]
    if foot:
        lines += [rule, *(_line(columns, widths, cells) for cells in foot)]
    return "\n".join(lines)


def folded(columns: Sequence[Column], rows: Sequence[Sequence[str]], width: int | None, *, keys: int = 1) -> str:
    """Return the table in parts of at most `width` characters, one below the other. Without a width it stays whole.

    Each part repeats the first `keys` columns, and has at least one more. A column whose title begins with an empty
    line shares the heading of the column before it, and stays in that column's part.
    """

    def part(start: int, stop: int) -> str:
        return render([*columns[:keys], *columns[start:stop]], [[*row[:keys], *row[start:stop]] for row in rows])

    breaks = [at for at in range(keys + 1, len(columns)) if not columns[at].title.startswith("\n")]
    starts = [keys]
    for at, stop in pairwise([*breaks, len(columns)]):
        if width is not None and max(map(len, part(starts[-1], stop).splitlines())) > width:
            starts.append(at)
    return "\n\n".join(part(start, stop) for start, stop in pairwise([*starts, len(columns)]))


def ms(us: float | None) -> str:
    """Return microseconds as milliseconds with one decimal."""
    return ABSENT if us is None else f"{us / 1000:.1f}"


def count(value: float | None) -> str:
    """Return a whole number."""
    return ABSENT if value is None else f"{value:.0f}"


def per_s(rate: float) -> str:
    """Return a rate with at least two digits."""
    return f"{rate:,.0f}" if rate >= 10 else f"{rate:.2g}"


def ratio(value: float | None) -> str:
    """Return a ratio with two decimals."""
    return ABSENT if value is None else f"{value:.2f}"


def percent(share: float | None) -> str:
    """Return a share of one as a percentage with one decimal."""
    return ABSENT if share is None else f"{100 * share:.1f} %"


def _line(columns: Sequence[Column], widths: Sequence[int], cells: Sequence[str]) -> str:
    aligned = (
        cell.rjust(width) if column.right else cell.ljust(width)
        for column, width, cell in zip(columns, widths, cells, strict=True)
    )
    return "  ".join(aligned).rstrip()


_BLOCKS: Final = "▁▂▃▄▅▆▇█"


def sparks(values: Sequence[float]) -> str:
    """Return a line of blocks as high as the values, and a blank for 0."""
    most, top = max(values, default=0) or 1, len(_BLOCKS) - 1
    return "".join(_BLOCKS[min(top, int(value / most * len(_BLOCKS)))] if value else " " for value in values)
