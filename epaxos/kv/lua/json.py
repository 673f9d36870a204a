"""The table `cjson`."""

import re
from typing import Final

from epaxos.kv.lua import values
from epaxos.kv.lua.arguments import bad_argument, need_string
from epaxos.kv.lua.numbers import INF, parse, show
from epaxos.kv.lua.run import BYTES_A_STEP, ENTRY_BYTES, TABLE_OBJECTS, LuaError, Run, Value
from epaxos.kv.lua.values import NULL, Function, Table

MAX_DEPTH: Final = 1000
_SPARSE_SAFE: Final = 10
_SPARSE_RATIO: Final = 2
"""A list of more than 10 places may have one nil for each value."""

_VALUE_STEPS: Final = 8
"""The work of reading or writing a value or an escaped character."""

_ESCAPED_BYTES: Final = bytes((*range(32), 127)) + b'"\\/'
_ESCAPED: Final = re.compile(rb'[\0-\x1f"\\/\x7f]')
_SHORT: Final = {b"b": b"\b", b"f": b"\f", b"n": b"\n", b"r": b"\r", b"t": b"\t", b'"': b'"', b"\\": b"\\", b"/": b"/"}
_ESCAPES: Final = {
    **{bytes((code,)): b"\\u%04x" % code for code in (*range(32), 127)},
    **{char: b"\\" + letter for letter, char in _SHORT.items()},
}


def encode(run: Run, arguments: list[Value]) -> list[Value]:
    """Return a value as JSON."""
    if len(arguments) != 1:
        raise bad_argument(b"encode", 0, b"expected 1 argument")
    parts: list[bytes] = []
    _encode(run, arguments[0], parts, 0)
    run.make(sum(map(len, parts)))
    return [b"".join(parts)]


def _encode(run: Run, value: Value, parts: list[bytes], depth: int) -> None:
    run.work(_VALUE_STEPS)
    if type(value) is bytes:
        parts.append(_quoted(run, value))
    elif type(value) is float:
        parts.append(_number(value))
    elif isinstance(value, Table):
        if depth == MAX_DEPTH:
            raise LuaError(b"Cannot serialise, excessive depth (%d)" % (depth + 1))
        _encode_table(run, value, parts, depth + 1)
    elif value is None or value is NULL:
        parts.append(b"null")
    elif type(value) is bool:
        parts.append(b"true" if value else b"false")
    else:
        raise LuaError(b"Cannot serialise %b: type not supported" % values.type_name(value))


def _quoted(run: Run, text: bytes) -> bytes:
    run.make(len(text))
    run.work(_VALUE_STEPS * (len(text) - len(text.translate(None, _ESCAPED_BYTES))))
    return b'"' + _ESCAPED.sub(lambda found: _ESCAPES[found.group()], text) + b'"'


def _number(value: float) -> bytes:
    if value != value or abs(value) == INF:
        raise LuaError(b"Cannot serialise number: must not be NaN or Inf")
    return show(value)


def _encode_table(run: Run, table: Table, parts: list[bytes], depth: int) -> None:
    items = table.items(run)
    size = list_size(items)
    if size > max(_SPARSE_SAFE, _SPARSE_RATIO * len(items)):
        raise LuaError(b"Cannot serialise table: excessively sparse array")
    if size > 0:
        for at in range(1, size + 1):
            parts.append(b"," if at > 1 else b"[")
            _encode(run, table.get(float(at)), parts, depth)
        parts.append(b"]")
        return
    between = b"{"
    for key, value in items:
        if type(key) not in (bytes, float):
            raise LuaError(b"Cannot serialise %b: table key must be a number or string" % values.type_name(key))
        parts += (between, _quoted(run, key) if type(key) is bytes else b'"' + _number(key) + b'"', b":")
        _encode(run, value, parts, depth)
        between = b","
    parts.append(b"}" if items else b"{}")


def list_size(items: list[tuple[Value, Value]]) -> int:
    """Return the highest place if all keys are places of a list, or 0."""
    highest = 0.0
    for key, _ in items:
        if type(key) is not float or not 0 < key < 2.0**53 or key != int(key):
            return 0
        highest = max(highest, key)
    return int(highest)


# ------------------------------------------------------------------------------------------------------------- decoding

_SPACE: Final = re.compile(rb"[ \t\r\n]*")
_NUMBER: Final = re.compile(rb"[-+]?(?:inf(?:inity)?|nan)|[-+0-9][-+0-9.xa-f]{0,256}", re.IGNORECASE)
_PLAIN: Final = re.compile(rb'[^"\\]*')
_UNICODE: Final = re.compile(rb"u([0-9a-fA-F]{4})")
_WORDS: Final = {b"true": True, b"false": False, b"null": NULL}
_WORD: Final = re.compile(rb"true|false|null")
_SIGNS: Final = {
    b"{": b"T_OBJ_BEGIN",
    b"}": b"T_OBJ_END",
    b"[": b"T_ARR_BEGIN",
    b"]": b"T_ARR_END",
    b",": b"T_COMMA",
    b":": b"T_COLON",
    b'"': b"T_STRING",
    b"": b"T_END",
}


def decode(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the value of a JSON text."""
    if len(arguments) != 1:
        raise bad_argument(b"decode", 0, b"expected 1 argument")
    reader = _Reader(run, need_string(b"decode", arguments, 0))
    value = reader.value(0)
    if reader.sign():
        raise reader.expected(b"the end")
    return [value]


def match_number(text: bytes, at: int) -> re.Match[bytes] | None:
    """Match the characters of a number. As in Redis, `NaN` and `Infinity` are numbers."""
    return _NUMBER.match(text, at)


class _Reader:
    def __init__(self, run: Run, text: bytes) -> None:
        self._run = run
        self._text = text
        self._number = run.rules.pick(match_number)
        run.surcharge(len(text) // BYTES_A_STEP)
        self._at = 0

    def sign(self) -> bytes:
        """Return the next character that is not a space, or nothing at the end."""
        found = _SPACE.match(self._text, self._at)
        assert found is not None
        self._at = found.end()
        return self._text[self._at : self._at + 1]

    def expected(self, what: bytes) -> LuaError:
        """Return the error for what comes next."""
        found = _SIGNS.get(self.sign()) or (b"T_NUMBER" if self._number(self._text, self._at) else b"invalid token")
        return LuaError(b"Expected %b but found %b at character %d" % (what, found, self._at + 1))

    def value(self, depth: int) -> Value:
        """Return the value that comes next."""
        self._run.make(ENTRY_BYTES)
        self._run.work(_VALUE_STEPS)
        sign = self.sign()
        if sign == b'"':
            return self._string()
        if sign in (b"{", b"["):
            if depth == MAX_DEPTH:
                raise LuaError(b"Found too many nested data structures (%d)" % (depth + 1))
            self._at += 1
            self._run.create(TABLE_OBJECTS)
            return self._object(depth + 1) if sign == b"{" else self._array(depth + 1)
        word = _WORD.match(self._text, self._at)
        found = word or self._number(self._text, self._at)
        value = None if found is None else _WORDS[found.group()] if word else parse(found.group())
        if found is None or value is None:
            raise self.expected(b"value")
        self._at = found.end()
        return value

    def _array(self, depth: int) -> Value:
        array: list[Value] = []
        if self.sign() == b"]":
            self._at += 1
            return Table()
        while True:
            array.append(self.value(depth))
            if self._ends(b"]", b"comma or array end"):
                return Table(array)

    def _ends(self, end: bytes, what: bytes) -> bool:
        """Take a comma or the end of a list or object. Return True for the end."""
        sign = self.sign()
        if sign not in (b",", end) or not sign:
            raise self.expected(what)
        self._at += 1
        return sign == end

    def _object(self, depth: int) -> Value:
        table = Table()
        if self.sign() == b"}":
            self._at += 1
            return table
        while True:
            if self.sign() != b'"':
                raise self.expected(b"object key string")
            key = self._string()
            if self.sign() != b":":
                raise self.expected(b"colon")
            self._at += 1
            table.set(self._run, key, self.value(depth))
            if self._ends(b"}", b"comma or object end"):
                return table

    def _string(self) -> bytes:
        start, parts = self._at, list[bytes]()
        self._at += 1
        while True:
            plain = _PLAIN.match(self._text, self._at)
            assert plain is not None
            parts.append(plain.group())
            self._at = plain.end()
            if self._at >= len(self._text):
                raise LuaError(b"Expected value but found unexpected end of string at character %d" % (self._at + 1))
            if self._text[self._at] == ord('"'):
                break
            parts.append(self._escaped())
        self._at += 1
        self._run.make(self._at - start)
        return b"".join(parts)

    def _escaped(self) -> bytes:
        self._run.work(_VALUE_STEPS)
        letter = self._text[self._at + 1 : self._at + 2]
        if letter in _SHORT:
            self._at += 2
            return _SHORT[letter]
        start = self._at
        code = self._code()
        if code is not None and 0xD800 <= code < 0xDC00 and self._text[self._at : self._at + 1] == b"\\":
            low = self._code()
            code = None if low is None or not 0xDC00 <= low < 0xE000 else 0x10000 + (code - 0xD800 << 10) + low - 0xDC00
        if code is None or 0xD800 <= code < 0xE000:
            kind = b"unicode escape" if letter == b"u" else b"escape"
            raise LuaError(b"Expected value but found invalid %b code at character %d" % (kind, start + 1))
        return chr(code).encode()

    def _code(self) -> int | None:
        found = _UNICODE.match(self._text, self._at + 1)
        if found is None:
            return None
        self._at = found.end()
        return int(found[1], 16)


FUNCTIONS: Final[dict[bytes, Function]] = {b"decode": decode, b"encode": encode}
