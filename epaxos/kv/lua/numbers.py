"""Numbers of Lua: IEEE doubles, with results that no C library decides."""

import math
import re
from decimal import MAX_EMAX, MIN_EMIN, ROUND_HALF_EVEN, Context, Decimal
from typing import Final

NAN: Final = math.nan
INF: Final = math.inf

_DECIMAL: Final = re.compile(rb"[ \t-\r]*([+-]?(?:\d++\.?\d*+|\.\d+)(?:[eE][+-]?\d+)?)[ \t-\r]*")
_HEX: Final = re.compile(
    rb"[ \t-\r]*([+-]?0[xX](?:[\da-fA-F]++\.?[\da-fA-F]*+|\.[\da-fA-F]+)(?:[pP][+-]?\d+)?)[ \t-\r]*"
)
_NAMED: Final = {b"inf": INF, b"infinity": INF, b"nan": NAN}
DIGITS_MAX: Final = 200
"""A longer number is none: long ones take time."""
ARGUMENT_DIGITS_MAX: Final = 400
"""The same for `tonumber` and arithmetic, which read a script's arguments. Clients write a double with up to 309 digits
before the point."""

_EXACT_MAX: Final = 1 << 53
_EXPONENT_MAX: Final = 1100
"""Powers of 2 and of e beyond this are infinite or 0."""
_CONTEXT: Final = Context(prec=60, rounding=ROUND_HALF_EVEN, Emin=MIN_EMIN, Emax=MAX_EMAX, traps=[])
"""Decimal numbers, whose functions are defined to the last digit."""
_exact: Final = Decimal.from_float
"""Unlike the constructor, it ignores the traps that an embedding program has set."""


def parse(text: bytes, digits_max: int = DIGITS_MAX) -> float | None:
    """Return the number that a string holds, or None."""
    text = text[: digits_max + 1].partition(b"\0")[0]  # where a number ends in C
    if len(text) > digits_max:
        return None
    if found := _DECIMAL.fullmatch(text):
        return float(found[1])
    if found := _HEX.fullmatch(text):
        return _from_hex(found[1])
    word = text.strip(b" \t\n\v\f\r").lower()
    sign = -1.0 if word[:1] == b"-" else 1.0
    value = _NAMED.get(word[1:] if word[:1] in (b"+", b"-") else word)
    return None if value is None else sign * value


def _from_hex(text: bytes) -> float:
    try:
        return float.fromhex(text.decode())
    except OverflowError:
        return -INF if text[:1] == b"-" else INF


def to_float(value: int) -> float:
    """Return the nearest double, or infinity."""
    try:
        return float(value)
    except OverflowError:
        return INF if value > 0 else -INF


def show(value: float) -> bytes:
    """Return a number as a string: `%.14g`. What is not a number has a sign, as on most machines."""
    return b"-nan" if value != value else b"%.14g" % value


def to_int(value: float) -> int:
    """Return the number without its fraction, as a C program on x86 converts it to 64 bits."""
    return int(value) if -(2.0**63) <= value < 2.0**63 else -(1 << 63)


def divide(a: float, b: float) -> float:
    """Return `a / b`."""
    if b:
        return a / b
    if not a or a != a or b != b:
        return NAN
    return math.copysign(INF, a) * math.copysign(1.0, b)


def modulo(a: float, b: float) -> float:
    """Return `a % b`, with the sign of `b`."""
    return a - floor(divide(a, b)) * b


def floor(value: float) -> float:
    """Round down. A zero keeps its sign."""
    if not abs(value) < _EXACT_MAX:
        return value
    return float(math.floor(value)) or math.copysign(0.0, value)


def is_integer(value: float) -> bool:
    """True for an integer of at most 53 bits."""
    return abs(value) < _EXACT_MAX and value == int(value)


def power(a: float, b: float) -> float:
    """Return `a ^ b`: exact for integers, else rounded from 60 digits."""
    if b == 0 or a == 1:
        return 1.0
    if a != a or b != b:
        return NAN
    if b == 0.5 and a >= 0:
        return math.sqrt(a)
    if a and is_integer(a) and is_integer(b) and 0 < b < _EXPONENT_MAX:
        overflows = (int(a).bit_length() - 1) * b > _EXPONENT_MAX
        return (-INF if a < 0 and b % 2 else INF) if overflows else to_float(int(a) ** int(b))
    size, odd = abs(a), is_integer(b) and int(b) % 2 == 1
    sign = -1.0 if odd and math.copysign(1.0, a) < 0 else 1.0
    if size in (0.0, INF) or abs(b) == INF:
        return 1.0 if size == 1 else sign * (INF if (size > 1) == (b > 0) else 0.0)
    if a < 0 and abs(b) < _EXACT_MAX and not is_integer(b):
        return NAN
    return sign * _exp(_CONTEXT.multiply(_CONTEXT.ln(_exact(size)), _exact(b)))


def _exp(exponent: Decimal) -> float:
    if exponent.copy_abs() > _EXPONENT_MAX:
        return INF if exponent > 0 else 0.0
    return float(_CONTEXT.exp(exponent))


def exp(value: float) -> float:
    """Return e to that power."""
    if value != value:
        return NAN
    if abs(value) == INF:
        return INF if value > 0 else 0.0
    return _exp(_exact(value))


def log(value: float) -> float:
    """Return the natural logarithm."""
    if not 0 < value < INF:
        return -INF if value == 0 else INF if value > 0 else NAN
    return float(_CONTEXT.ln(_exact(value)))


def log10(value: float) -> float:
    """Return the logarithm to base 10."""
    if not 0 < value < INF:
        return log(value)
    return float(_CONTEXT.log10(_exact(value)))
