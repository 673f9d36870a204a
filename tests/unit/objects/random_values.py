"""Random types, and random values of them and of all built-in types."""

# ruff: noqa: PYI024  # the tests make named tuples at run time

import enum
from collections import Counter, OrderedDict, deque, namedtuple
from dataclasses import field, fields, is_dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath
from uuid import UUID

from tests.support.sources import interpreted

CONVERTERS = {PurePosixPath: (str, PurePosixPath)}
SIZES = (0, 1, 7, 23, 24, 95, 255, 256, 65_535, 65_536)
ZONES = (None, UTC, timezone(timedelta(hours=1)), timezone(timedelta(minutes=-90), "odd"))


def random_types(rng):
    """Return enums, named tuples and dataclasses."""
    kinds = []
    for number in range(rng.randint(2, 6)):
        name, names = f"Kind{number}", rng.sample("abcdef", rng.randint(1, 4))
        defaults = [field(default=rng.choice([0, None, "", False])) for _ in names[1:-1]] + [
            field(default_factory=list)
        ]
        match rng.randrange(3):
            case 0:
                kinds.append(rng.choice([enum.Enum, enum.IntEnum, enum.StrEnum, enum.Flag])(name, names))
            case 1:
                kinds.append(namedtuple(name, names, defaults=[0] * rng.randrange(2)))
            case _:
                rows = [names[0], *zip(names[1:], [object] * 3, defaults, strict=False)]
                kinds.append(make_dataclass(name, rows, frozen=rng.random() < 0.5, slots=rng.random() < 0.5))
    return kinds


def random_key(rng):
    """Return a value that can be hashed."""
    return rng.choice(
        [
            lambda: rng.choice([None, True, False, "", 0]),
            lambda: rng.choice([1, -1]) * (1 << rng.choice([0, 4, 8, 16, 32, 63, 64, 200])) + rng.randint(-2, 2),
            lambda: rng.choice([0.5, -0.0, 1e300, float("inf"), rng.random()]),
            lambda: rng.choice("aé☀") * rng.choice(SIZES[:8]),
            lambda: rng.randbytes(rng.choice(SIZES if rng.random() < 0.05 else SIZES[:6])),
            lambda: rng.choice([Decimal("1.50"), Fraction(1, 3), UUID(int=rng.getrandbits(128)), timedelta(1, 2, 3)]),
            lambda: datetime(2026, 10, 25, 2, 30, tzinfo=rng.choice(ZONES), fold=rng.randrange(2)),
            lambda: rng.choice([date(2020, 2, 29), time(1, 2, tzinfo=rng.choice(ZONES), fold=rng.randrange(2))]),
            lambda: PurePosixPath(rng.choice("abc")),
            lambda: (rng.randrange(3), rng.choice("abc")),
        ]
    )()


def random_value(rng, kinds, depth=3):
    """Return any value."""
    if not depth or rng.random() < 0.25:
        return random_key(rng)
    keys = [random_key(rng) if rng.random() < 0.3 else rng.choice("abcdefgh") for _ in range(rng.randrange(4))]
    kind = rng.choice([list, tuple, deque, set, frozenset, dict, dict, OrderedDict, Counter, bytearray, *kinds])
    if kind in (set, frozenset, Counter):
        return kind(keys)
    if kind is bytearray:
        return bytearray(rng.randbytes(3))
    if issubclass(kind, enum.Enum):
        member = rng.choice(list(kind))
        return member | rng.choice(list(kind)) if issubclass(kind, enum.Flag) else member
    count = len(fields(kind)) if is_dataclass(kind) else len(getattr(kind, "_fields", keys))
    items = [random_value(rng, kinds, depth - 1) for _ in range(count)]
    if is_dataclass(kind):
        return kind(*items[: rng.randint(1, count)])
    if issubclass(kind, dict):
        return kind(zip(keys, items, strict=True))
    return kind(*items) if kind in kinds else kind(items)


def shown(value, seen=None):
    """Return all that a program can observe of a value, but the order of sets. With `seen`, also what is shared."""
    if seen is not None and isinstance(value, list | dict | deque | set | bytearray):
        if id(value) in seen:
            return seen[id(value)]
        seen[id(value)] = len(seen)
    if isinstance(value, set | frozenset):
        return type(value), sorted(map(repr, value))
    if is_dataclass(value):
        return type(value), [shown(getattr(value, each.name), seen) for each in fields(value)]
    if isinstance(value, dict):
        return type(value), [(repr(key), shown(item, seen)) for key, item in value.items()]
    if isinstance(value, list | tuple | deque):
        return type(value), [shown(item, seen) for item in value]
    return type(value), repr(value)


def by_items(forms):
    """Return an interpreted encoder that takes no short way through the fields of a record."""
    return interpreted("encoder").Encoder({kind: form._replace(fields=()) for kind, form in forms.items()}, TypeError)
