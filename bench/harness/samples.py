"""The raw data of a comparison: a CSV file with a row for each measured command (`epaxos bench compare --samples`)."""

import csv
from collections.abc import Iterable, Mapping
from heapq import merge
from itertools import repeat
from operator import attrgetter
from pathlib import Path
from typing import Final

from epaxos.bench.harness.comparison import Cell
from epaxos.bench.load import user_trace
from epaxos.bench.load.tally import Ended
from epaxos.errors import ConfigError

COLUMNS: Final = (
    *("cell", "protocol", "leader", "workload", "offered_per_s", "links", "disk"),
    *user_trace.COLUMNS,
    *("outcome", "commit_ms", "execute_ms"),
    "voters",
)
"""They include those of a trace, so the rows of one cell can be replayed."""

_ESCAPED: Final = ("=", "+", "-", "@", "'")
"""A spreadsheet evaluates a cell that begins with one of the first four. The last one keeps escaped keys distinct."""
_OPS: Final = {kind: op for op, kind in user_trace.OPS.items()}

BySite = Mapping[str, Iterable[Ended]]


class Samples:
    """A file that grows by a cell at a time, so that it has the finished cells if the run ends early.

    An older file of that name stays until the first cell has ended.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._cells = 0

    def add(self, cell: Cell, commands: BySite) -> None:
        """Write the commands of a cell in order of time. Raises ConfigError."""
        self._cells += 1
        # No column of text is left empty: pandas would read it as numbers until it meets the first word.
        about = [self._cells, cell.protocol, cell.leader or "none", _escaped(cell.workload)]
        about += [round(cell.offered_per_s, 3), cell.links or "clean", cell.disk or "default"]
        # One list of all rows would be millions of new tuples, which set off the garbage collector again and again.
        by_site = (zip(repeat(site), sorted(own, key=attrgetter("arrival.at_us"))) for site, own in commands.items())
        rows = merge(*by_site, key=lambda row: row[1].arrival.at_us)
        try:
            with self._path.open("w" if self._cells == 1 else "a", encoding="utf-8", newline="") as file:
                writer = csv.writer(file, lineterminator="\n")
                if self._cells == 1:
                    writer.writerow(COLUMNS)
                writer.writerows([*about, *_row(site, each), len(cell.voters)] for site, each in rows)
        except OSError as error:
            raise ConfigError(f"--samples {self._path}: cannot be written: {error.strerror}") from error


def _row(site: str, ended: Ended) -> tuple[str, ...]:
    arrival, outcome, took_us, commit_us = ended
    keys = " ".join(_escaped(key.decode()) for key in arrival.keys)
    return _ms(arrival.at_us), site, _OPS[arrival.kind], keys, outcome, _ms(commit_us), _ms(took_us)


def _escaped(text: str) -> str:
    return f"'{text}" if text.startswith(_ESCAPED) else text


def _ms(us: int | None) -> str:
    return "" if us is None else f"{us / 1_000:.3f}"
