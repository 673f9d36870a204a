"""What the titles of a table say: which column has the round trips, and in which unit.

A title is *understood* if all its words speak of round trips, as in `avg_rtt (ms)`. Only such a title chooses a column
or a unit. One word of any other title proves nothing: think of `avg_jitter_ms`, or of `Region(s)`.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from epaxos.errors import ConfigError
from epaxos.topology.cells import UNITS_US

ONE_WAY: Final = re.compile(r"(?<![a-z])(?:(?:one|1)[\W_]?way|owd|rtt ?/ ?2|half.(?:rtt|round.?trips?))(?![a-z])")
ROUND_TRIP: Final = re.compile(r"(?<!half.)(?:rtt|round[\W_]?trip)(?! ?/ ?2)")
DELAY: Final = re.compile(r"(?<![a-z])delays?(?![a-z])")
BANDWIDTH: Final = re.compile(r"(?:bit|byte|[kmg]i? ?b)s?/s|[kmg]bps|bandwidth")
OTHER_MEASURE: Final = re.compile(r"(?<![a-z])(?:jitter|loss|lost|count|hops|km|[ms]dev|std(?:d?ev)?)(?![a-z])")

_NAMES: Final = {"rtt", "rtts", "round", "trip", "trips", "roundtrip", "latency", "latencies"}
_MEDIANS: Final = {"p50", "median"}
_MIDDLES: Final = {*_MEDIANS, "avg", "average", "mean"}
_EXTREME: Final = re.compile(r"(?<![a-z])(?:min|max|minimum|maximum|p(?!50)[0-9]+)(?![a-z])")
_KNOWN: Final = {*_NAMES, *_MIDDLES, "ping", "delay", "time", "times", "from", "to", "in", "unit", "units"}

_UNIT: Final = "|".join([*UNITS_US, "ns", "nsecs?", "nanos", "nanoseconds?"])
_SCALE: Final = re.compile(rf"(?:[(\[]|\b(?:in|of|x|units?:?) ?)[0-9][0-9.,/]* ?(?:{_UNIT})(?=[)\]]|$)", re.IGNORECASE)
"""A multiple of a unit, as in `rtt (0.1 ms)`."""
_NO_UNIT: Final = re.compile(r"\bUS\b|\bus-[a-z]|\w['’/]s\b|\b[0-9][0-9.,]* ?\w+")
"""A country, a cloud's region, a possessive, a rate, and a time of its own as in "1 s apart"."""
_COUNTRY: Final = re.compile(r"\bUS\b")
_PLURAL: Final = re.compile(r"\w\(s\)", re.IGNORECASE)


class Text(NamedTuple):
    """Words in a file."""

    line: int
    """0 if the line is not known."""
    words: str

    def refusal(self, why: str) -> ConfigError:
        """Return the error that names this text."""
        return ConfigError(f"line {self.line}: " * bool(self.line) + f"{self.words!r} {why}")


def says(title: str, *patterns: re.Pattern[str]) -> bool:
    """True if one of the patterns is found in the title."""
    return any(pattern.search(_spaced(title).lower()) for pattern in patterns)


def _spaced(title: str) -> str:
    """Return a title with spaces between its words, which JSON often joins: `oneWayMs` becomes `one Way Ms`."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", " ", title)


def _words(title: str) -> list[str]:
    return re.findall(r"[^\W_]+", _spaced(title).lower())


def is_understood(title: str) -> bool:
    """True if the title speaks only of round trips, and has at most one unit, as its last word."""
    *first, last = _words(title) or [""]
    return _KNOWN.issuperset(first) and (last in _KNOWN or last in UNITS_US) and not _COUNTRY.search(title)


def time_column(titles: Mapping[int, str]) -> int:
    """Return the position of the round trips among columns of numbers. Raises ConfigError if it would be a guess."""
    if len(titles) == 1:
        return min(titles)
    times = {at: {*_words(title)} for at, title in titles.items() if not says(title, ONE_WAY, BANDWIDTH, OTHER_MEASURE)}
    typical = {at: words for at, words in times.items() if not says(titles[at], _EXTREME)}
    found = list(times) if len(times) == 1 else _marked(typical)
    if len(found) != 1 or not is_understood(titles[found[0]]):
        listed = ", ".join(repr(titles[at]) for at in (times if len(times) > 1 else titles))
        raise ConfigError(f"the round trips could be in the columns {listed}: keep one of them")
    return found[0]


def _marked(columns: Mapping[int, set[str]]) -> list[int]:
    """Return the columns whose words claim the round trips. A median goes before a mean, and a name before a unit."""

    def having(words: Iterable[str]) -> list[int]:
        return [at for at, own in columns.items() if not own.isdisjoint(words)]

    claims = having([*_NAMES, *_MIDDLES, *UNITS_US, "ping"])
    if middles := having(_MIDDLES):
        return (having(_MEDIANS) or middles) if middles == claims else claims
    if having(_NAMES):
        return having(_NAMES)
    # Beside an unknown column, `time_ms` or `seconds` may be the time of the measurement.
    return claims if all(columns[at] <= {"ping", "ms"} for at in claims) else []


def stated_unit(titles: Iterable[Text], longest: float) -> int | None:
    """Return the microseconds of the unit that the understood titles name, or None. Raises ConfigError.

    `longest` is the largest number without a unit of its own.
    """
    understood = [(_words(each.words)[-1], each) for each in titles if is_understood(each.words)]
    stating = {UNITS_US[last]: each for last, each in understood if last in UNITS_US}
    if not stating:
        return None
    (unit_us, first), *others = stating.items()
    if others:
        raise first.refusal(f"and {others[0][1].words!r} name different units: correct one")
    if longest >= 1 and _PLURAL.search(first.words):
        raise first.refusal("may be a plural, or mean seconds: write 'rtt (ms)' or 'rtt (s)'")
    return unit_us


def refuse_stray_units(texts: Iterable[Text]) -> None:
    """Raise ConfigError if a text seems to name another unit than ms, in a table that states no unit."""
    for text in texts:
        spaced = _spaced(text.words)
        is_about_times = not _NAMES.isdisjoint(_words(spaced)) and is_understood(_COUNTRY.sub("", spaced))
        words = _words(spaced if is_about_times else _NO_UNIT.sub(" ", spaced))
        others = [word for word in words if re.fullmatch(_UNIT, word) and UNITS_US.get(word) != 1_000]
        if others or _SCALE.search(spaced):
            raise text.refusal("may name a unit: give the round trips a title such as 'rtt (ms)' or 'rtt (us)'")
