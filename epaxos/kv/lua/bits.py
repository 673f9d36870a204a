"""The table `bit`: operations on 32 bits, with results that have a sign."""

import struct
from collections.abc import Callable
from functools import reduce
from operator import and_, or_, xor
from typing import Final

from epaxos.kv.lua.arguments import need_int, need_number
from epaxos.kv.lua.run import Run, Value
from epaxos.kv.lua.values import Function

_ALL: Final = 0xFFFFFFFF


def _bits(run: Run, name: bytes, arguments: list[Value], at: int) -> int:
    """Return an argument as 32 bits, rounded to the nearest integer."""
    run.surcharge(5)
    return run.rules.pick(low_bits)(need_number(name, arguments, at))


def low_bits(value: float) -> int:
    """Return the low bits of the mantissa once the units are its last place. Redis does so for any size of number."""
    return int.from_bytes(struct.pack("<d", value + 1.5 * 2**52)[:4], "little") if value == value else 0


def _signed(bits: int) -> list[Value]:
    bits &= _ALL
    return [float(bits - (1 << 32) if bits >> 31 else bits)]


def _folded(name: bytes, operate: Callable[[int, int], int]) -> Function:
    def fold(run: Run, arguments: list[Value]) -> list[Value]:
        first = _bits(run, name, arguments, 0)
        return _signed(reduce(operate, [_bits(run, name, arguments, at) for at in range(1, len(arguments))], first))

    return fold


def _shifted(name: bytes, operate: Callable[[int, int], int]) -> Function:
    def shift(run: Run, arguments: list[Value]) -> list[Value]:
        return _signed(operate(_bits(run, name, arguments, 0), _bits(run, name, arguments, 1) & 31))

    return shift


def tobit(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the lowest 32 bits."""
    return _signed(_bits(run, b"tobit", arguments, 0))


def bnot(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the opposite of all bits."""
    return _signed(~_bits(run, b"bnot", arguments, 0))


def bswap(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the bytes in the opposite order."""
    return _signed(int.from_bytes(_bits(run, b"bswap", arguments, 0).to_bytes(4, "little"), "big"))


def tohex(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the bits as hexadecimal digits."""
    bits, digits = _bits(run, b"tohex", arguments, 0), max(min(need_int(b"tohex", arguments, 1, 8), 8), -8)
    text = b"%08x" % bits
    return [text[8 - abs(digits) :].upper() if digits < 0 else text[8 - digits :]]


FUNCTIONS: Final[dict[bytes, Function]] = {
    b"arshift": _shifted(b"arshift", lambda a, n: (a - (1 << 32) if a >> 31 else a) >> n),
    b"band": _folded(b"band", and_),
    b"bnot": bnot,
    b"bor": _folded(b"bor", or_),
    b"bswap": bswap,
    b"bxor": _folded(b"bxor", xor),
    b"lshift": _shifted(b"lshift", lambda a, n: a << n),
    b"rol": _shifted(b"rol", lambda a, n: a << n | a >> 32 - n),
    b"ror": _shifted(b"ror", lambda a, n: a >> n | a << 32 - n),
    b"rshift": _shifted(b"rshift", lambda a, n: a >> n),
    b"tobit": tobit,
    b"tohex": tohex,
}
