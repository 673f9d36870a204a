"""A user's own workload: a CSV file with a row for each command, which `epaxos bench compare --trace` replays."""

import csv
import io
import math
import os
import re
import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from operator import attrgetter
from pathlib import Path
from statistics import fmean
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from epaxos.bench.load.conflicts import contended_writes
from epaxos.bench.load.schedule import Arrival, Kind
from epaxos.bench.load.workload import COMMANDS_MAX, KEYS_MAX, CellLoad, Schedule
from epaxos.errors import ConfigError
from epaxos.node.config.text_file import decode
from epaxos.runtime.terminal.columns import per_s
from epaxos.topology.cells import ZIP, number
from epaxos.topology.matrix import Matrix, nearest, position

COLUMNS: Final = ("at_ms", "site", "op", "keys")
OPS: Final = {"read": Kind.READ, "write": Kind.WRITE, "read-then-write": Kind.READ_THEN_WRITE}
SECONDS_MAX: Final = 86_400
"""The longest trace. A longer one probably has another unit than milliseconds."""
BYTES_MAX: Final = 1 << 30

_SECOND_US: Final = 1_000_000
_CHUNK_BYTES: Final = 1 << 20
_KEY_SHOWN: Final = 60
_UNITS: Final = {"seconds": 1, "microseconds": 10**6, "nanoseconds": 10**9}
"""Other units of Unix time -> their number in a second."""
_DATES_FROM_S: Final = 1_000_000_000
"""A Unix time from here (2001) until tomorrow is the date of a log."""
_SEPARATORS: Final = ",;\t|"
_TITLES_WITHIN: Final = 100
"""The row of titles is looked for in this many lines. Those above it are a heading."""
_ROUNDED: Final = re.compile(r"[0-9](?:[.,]([0-9]+))?e\+?([0-9]{1,3})", re.IGNORECASE)
_SHORTENED: Final = re.compile(r"[1-9](?:\.[0-9])?e\+0[5-7]")
"""R writes a round number so, such as 1e+05. It has lost no digits."""
_LIST: Final = re.compile(r"[,;|]")


class _Row(NamedTuple):
    """One command. Its time is still text, since only all rows together tell the decimal mark."""

    line: int
    time: str
    site: str
    kind: Kind
    keys: list[bytes]


@dataclass(frozen=True, kw_only=True)
class TraceLoad(CellLoad):
    """The commands of a trace. The inherited fields describe its busiest second, which sizes the load generator."""

    commands: Mapping[str, Sequence[Arrival]] = field(compare=False, repr=False)
    """Each site with commands -> its commands in order of time."""
    contended: Mapping[str, int] = field(compare=False, repr=False)
    """Site -> the number of its writes that are contended. `hot_share` is their share of all writes."""

    def __str__(self) -> str:
        """Return a summary in which a wrong unit of time shows, and so does a mark for "no key" such as `NA`."""
        every = [each for own in self.commands.values() for each in own]
        span_us = max(each.at_us for each in every) - min(each.at_us for each in every)
        ((key, uses),) = Counter(key for each in every for key in each.keys).most_common(1)
        parts = [f"{len(every):,} commands in {span_us / _SECOND_US:,.6g} s"]
        if span_us:
            parts.append(f"{per_s(len(every) * _SECOND_US / span_us)} a second")
        parts += [f"{100 * self.read_share:.3g} % reads", f"values of {self.value_bytes:,} bytes"]
        parts += [f"one {self.connection} connection a site"] * bool(self.connection)
        return (
            f"{', '.join(parts)}. The hottest key, {key.decode()[:_KEY_SHOWN]!r}, is in {100 * uses / len(every):.3g} %"
            f" of the commands, and {100 * self.hot_share:.3g} % of the writes conflict with another site's"
        )

    @property
    def counts(self) -> dict[str, int]:
        """The number of commands of each site."""
        return {site: len(own) for site, own in self.commands.items()}

    @cached_property
    def kinds(self) -> Mapping[str, Counter[Kind]]:
        """As `CellLoad.kinds`."""
        return {site: Counter(each.kind for each in own) for site, own in self.commands.items()}

    def hot_share_at(self, site: str) -> float:
        """As `CellLoad.hot_share_at`."""
        return self.contended.get(site, 0) / max(1, self.kinds[site].total() - self.kinds[site][Kind.READ])

    def offered_per_s(self, sites: Collection[str], shares: Mapping[str, float]) -> float:
        """As `CellLoad.offered_per_s`."""
        return sum(self.counts.values()) / self.seconds

    def check(self, sites: int) -> None:
        """Do nothing, since `read_trace` has bounded the commands."""

    def schedule(self, sites: Sequence[str], shares: Mapping[str, float] | None = None) -> Schedule:
        """As `CellLoad.schedule`. The first seconds also run beforehand as the warm-up, so every row is measured."""
        plans = {}
        for site in sites:
            own, early_us = self.commands[site], self._warmup_us
            whole = [each._replace(at_us=each.at_us - early_us) for each in own if each.at_us < early_us] + [*own]
            plans[site] = [whole[client :: self.clients] for client in range(min(self.clients, len(whole)))]
        self._fill(plans, until_us=-self._warmup_us)
        return plans


def read_trace(path: Path, matrix: Matrix, *, clients: int, **settings: Any) -> TraceLoad:
    """Return the load in a file, with further `settings` of `CellLoad`. Raises ConfigError, which names the line."""
    try:
        commands = _commands(_text(path), matrix.sites)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from error
    except MemoryError:
        raise ConfigError(f"{path}: too long for the memory of this host: replay a part of it") from None
    contended = contended_writes(commands, in_flight_us=fmean(map(max, matrix.rtt_us)) / 2)
    kinds = Counter(each.kind for own in commands.values() for each in own)
    each_second = Counter((site, each.at_us // _SECOND_US) for site, own in commands.items() for each in own)
    return TraceLoad(
        commands=commands,
        contended=contended,
        name=path.name,
        seconds=1 + max(second for _, second in each_second),
        clients=clients,
        rate_per_s=max(each_second.values()) / clients,
        hot_share=contended.total() / max(1, kinds.total() - kinds[Kind.READ]),
        read_share=kinds[Kind.READ] / kinds.total(),
        read_first=Kind.READ_THEN_WRITE in kinds,
        keys=max(1 + len(each.more) for own in commands.values() for each in own),
        **settings,
    )


def _text(path: Path) -> str:
    """Return the text of a file or a pipe. Its size is checked as it is read, since its rows take far more memory."""
    data = bytearray()
    lines = 0
    with path.open("rb") as file:
        size_bytes = os.fstat(file.fileno()).st_size  # a pipe has none, and a large file must not fill the memory first
        while chunk := file.read(_CHUNK_BYTES):
            data += chunk
            lines += chunk.count(b"\n") or chunk.count(b"\r")
            if data.startswith(ZIP):
                raise ConfigError("a workbook or an archive: save the table as CSV")
            if lines > COMMANDS_MAX + _TITLES_WITHIN or max(len(data), size_bytes) > BYTES_MAX:
                raise ConfigError(
                    f"a trace has at most {COMMANDS_MAX:,} rows and {BYTES_MAX:,} bytes: replay a part of it"
                )
    return decode(bytes(data))


def _commands(text: str, sites: Sequence[str]) -> dict[str, list[Arrival]]:
    """Return the commands of each site that has any. Time 0 is the whole second in which the first is due."""
    csv.field_size_limit(max(len(text), csv.field_size_limit()))  # a further column may hold whole values
    file = io.StringIO(text)
    line, separator, titles = _titles(file)
    rows = list(_rows(file, line, separator, titles, sites))
    if not rows:
        raise ConfigError(f"no commands below the titles in line {line}")
    times_us = _times_us(rows, separator)
    _refuse_other_units(rows[times_us.index(min(times_us))], min(times_us) / 1_000)
    first_us = min(times_us) // _SECOND_US * _SECOND_US
    if max(times_us) - first_us >= SECONDS_MAX * _SECOND_US:
        first, last = (rows[times_us.index(end(times_us))] for end in (min, max))
        raise ConfigError(
            f"line {last.line}: {last.time} is over a day after {first.time} in line {first.line}: "
            "the times must be milliseconds"
        )
    commands: dict[str, list[Arrival]] = {site: [] for site in sites}
    for at_us, (_, _, site, kind, (key, *more)) in zip(times_us, rows, strict=True):
        commands[site].append(Arrival(at_us - first_us, key, False, tuple(more), kind))
    return {site: sorted(own, key=attrgetter("at_us")) for site, own in commands.items() if own}


def _refuse_other_units(first: _Row, number: float) -> None:
    """Raise ConfigError if the earliest time is a recent date in another unit, and does not say `ms` itself."""
    for unit, each_second in () if first.time.endswith("ms") else _UNITS.items():
        if _DATES_FROM_S <= number / each_second <= time.time() + SECONDS_MAX:
            raise ConfigError(
                f"line {first.line}: {first.time} is a Unix time in {unit}, and at_ms takes milliseconds: convert the"
                f" times. If they are milliseconds, write this one as '{first.time} ms'"
            )


def _titles(file: io.StringIO) -> tuple[int, str, list[str]]:
    """Read up to the row of titles. Return its line, the separator of its cells, and the titles."""
    found, line, separator, titles = 0, 1, ",", list[str]()
    for at, text in zip(range(1, _TITLES_WITHIN + 1), file, strict=False):
        for each in _SEPARATORS:
            cells = [cell.strip().strip('"').strip().lower() for cell in text.split(each)]
            if (known := len({*cells} & {*COLUMNS})) > found:
                found, line, separator = known, at, each
                titles = [cell.lower() for _, row in _cells(io.StringIO(text), at - 1, each) for cell in row]
        if found == len(COLUMNS):
            break
    for name in COLUMNS:
        if titles.count(name) != 1:
            what = f"is there {titles.count(name)} times" if name in titles else "is missing"
            raise ConfigError(f"line {line}: the column {name!r} {what}: a trace has the titles {','.join(COLUMNS)}")
    return line, separator, titles


def _cells(file: io.StringIO, above: int, separator: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the line and the cells of each row that has any, without the empty cells at its end."""
    reader, line = csv.reader(file, delimiter=separator, skipinitialspace=True, strict=True), above + 1
    try:
        for row in reader:
            cells = [cell.strip() for cell in row]
            while cells and not cells[-1]:
                cells.pop()
            if cells:
                yield line, cells
            line = above + reader.line_num + 1
    except csv.Error as error:
        raise ConfigError(f"line {line}: {error}: is a quote missing?") from None


def _rows(file: io.StringIO, above: int, separator: str, titles: list[str], sites: Sequence[str]) -> Iterator[_Row]:
    """Yield the commands below the titles. Lines that start with # are comments, and further columns are ignored."""
    columns = [titles.index(name) for name in COLUMNS]
    cell_at = titles.index("cell") if {"cell", "protocol"} <= {*titles} else None  # a file of `--samples`
    runs: set[str] = set()
    for line, cells in _cells(file, above, separator):
        if cells[0].startswith("# ") or [cell.lower() for cell in cells] == titles:  # as where files were joined
            continue
        try:
            if len(cells) > len(titles):
                raise ConfigError(
                    f"{len(cells)} cells for {len(titles)} titles: separate keys by spaces, and write a decimal point"
                )
            cells += [""] * (len(titles) - len(cells))
            if cell_at is not None and len(runs := runs | {cells[cell_at]}) > 1:
                raise ConfigError("these samples are of several cells, whose loads would add up: keep one cell")
            time, site, op, keys = (cells[at] for at in columns)
            yield _Row(line, time, sites[position(site, sites, "the matrix")], _kind(op), _keys(keys))
        except ConfigError as error:
            raise ConfigError(f"line {line}: {error}") from None


def _kind(op: str) -> Kind:
    if (kind := OPS.get(op.lower())) is None:
        raise ConfigError(f"the op {op!r} is unknown{nearest(op.lower(), [*OPS])}: write one of {', '.join(OPS)}")
    return kind


def _keys(cell: str) -> list[bytes]:
    keys = dict.fromkeys(cell.split())
    if not 1 <= len(keys) <= KEYS_MAX:
        raise ConfigError(f"{len(keys)} keys: a command has 1 to {KEYS_MAX}")
    if "\n" in cell:
        raise ConfigError(f"{cell[:80]!r} has several lines: separate keys by spaces")
    if found := _LIST.search(cell):
        raise ConfigError(
            f"{cell[:80]!r} may be one key or several: separate keys by spaces, or write {quote(found[0])} for a"
            f" {found[0]!r} inside a key"
        )
    return [key.encode() for key in keys]


def _times_us(rows: Sequence[_Row], separator: str) -> list[int]:
    """Return the time of each row, by the one decimal mark with which all can be read."""
    # Where commas separate the cells, a point is decimal. Elsewhere `1.250` may be a thousand and more.
    marks = "." if separator == "," and not any("," in row.time for row in rows) else ".,"
    readings = [[_time_us(row.time, mark) for row in rows] for mark in marks]
    best = min(readings, key=lambda times_us: times_us.count(None))
    if None in best:
        row = rows[best.index(None)]
        raise ConfigError(f"line {row.line}: {row.time!r} is not a time: write milliseconds in full, as in 1250.5")
    for other in readings:
        if other != best and None not in other:
            row = next(row for row, a, b in zip(rows, best, other, strict=True) if a != b)
            raise ConfigError(f"line {row.line}: {row.time!r} has a fraction or thousands: write 1250 or 1.25")
    return [us for us in best if us is not None]


def _time_us(cell: str, mark: str) -> int | None:
    """Return the microseconds in a cell of milliseconds, or None. A spreadsheet's `1.7E+12` has lost its digits."""
    sign, digits = -1 if cell.startswith("-") else 1, cell.removeprefix("-")
    rounded = _ROUNDED.fullmatch(digits)
    if rounded and int(rounded[2]) > len(rounded[1] or "") and not _SHORTENED.fullmatch(digits):
        return None
    ms = number(digits.removesuffix("ms").rstrip(), mark)
    return sign * round(ms * 1_000) if ms is not None and math.isfinite(ms * 1_000) else None
