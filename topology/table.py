"""A matrix from a table of round trips: a square, a triangle, or one pair of sites a row."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import combinations
from typing import Final, NamedTuple

from epaxos.errors import ConfigError
from epaxos.topology.cells import (
    UNITS_US,
    Row,
    decimal_mark,
    has_unit,
    is_blank,
    is_time,
    read_rows,
    stated_unit,
    time_us,
)
from epaxos.topology.matrix import MAX_SITES

_SUMMARY: Final = re.compile(r"(?:avg|average|mean|median|minimum|maximum|total)s?(?:[ .:].*)?", re.IGNORECASE)
_SHORT_SUMMARY: Final = re.compile(r"min|max|sum", re.IGNORECASE)
"""These could also be codes of sites, and are if they name both a row and a column."""

_TIME_TITLES: Final = ({"p50", "median"}, {"avg", "average", "mean"}, {"rtt", "latency", "ping"}, set(UNITS_US))
"""Words that mark the column of round trips among several columns of numbers, the best first."""


class Table(NamedTuple):
    """The content of a table. `notes` tells how ambiguous parts were read."""

    sites: tuple[str, ...]
    rtt_us: tuple[tuple[int, ...], ...]
    has_unit: bool
    notes: list[str]


class _Entry(NamedTuple):
    """One cell: the round trip from `a` to `b`."""

    a: str
    b: str
    cell: str
    line: int

    @property
    def place(self) -> str:
        """The position of the cell, for messages."""
        return f"line {self.line}, {self.a} to {self.b}"


class _Measured(NamedTuple):
    us: int
    place: str


_Links = dict[frozenset[str], list[_Measured]]


def read_table(text: str) -> Table:
    """Read a table. Raises ConfigError, which names the line."""
    rows = read_rows(text)
    timed = [row for row in rows if any(map(is_time, row.cells))]
    if not timed:
        raise ConfigError("no round trips: expected a table of names and numbers")
    above = rows[: rows.index(timed[0])]
    head = next((row for row in reversed(above) if len([cell for cell in row.cells if not is_blank(cell)]) > 1), None)
    if _are_pairs(timed):
        title, entries, notes = _pairs(head, timed)
        names = list(dict.fromkeys(name for entry in entries for name in (entry.a, entry.b)))
    else:
        title, columns, body = _headed(head, timed if head else rows)
        names, notes = _sites_of_square(columns, [row.cells[0] for row in body])
        kept = set(names)
        entries = [entry for entry in _square(columns, body) if {entry.a, entry.b} <= kept]
    unit_us = stated_unit(title)
    cells = [entry.cell for entry in entries]
    links = _links(entries, _mark(entries), unit_us or 1_000)
    rtt_us, averaged = _both_ways(names, links)
    notes += averaged
    sites = {name: _site(name) for name in names}
    renamed = [f"{name!r} is {site}" for name, site in sites.items() if name != site]
    if renamed:
        notes.append(f"names of replicas have letters, digits, '-' and '_' only: {', '.join(renamed)}")
    return Table(tuple(sites.values()), rtt_us, unit_us is not None or has_unit(cells), notes)


def _are_pairs(rows: Sequence[Row]) -> bool:
    """True for rows of `from, to, time`. In a triangle the second cells are blank."""
    named = all(len(row.cells) > 2 and not any(map(is_time, row.cells[:2])) for row in rows)
    return named and not all(is_blank(row.cells[1]) for row in rows)


def _pairs(head: Row | None, rows: Sequence[Row]) -> tuple[str, list[_Entry], list[str]]:
    """Return the title of the column of round trips, its entries, and a note if other columns are ignored."""
    titles = head.cells if head else ("",)
    for line, cells in rows:
        if len(cells) > max(3, len(titles)):  # a decimal comma may have split a number
            raise ConfigError(
                f"line {line}: {len(cells)} cells, but a pair has three: from, to, round trip. "
                "Further columns need titles in the first line"
            )
    at, title, notes = 2, titles[-1], []
    if len(titles) > 3 and any(len(row.cells) > 3 for row in rows):
        at = _time_column(titles, rows)
        title, notes = titles[at], [f"the round trips are those of column {titles[at]!r}"]
    return title, [_Entry(cells[0], cells[1], "".join(cells[at : at + 1]), line) for line, cells in rows], notes


def _time_column(titles: Sequence[str], rows: Sequence[Row]) -> int:
    """Return the position of the round trips. Raises ConfigError if several columns could hold them."""
    found = sorted({at for row in rows for at, cell in enumerate(row.cells) if is_time(cell)})
    for words in _TIME_TITLES:
        found = [at for at in found if words & set(re.split(r"[\W_]+", titles[at].lower()))] or found
    if len(found) > 1:
        listed = ", ".join(repr(titles[at]) for at in found)
        raise ConfigError(f"the round trips could be in the columns {listed}: keep one of them")
    return found[0]


def _sites_of_square(columns: Sequence[str], rows: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the names that are sites and not statistics, and notes about the doubtful ones."""
    both = set(columns) & set(rows)
    sites, notes = [], []
    for name in dict.fromkeys([*columns, *rows]):
        if _SUMMARY.fullmatch(name) or (_SHORT_SUMMARY.fullmatch(name) and name not in both):
            notes.append(f"{name!r} is ignored: it looks like a statistic, not a site")
            continue
        sites.append(name)
        if name not in both and len(both) == len(columns):
            notes.append(f"{name!r} has a row but no column: delete the row if it is not a site")
    return sites, notes


def _headed(head: Row | None, body: Sequence[Row]) -> tuple[str, list[str], list[Row]]:
    """Return the title in the corner, the names of the columns, and rows that start with their names."""
    if all(is_time(row.cells[0]) or is_blank(row.cells[0]) for row in body):
        if head is None or len(body) != len(head.cells):
            raise ConfigError("rows without names need a first line that has a name for each of them")
        named = [Row(row.line, (name, *row.cells)) for name, row in zip(head.cells, body, strict=True)]
        return "", list(head.cells), named
    names = [row.cells[0] for row in body]
    columns = list(head.cells) if head else names[:]
    unmatched = {name.casefold(): name for name in sorted(set(names) - set(columns))}
    columns = [unmatched.get(column.casefold(), column) for column in columns]
    corner = columns.pop(0) if columns[0] not in names else ""
    for name, times in [*Counter(columns).items(), *Counter(names).items()]:
        if times > 1:
            raise ConfigError(f"{name!r} is there twice")
    return corner, columns, list(body)


def _square(columns: Sequence[str], rows: Sequence[Row]) -> list[_Entry]:
    entries = []
    for row in rows:
        name, *cells = row.cells
        if len(cells) > len(columns):
            raise ConfigError(
                f"line {row.line}: {len(cells)} values for {len(columns)} sites"
                " (numbers with a decimal comma need quotes, or semicolons between them)"
            )
        entries += [
            _Entry(name, column, cell, row.line)
            for column, cell in zip(columns, cells, strict=False)
            if not is_blank(cell)
        ]
    return entries


def _mark(entries: Sequence[_Entry]) -> str:
    mark = decimal_mark(entry.cell for entry in entries)
    if mark is None:
        entry = next(entry for entry in entries if "," in entry.cell)
        whole, fraction = (entry.cell.replace(",", each) for each in ("", "."))
        raise ConfigError(f"{entry.place}: {entry.cell!r} may be {whole} or {fraction}: write it without the comma")
    return mark


def _links(entries: Iterable[_Entry], mark: str, unit_us: int) -> _Links:
    """Return both ends of a link -> the values for it, in either direction."""
    links = defaultdict(list)
    for entry in entries:
        try:
            measured = _Measured(time_us(entry.cell, mark, unit_us), entry.place)
        except ConfigError as error:
            raise ConfigError(f"{entry.place}: {error}") from None
        links[frozenset((entry.a, entry.b))].append(measured)
    return links


def _both_ways(names: Sequence[str], links: _Links) -> tuple[tuple[tuple[int, ...], ...], list[str]]:
    """Return one round trip for each pair, and notes about averaged and ignored values."""
    if len(names) > MAX_SITES:
        raise ConfigError(f"{len(names)} sites: at most {MAX_SITES} are allowed")
    found = {frozenset((name,)): 0 for name in names}
    apart_us = home_us = 0
    for a, b in combinations(names, 2):
        measured = _measured(a, b, links)
        apart_us = max(apart_us, max(measured) - min(measured))
        found[frozenset((a, b))] = round(sum(measured) / len(measured))
    for name in names:
        own_us = max((each.us for each in links.get(frozenset((name,)), ())), default=0)
        if own_us > min((found[frozenset((name, other))] for other in names if other != name), default=0):
            raise ConfigError(f"{name} is {own_us / 1000:g} ms from itself, farther than from another site")
        home_us = max(home_us, own_us)
    notes = []
    if apart_us:
        notes.append(f"directions differ by up to {apart_us / 1000:g} ms: each link has their mean")
    if home_us:
        notes.append(f"a site is 0 ms from itself: up to {home_us / 1000:g} ms on the diagonal do not count")
    return tuple(tuple(found[frozenset((a, b))] for b in names) for a in names), notes


def _measured(a: str, b: str, links: _Links) -> list[int]:
    """Return the values between two sites. Raises ConfigError if there is none, or if they differ too much."""
    every = links.get(frozenset((a, b)), [])
    # A triangle may have zeros in its other half, so that one zero alone is no round trip.
    measured = [each for each in every if each.us] or every[1:]
    if not measured:
        raise ConfigError(f"there is no round trip between {a} and {b}")
    low, high = min(measured), max(measured)
    if high.us - low.us > _tolerance_us(high.us):
        raise ConfigError(f"{_ms(low)}, but {_ms(high)}: correct one")
    return [each.us for each in measured]


def _tolerance_us(rtt_us: int) -> float:
    """Return how much shorter the other direction may be. A different route changes a short link by a larger share."""
    return max(rtt_us / 4, min(rtt_us / 2, 10_000), 1_000)


def _ms(measured: _Measured) -> str:
    return f"{measured.us / 1000:g} ms in {measured.place}"


def _site(name: str) -> str:
    """Return the name that a replica can have: `São Paulo` becomes `Sao-Paulo`."""
    plain = unicodedata.normalize("NFKD", name).encode("ascii", "ignore").decode()
    site = re.sub(r"[^A-Za-z0-9_-]+", "-", plain)
    if site == name:
        return name
    site = site.strip("-")
    if not site:
        raise ConfigError(f"{name!r} cannot be the name of a replica: write it with letters, digits, '-' or '_'")
    return site
