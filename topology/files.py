"""Matrices from files: those of the package, and any TOML file, JSON file or table of a user's.

The formats are described in `docs/reference/topology.md`.
"""

import json
import math
import re
import warnings
from collections.abc import Sequence
from importlib import resources
from itertools import combinations
from pathlib import Path
from typing import Final

from epaxos.errors import ConfigError, ConfigWarning
from epaxos.node.config.text_file import decode, parse_toml
from epaxos.topology.cells import ZIP
from epaxos.topology.matrix import MAX_RTT_MS, Matrix, check_square, nearest, place, position
from epaxos.topology.round_trips import read_table

MAX_FILE_BYTES: Final = 1 << 20

SHORT_US: Final = 1_000
"""If no round trip of a matrix is as long, its numbers are probably seconds."""
LONG_US: Final = 1_000_000
"""If every round trip of a matrix is as long, its numbers are probably microseconds."""

_TOML: Final = re.compile(r"^\s*(sites|rtt_ms)\s*=", re.MULTILINE)

_KEYS: Final = ("description", "source", "sites", "rtt_ms")


def builtin_names() -> list[str]:
    """The names of the matrices that come with the package, sorted."""
    files = (resources.files(__package__) / "matrices").iterdir()
    return sorted(file.name.removesuffix(".toml") for file in files if file.name.endswith(".toml"))


def load(name_or_path: str, sites: Sequence[str] = ()) -> Matrix:
    """Return a built-in matrix by name, or read a file by path: TOML, JSON, or a table such as a CSV file.

    With `sites` the matrix has only these, in this order. The round trips of others may then be missing or wrong.

    Raises ConfigError when there is no such matrix or the file does not describe one; the message says what and where.
    Issues a ConfigWarning for each thing that the file leaves open and reading it decided.
    """
    known = builtin_names()
    if name_or_path in known:
        data = (resources.files(__package__) / "matrices" / f"{name_or_path}.toml").read_bytes()
        return parse(data, name=name_or_path, where=f"{name_or_path}.toml", sites=sites)
    path = Path(name_or_path)
    if not ("/" in name_or_path or path.suffix or path.is_file()):
        raise ConfigError(
            f"there is no matrix {name_or_path!r}{nearest(name_or_path, known)}; there are {', '.join(known)}, "
            "and any file of yours given by its path (mine.toml, mine.csv)"
        )
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    return parse(data, name=path.stem, where=str(path), sites=sites)


def parse(data: bytes, *, name: str, where: str, sites: Sequence[str] = ()) -> Matrix:
    """Return the matrix in the bytes of a file; `where` opens every message. Errors and warnings are as for `load`."""
    try:
        if len(data) > MAX_FILE_BYTES:
            raise ConfigError(f"longer than {MAX_FILE_BYTES} bytes")
        if data.startswith(ZIP):
            raise ConfigError("a workbook or an archive: save the table as CSV")
        text = decode(data)
        if where.lower().endswith(".toml") or _TOML.search(text):
            matrix = _from_toml(text, name, sites)
            notes = _check_scale(matrix, max(map(max, matrix.rtt_us)), has_unit=True)  # its key is `rtt_ms`
        else:
            table = read_table(text, sites)
            matrix = Matrix(name=name, sites=table.sites, rtt_us=table.rtt_us)
            notes = table.notes + _check_scale(matrix, table.longest_us, table.has_unit)
    except ConfigError as error:
        raise ConfigError(f"{where}: {error}") from error
    for note in notes + _check_zeros(matrix):
        warnings.warn(f"{where}: {note}", ConfigWarning, stacklevel=3)
    return matrix


def as_toml(matrix: Matrix) -> str:
    """Return the text of a file that `load` reads as this matrix."""
    fields = {"description": matrix.description, "source": matrix.source, "sites": matrix.sites}
    lines = [f"{name} = {json.dumps(value, ensure_ascii=False)}" for name, value in fields.items()]
    return "\n".join([*lines, "rtt_ms = [", *(f"    {[us / 1000 for us in row]}," for row in matrix.rtt_us), "]"])


def _check_scale(matrix: Matrix, longest_us: int, has_unit: bool) -> list[str]:
    """Notice seconds that were written as milliseconds: regions are never all within a millisecond of each other.

    Returns a note where the file names its unit, and raises ConfigError where it does not. It also raises for
    microseconds that would pass for milliseconds.
    """
    shortest_us = min((matrix.between_us(*pair) for pair in combinations(matrix.sites, 2)), default=0)
    if shortest_us >= LONG_US and not has_unit:
        raise ConfigError(
            f"no round trip is shorter than {shortest_us / 1000:g} ms: write the unit after each number, "
            "'7000 us' for microseconds or '7000 ms'"
        )
    if longest_us >= SHORT_US or len(matrix.sites) == 1:
        return []
    if not longest_us:
        return ["every round trip is 0 ms"]
    short = f"no round trip is longer than {longest_us / 1000:g} ms"
    if has_unit:
        return [f"{short}: if the file has seconds, multiply them by 1000"]
    raise ConfigError(f"{short}: write the unit after each number, '0.072 s' for seconds or '0.072 ms'")


def _check_zeros(matrix: Matrix) -> list[str]:
    """Return a note about links of 0 ms among longer ones. A zero may stand for a value that was not measured."""
    zeros = [f"{a} and {b}" for a, b in combinations(matrix.sites, 2) if not matrix.between_us(a, b)]
    if not zeros or not any(map(any, matrix.rtt_us)):
        return []
    more = f", and so do {len(zeros) - 1} more" * (len(zeros) > 1)
    return [f"the link between {zeros[0]} takes 0 ms{more}: correct that unless the sites are in one place"]


def _from_toml(text: str, name: str, chosen: Sequence[str]) -> Matrix:
    table = parse_toml(text)
    _check_keys(table)
    sites = tuple(_strings(table["sites"]))
    rows = table["rtt_ms"]
    if not isinstance(rows, list) or not all(isinstance(row, list) for row in rows):
        raise ConfigError("rtt_ms: expected a list of rows, one row a site")
    check_square(sites, rows)
    kept = [position(site, sites, f"matrix {name}") for site in chosen] or range(len(sites))
    return Matrix(
        name=name,
        sites=tuple(sites[at] for at in kept),
        rtt_us=tuple(tuple(_us(place(sites, i, j), rows[i][j]) for j in kept) for i in kept),
        description=_text(table, "description"),
        source=_text(table, "source"),
    )


def _check_keys(table: dict[str, object]) -> None:
    for key in table:
        if key not in _KEYS:
            raise ConfigError(f"unknown key {key!r}{nearest(key, _KEYS)}; the keys are {', '.join(_KEYS)}")
    for key in ("sites", "rtt_ms"):
        if key not in table:
            raise ConfigError(f"key {key!r} is missing")


def _text(table: dict[str, object], key: str) -> str:
    value = table.get(key, "")
    if not isinstance(value, str):
        raise ConfigError(f"{key}: {value!r} is not a string")
    return value


def _strings(value: object) -> list[str]:
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise ConfigError("sites: expected a list of names")
    return value


def _us(place: str, value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
        raise ConfigError(f"rtt_ms: {place}: {value!r} is not a number of milliseconds")
    if value > MAX_RTT_MS:
        raise ConfigError(f"rtt_ms: {place}: {value} ms is more than the {MAX_RTT_MS} ms allowed")
    return round(value * 1000)
