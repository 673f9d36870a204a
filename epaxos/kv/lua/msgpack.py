"""The table `cmsgpack`."""

import struct
from typing import Final

from epaxos.kv.lua.arguments import bad_argument, need_string
from epaxos.kv.lua.json import list_size
from epaxos.kv.lua.numbers import INF
from epaxos.kv.lua.run import ENTRY_BYTES, TABLE_OBJECTS, LuaError, Run, Value
from epaxos.kv.lua.values import Function, Table

MAX_DEPTH: Final = 16
"""Deeper tables become nil, as in Redis."""
_UNPACKED_DEPTH: Final = 1000

_VALUE_STEPS: Final = 8

_NAN: Final = bytes.fromhex("cbfff8000000000000")
"""Every NaN, as Redis packs `0/0` on x86. The bits of a computed one depend on the processor and the Python build."""
_SINGLE_MAX: Final = float.fromhex("0x1.fffffep127")

_UNSIGNED: Final = ((0xCC, ">BB"), (0xCD, ">BH"), (0xCE, ">BI"), (0xCF, ">BQ"))
_SIGNED: Final = ((0xD0, ">Bb"), (0xD1, ">Bh"), (0xD2, ">Bi"), (0xD3, ">Bq"))
_SIZES: Final = {code: form for codes in (_UNSIGNED, _SIGNED) for code, form in codes}
_FLOATS: Final = {0xCA: ">Bf", 0xCB: ">Bd"}
_CONSTANTS: Final = {0xC0: None, 0xC2: False, 0xC3: True}
_STRINGS: Final = {0xC4: ">BB", 0xC5: ">BH", 0xC6: ">BI", 0xD9: ">BB", 0xDA: ">BH", 0xDB: ">BI"}
_TABLES: Final = {0xDC: ">BH", 0xDD: ">BI", 0xDE: ">BH", 0xDF: ">BI"}


def pack(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the values, packed one after the other."""
    if not arguments:
        raise bad_argument(b"pack", -1, b"MessagePack pack needs input.")
    parts: list[bytes] = []
    for value in arguments:
        _pack(run, value, parts, 0)
    run.make(sum(map(len, parts)))
    return [b"".join(parts)]


def _pack(run: Run, value: Value, parts: list[bytes], depth: int) -> None:
    run.work(_VALUE_STEPS)
    if type(value) is bytes:
        parts += (_head(len(value), 0xA0, 32, ((0xD9, ">BB"), (0xDA, ">BH"), (0xDB, ">BI"))), value)
    elif type(value) is float:
        parts.append(run.rules.pick(pack_number)(value))
    elif type(value) is bool:
        parts.append(b"\xc3" if value else b"\xc2")
    elif not isinstance(value, Table) or depth == MAX_DEPTH:
        parts.append(b"\xc0")
    else:
        items = value.items(run)
        if run.rules.pick(is_list)(items):
            parts.append(_head(len(items), 0x90, 16, ((0xDC, ">BH"), (0xDD, ">BI"))))
            for at in range(1, len(items) + 1):
                _pack(run, value.get(float(at)), parts, depth + 1)
            return
        parts.append(_head(len(items), 0x80, 16, ((0xDE, ">BH"), (0xDF, ">BI"))))
        for key, held in items:
            _pack(run, key, parts, depth + 1)
            _pack(run, held, parts, depth + 1)


def _head(size: int, short: int, short_max: int, forms: tuple[tuple[int, str], ...]) -> bytes:
    """Return the beginning of a string or table of this size."""
    if size < short_max:
        return bytes((short | size,))
    for code, form in forms:
        if size < 1 << 8 * (struct.calcsize(form) - 1):
            return struct.pack(form, code, size)
    raise LuaError(b"too large for MessagePack")


def is_list(items: list[tuple[Value, Value]]) -> bool:
    """True if a table with these keys is packed as an array."""
    return list_size(items) == len(items)


def pack_float(value: float) -> bytes:
    """Return a number in single precision if that is exact, else in double precision."""
    if _SINGLE_MAX < abs(value) < INF or struct.unpack(">f", struct.pack(">f", value))[0] != value:
        return struct.pack(">Bd", 0xCB, value)
    return struct.pack(">Bf", 0xCA, value)


def pack_number(value: float) -> bytes:
    """Return a number in its shortest form."""
    if value != value:
        return _NAN
    if not (value.is_integer() and -(2.0**63) <= value < 2.0**63):
        return pack_float(value)
    number = int(value)
    if -32 <= number < 128:
        return bytes((number & 0xFF,))
    for code, form in _UNSIGNED if number > 0 else _SIGNED:
        bits = 8 * (struct.calcsize(form) - 1)
        if number < 1 << bits and number >= -(1 << bits - 1):
            return struct.pack(form, code, number)
    raise AssertionError("an integer of a double fits 64 bits")


def unpack(run: Run, arguments: list[Value]) -> list[Value]:
    """Return all values that a string holds."""
    reader = _Reader(run, need_string(b"unpack", arguments, 0))
    found: list[Value] = []
    while reader.at < len(reader.data):
        if len(found) == 8_000:
            raise LuaError(b"too many results to unpack")
        found.append(reader.value(0))
    return found


class _Reader:
    def __init__(self, run: Run, data: bytes) -> None:
        self._run = run
        self.data = data
        self.at = 0

    def value(self, depth: int) -> Value:
        """Return the next value."""
        self._run.work(_VALUE_STEPS)
        self._run.make(ENTRY_BYTES)
        if depth > _UNPACKED_DEPTH:
            raise LuaError(b"Found too many nested data structures (%d)" % depth)
        if self.at >= len(self.data):
            raise LuaError(b"Missing bytes in input.")
        code = self.data[self.at]
        if code < 0x80 or code >= 0xE0:
            self.at += 1
            return float(code if code < 0x80 else code - 0x100)
        if code < 0xC0:
            self.at += 1
            return self._string(code & 0x1F) if code >= 0xA0 else self._table(code & 0x0F, depth, is_map=code < 0x90)
        if code in _CONSTANTS:
            self.at += 1
            return _CONSTANTS[code]
        if code in _STRINGS:
            return self._string(int(self._take(_STRINGS[code])))
        if code in _TABLES:
            return self._table(int(self._take(_TABLES[code])), depth, is_map=code >= 0xDE)
        form = _SIZES.get(code) or _FLOATS.get(code)
        if form is None:
            raise LuaError(b"Bad data format in input.")
        return float(self._take(form))

    def _take(self, form: str) -> float:
        size = struct.calcsize(form)
        if self.at + size > len(self.data):
            raise LuaError(b"Missing bytes in input.")
        self.at += size
        _, value = struct.unpack_from(form, self.data, self.at - size)
        return value  # type: ignore[no-any-return]  # the forms have numbers only

    def _string(self, size: int) -> bytes:
        if self.at + size > len(self.data):
            raise LuaError(b"Missing bytes in input.")
        self._run.make(size)
        self.at += size
        return self.data[self.at - size : self.at]

    def _table(self, size: int, depth: int, *, is_map: bool) -> Table:
        self._run.create(TABLE_OBJECTS)
        table = Table()
        for at in range(size):
            key = self.value(depth + 1) if is_map else at + 1.0
            table.set(self._run, key, self.value(depth + 1))
        return table


FUNCTIONS: Final[dict[bytes, Function]] = {b"pack": pack, b"unpack": unpack}
