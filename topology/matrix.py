"""A region matrix: the sites of a cluster and the round trips between them, in integer microseconds."""

import difflib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from epaxos.errors import ConfigError

MAX_SITES: Final = 64
"""The most sites of a matrix. A larger one is probably a mistake: a cluster has at most 13 replicas."""

MAX_RTT_MS: Final = 10_000
"""The longest round trip. A longer one is probably a mistake of units."""

_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,64}")
"""The allowed names of sites. They are also names of replicas, so `cluster.toml` has the same rule."""


@dataclass(frozen=True, kw_only=True)
class Matrix:
    """Sites and the round trips between them.

    `rtt_us[i][j]` is the round trip from `sites[i]` to `sites[j]` in microseconds: square, symmetric, never negative,
    zero on the diagonal. Raises ConfigError for any other form.
    """

    name: str
    sites: tuple[str, ...]
    rtt_us: tuple[tuple[int, ...], ...]
    description: str = ""
    source: str = ""

    def __post_init__(self) -> None:
        _check_sites(self.sites)
        check_square(self.sites, self.rtt_us)
        _check_values(self.sites, self.rtt_us)

    @cached_property
    def _position(self) -> dict[str, int]:
        return {site: at for at, site in enumerate(self.sites)}

    def index(self, site: str) -> int:
        """Return the position of `site` in `sites`. Raises ConfigError, which names the nearest known site."""
        at = self._position.get(site)
        return position(site, self.sites, f"matrix {self.name}") if at is None else at

    def between_us(self, a: str, b: str) -> int:
        """Return the round trip between two sites in microseconds."""
        return self.rtt_us[self.index(a)][self.index(b)]

    def one_way_us(self, a: str, b: str) -> int:
        """Return half a round trip in microseconds. An odd microsecond goes to the way from the earlier site to the
        later one, so that both ways add up to the round trip."""
        i, j = self.index(a), self.index(b)
        return (self.rtt_us[i][j] + (i < j)) // 2

    def nearest(self, site: str) -> list[tuple[int, str]]:
        """Return the other sites as (round trip in microseconds, name), nearest first."""
        here = self.index(site)
        others = [(self.rtt_us[here][j], j) for j in range(len(self.sites)) if j != here]
        return [(rtt_us, self.sites[j]) for rtt_us, j in sorted(others)]

    def only(self, sites: Sequence[str]) -> Matrix:
        """Return the matrix of these sites alone, in this order."""
        at = [self.index(site) for site in sites]
        return Matrix(
            name=self.name,
            sites=tuple(sites),
            rtt_us=tuple(tuple(self.rtt_us[i][j] for j in at) for i in at),
            description=self.description,
            source=self.source,
        )


def position(site: str, sites: Sequence[str], owner: str) -> int:
    """Return the position of a site. Raises ConfigError, which suggests the most similarly spelled site."""
    if site not in sites:
        raise ConfigError(f"{owner} has no site {site!r}{nearest(site, sites)}; it has {', '.join(sites)}")
    return sites.index(site)


def nearest(word: str, known: Sequence[str]) -> str:
    """Return "did you mean" with the nearest known name, or nothing if no name is near."""
    close = difflib.get_close_matches(word, known, n=1)
    return f" (did you mean {close[0]!r}?)" if close else ""


def place(sites: Sequence[str], i: int, j: int) -> str:
    """Return the name of the cell in row i and column j, which may lie outside of the matrix."""
    names = [sites[at] if at < len(sites) else f"#{at + 1}" for at in (i, j)]
    return f"row {names[0]}, column {names[1]}"


def _check_sites(sites: Sequence[str]) -> None:
    if not 1 <= len(sites) <= MAX_SITES:
        raise ConfigError(f"sites: 1 to {MAX_SITES} are allowed, not {len(sites)}")
    seen: set[str] = set()
    for site in sites:
        if not _NAME.fullmatch(site):
            raise ConfigError(f"sites: {site!r} is not a name: 1 to 64 letters, digits, '-' or '_'")
        if site in seen:
            raise ConfigError(f"sites: {site!r} is there twice")
        seen.add(site)


def check_square(sites: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Raise ConfigError unless there is a row for each site, with a value for each site."""
    if len(rows) != len(sites):
        raise ConfigError(f"rtt_ms: {len(rows)} rows for {len(sites)} sites")
    for site, row in zip(sites, rows, strict=True):
        if len(row) != len(sites):
            raise ConfigError(f"rtt_ms: row {site} has {len(row)} values for {len(sites)} sites")


def _check_values(sites: Sequence[str], rows: Sequence[Sequence[int]]) -> None:
    for i, row in enumerate(rows):
        for j, rtt_us in enumerate(row):
            if rtt_us < 0:
                raise ConfigError(f"rtt_ms: {place(sites, i, j)}: {rtt_us / 1000:g} ms is negative")
            if rtt_us != rows[j][i]:
                raise ConfigError(
                    f"rtt_ms: not symmetric: {sites[i]} to {sites[j]} is {rtt_us / 1000:g} ms, "
                    f"{sites[j]} to {sites[i]} is {rows[j][i] / 1000:g} ms"
                )
        if row[i] != 0:
            raise ConfigError(f"rtt_ms: {place(sites, i, i)}: a site is 0 ms from itself, not {row[i] / 1000:g} ms")
