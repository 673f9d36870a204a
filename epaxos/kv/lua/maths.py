"""The table `math`, without the trigonometric functions: no script needs them, and C libraries differ on them."""

import math
from typing import Final

from epaxos.kv.lua import numbers
from epaxos.kv.lua.arguments import bad_argument, need_int, need_number
from epaxos.kv.lua.run import Run, Value
from epaxos.kv.lua.values import POWER_STEPS, Function

_MULTIPLIER: Final = 0x5DEECE66D
_INCREMENT: Final = 0xB
_SEED: Final = 0x330E
_STATE_BITS: Final = 48
"""The generator of POSIX's `lrand48`, which Redis has, too."""
_RANDOM_MAX: Final = (1 << 31) - 1


def floor(run: Run, arguments: list[Value]) -> list[Value]:
    """Round down."""
    return [numbers.floor(need_number(b"floor", arguments, 0))]


def ceil(run: Run, arguments: list[Value]) -> list[Value]:
    """Round up."""
    return [-numbers.floor(-need_number(b"ceil", arguments, 0))]


def abs_(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the number without its sign."""
    return [abs(need_number(b"abs", arguments, 0))]


def max_(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the largest number."""
    run.surcharge(2 * len(arguments))
    found = need_number(b"max", arguments, 0)
    for at in range(1, len(arguments)):
        value = need_number(b"max", arguments, at)
        found = max(found, value)
    return [found]


def min_(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the smallest number."""
    run.surcharge(2 * len(arguments))
    found = need_number(b"min", arguments, 0)
    for at in range(1, len(arguments)):
        value = need_number(b"min", arguments, at)
        found = min(found, value)
    return [found]


def sqrt(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the square root."""
    value = need_number(b"sqrt", arguments, 0)
    return [math.sqrt(value) if value >= 0 else numbers.NAN]


def pow_(run: Run, arguments: list[Value]) -> list[Value]:
    """Return a power."""
    run.work(POWER_STEPS)
    exponent = need_number(b"pow", arguments, 1)  # checked first, as in Redis
    return [numbers.power(need_number(b"pow", arguments, 0), exponent)]


def exp(run: Run, arguments: list[Value]) -> list[Value]:
    """Return e to a power."""
    run.work(POWER_STEPS)
    return [numbers.exp(need_number(b"exp", arguments, 0))]


def log(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the natural logarithm."""
    run.work(POWER_STEPS)
    return [numbers.log(need_number(b"log", arguments, 0))]


def log10(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the logarithm to base 10."""
    run.work(POWER_STEPS)
    return [numbers.log10(need_number(b"log10", arguments, 0))]


def fmod(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the remainder with the sign of the dividend."""
    b, a = need_number(b"fmod", arguments, 1), need_number(b"fmod", arguments, 0)
    return [numbers.NAN if a != a or abs(a) == numbers.INF or not b else math.fmod(a, b)]


def modf(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the whole part and the fraction."""
    fraction, whole = math.modf(need_number(b"modf", arguments, 0))
    return [whole, fraction]


def frexp(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the mantissa and the exponent."""
    mantissa, exponent = math.frexp(need_number(b"frexp", arguments, 0))
    return [mantissa, float(exponent)]


def ldexp(run: Run, arguments: list[Value]) -> list[Value]:
    """Return a number times a power of 2."""
    value, exponent = need_number(b"ldexp", arguments, 0), need_int(b"ldexp", arguments, 1)
    try:
        return [math.ldexp(value, max(min(exponent, 10_000), -10_000))]
    except OverflowError:
        return [math.copysign(numbers.INF, value)]


def deg(run: Run, arguments: list[Value]) -> list[Value]:
    """Return radians as degrees."""
    return [need_number(b"deg", arguments, 0) / (math.pi / 180.0)]


def rad(run: Run, arguments: list[Value]) -> list[Value]:
    """Return degrees as radians."""
    return [need_number(b"rad", arguments, 0) * (math.pi / 180.0)]


def random(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the next number of a sequence that is the same at every replica."""
    if run.random is None:
        run.random = run.rules.pick(first_state)(run)
    run.random = (run.random * _MULTIPLIER + _INCREMENT) % (1 << _STATE_BITS)
    fraction = (run.random >> _STATE_BITS - 31) % _RANDOM_MAX / _RANDOM_MAX
    if not arguments:
        return [fraction]
    low = need_int(b"random", arguments, 0) if len(arguments) > 1 else 1
    high = need_int(b"random", arguments, len(arguments) > 1)
    if low > high:
        raise bad_argument(b"random", int(len(arguments) > 1), b"interval is empty")
    return [float(math.floor(fraction * (high - low + 1)) + low)]


def first_state(run: Run) -> int:
    """Return the state of the generator before a script has used it."""
    seed: int = run.host.seed()
    return seed % (1 << _STATE_BITS)


def randomseed(run: Run, arguments: list[Value]) -> list[Value]:
    """Begin another sequence."""
    run.random = seeded(need_int(b"randomseed", arguments, 0))
    return []


def seeded(seed: int) -> int:
    """Return the state of the generator for a seed."""
    return (seed & 0xFFFFFFFF) << 16 | _SEED


FUNCTIONS: Final[dict[bytes, Function]] = {
    b"abs": abs_,
    b"ceil": ceil,
    b"deg": deg,
    b"exp": exp,
    b"floor": floor,
    b"fmod": fmod,
    b"frexp": frexp,
    b"ldexp": ldexp,
    b"log": log,
    b"log10": log10,
    b"max": max_,
    b"min": min_,
    b"mod": fmod,
    b"modf": modf,
    b"pow": pow_,
    b"rad": rad,
    b"random": random,
    b"randomseed": randomseed,
    b"sqrt": sqrt,
}
