"""The table `string`."""

import re
from typing import Final, NamedTuple

from epaxos.kv.lua import values
from epaxos.kv.lua.arguments import MISSING, bad_argument, need_int, need_number, need_string
from epaxos.kv.lua.numbers import INF, show, to_int
from epaxos.kv.lua.patterns import Matcher, Pattern, read
from epaxos.kv.lua.run import BYTES_A_STEP, FUNCTION_OBJECTS, LuaError, Run, Value
from epaxos.kv.lua.values import Function, Table

_SPECIAL: Final = re.compile(rb"[\^$*+?.(\[%-]")
"""Matches the special characters that make a text a pattern."""


def _range(name: bytes, arguments: list[Value], size: int, first: int, last: int) -> tuple[int, int]:
    """Return the part of a string that arguments 1 and 2 mean, from 0."""
    start, end = need_int(name, arguments, 1, first), need_int(name, arguments, 2, last)
    start = max(start + size + 1 if start < 0 else start, 1)
    end = min(end + size + 1 if end < 0 else end, size)
    return start - 1, max(end, start - 1)


def sub(run: Run, arguments: list[Value]) -> list[Value]:
    """Return a part of a string."""
    text = need_string(b"sub", arguments, 0)
    need_int(b"sub", arguments, 1)
    start, end = _range(b"sub", arguments, len(text), 1, -1)
    run.make(max(end - start, 0))
    return [text[start:end]]


def byte(run: Run, arguments: list[Value]) -> list[Value]:
    """Return characters as numbers."""
    text = need_string(b"byte", arguments, 0)
    first = need_int(b"byte", arguments, 1, 1)
    start, end = _range(b"byte", arguments, len(text), 1, first)
    if end - start > 8_000:
        raise LuaError(b"string slice too long")
    run.work(max(end - start, 0) // 4)
    run.surcharge(max(end - start, 0) // 2)
    return [float(each) for each in text[start:end]]


def char(run: Run, arguments: list[Value]) -> list[Value]:
    """Return numbers as characters."""
    run.surcharge(2 * len(arguments))
    codes = [need_int(b"char", arguments, at) for at in range(len(arguments))]
    for at, code in enumerate(codes):
        if not 0 <= code <= 255:
            raise bad_argument(b"char", at, b"invalid value")
    return [bytes(codes)]


def len_(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the length."""
    return [float(len(need_string(b"len", arguments, 0)))]


def lower(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the string in lower case."""
    text = need_string(b"lower", arguments, 0)
    run.make(len(text))
    return [text.lower()]


def upper(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the string in upper case."""
    text = need_string(b"upper", arguments, 0)
    run.make(len(text))
    return [text.upper()]


def reverse(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the string backwards."""
    text = need_string(b"reverse", arguments, 0)
    run.make(len(text))
    return [text[::-1]]


def rep(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the string several times."""
    text, times = need_string(b"rep", arguments, 0), max(need_int(b"rep", arguments, 1), 0)
    run.make(len(text) * times)
    return [text * times]


# ------------------------------------------------------------------------------------------------------------- patterns


def _start(name: bytes, arguments: list[Value], size: int) -> int:
    first = need_int(name, arguments, 2, 1)
    return min(max(first + size if first < 0 else first - 1, 0), size)


def find(run: Run, arguments: list[Value]) -> list[Value]:
    """Return where a pattern matches, and its captures."""
    text, pattern = need_string(b"find", arguments, 0), need_string(b"find", arguments, 1)
    at = _start(b"find", arguments, len(text))
    run.surcharge(len(pattern) // 32)
    if (len(arguments) > 3 and values.is_true(arguments[3])) or not _SPECIAL.search(pattern):
        run.work((len(text) - at) * (1 + len(pattern) // 8) // BYTES_A_STEP)
        place = text.find(pattern, at)
        return [None] if place < 0 else [place + 1.0, float(place + len(pattern))]
    matcher = Matcher(run, read(run, pattern), text)
    found = matcher.search(at)
    return [None] if found is None else [found[0] + 1.0, float(found[1]), *matcher.captures(*found, whole=False)]


def match(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the captures of a pattern."""
    text, pattern = need_string(b"match", arguments, 0), need_string(b"match", arguments, 1)
    matcher = Matcher(run, read(run, pattern), text)
    found = matcher.search(_start(b"match", arguments, len(text)))
    return [None] if found is None else matcher.captures(*found)


def read_unanchored(run: Run, pattern: bytes) -> Pattern:
    """Return the pattern of `gmatch`, in which `^` is a character like any other."""
    return read(run, b"%" + pattern if pattern.startswith(b"^") else pattern)


def gmatch(run: Run, arguments: list[Value]) -> list[Value]:
    """Return a function that gives one match after the other."""
    text, pattern = need_string(b"gmatch", arguments, 0), need_string(b"gmatch", arguments, 1)
    run.create(FUNCTION_OBJECTS)
    matcher, at = Matcher(run, run.rules.pick(read_unanchored)(run, pattern), text), 0

    def following(run: Run, arguments: list[Value]) -> list[Value]:
        nonlocal at
        found = matcher.search(at) if at <= len(text) else None
        if found is None:
            at = len(text) + 1
            return [None]
        at = found[1] + (found[0] == found[1])
        return matcher.captures(*found)

    return [following]


def gsub(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the string with matches replaced, and their number."""
    text, pattern = need_string(b"gsub", arguments, 0), need_string(b"gsub", arguments, 1)
    by = arguments[2] if len(arguments) > 2 else None
    if isinstance(by, float):
        by = values.to_string(by)
    if not isinstance(by, bytes | Table) and values.type_name(by) != b"function":
        raise bad_argument(b"gsub", 2, b"string/function/table expected")
    most = need_int(b"gsub", arguments, 3, len(text) + 1)
    read_pattern = read(run, pattern)
    matcher = Matcher(run, read_pattern, text)
    parts: list[bytes] = []
    at = count = 0
    while count < most:
        run.work(4)
        end = matcher.match(at)
        if end >= 0:
            count += 1
            parts.append(_replacement(run, by, matcher, text, at, end))
        if end > at:
            at = end
        elif at < len(text):
            parts.append(text[at : at + 1])
            at += 1
        else:
            break
        if read_pattern.anchored:
            break
    parts.append(text[at:])
    run.make(sum(map(len, parts)))
    return [b"".join(parts), float(count)]


def _replacement(run: Run, by: Value, matcher: Matcher, text: bytes, start: int, end: int) -> bytes:
    if isinstance(by, bytes):
        run.surcharge(len(by) // 256)
        return _fill(run, by, matcher, text, start, end) if b"%" in by else by
    captures = matcher.captures(start, end)
    found = (
        values.index(run, by, captures[0]) if isinstance(by, Table) else values.first(values.call(run, by, captures))
    )
    if found is None or found is False:
        return text[start:end]
    shown = values.to_string(found)
    if shown is None:
        raise LuaError(b"invalid replacement value (a %b)" % values.type_name(found))
    return shown


def _fill(run: Run, by: bytes, matcher: Matcher, text: bytes, start: int, end: int) -> bytes:
    """Return a replacement with its captures, `%0` to `%9`, filled in."""
    captures = matcher.captures(start, end)
    run.surcharge(4 + 2 * by.count(b"%"))
    head, *parts = by.split(b"%")
    whole = text[start:end]
    found = [head]
    following = iter(parts)
    for part in following:
        if not part:  # `%%`
            found += (b"%", next(following, b""))
        elif not part[:1].isdigit():
            found.append(part)
        elif part[:1] == b"0":
            found += (whole, part[1:])
        else:
            number = int(part[:1]) - 1
            if number >= len(captures):
                raise LuaError(b"invalid capture index")
            found += (values.to_string(captures[number]) or b"", part[1:])
    run.make(sum(map(len, found)))
    return b"".join(found)


# --------------------------------------------------------------------------------------------------------------- format

_LONG: Final = 100
"""Shorter strings end at a NUL in `%s`, as they do in Redis."""
_OPTION: Final = re.compile(rb"%([-+ #0]{0,6})(\d{0,3})(\.\d{0,3})?(.?)", re.DOTALL)
_QUOTED: Final = {b"\\": b"\\\\", b'"': b'\\"', b"\n": b"\\\n", b"\r": b"\\r", b"\0": b"\\000"}


class Option(NamedTuple):
    """One `%…` of a template, in its parts."""

    flags: bytes
    width: bytes
    precision: bytes
    """With its point, or empty."""
    kind: bytes

    def fill(self, value: float | bytes) -> bytes:
        """Return a value as Python formats it."""
        return (b"%" + b"".join(self)) % value


def format_(run: Run, arguments: list[Value]) -> list[Value]:
    """Return a text with values filled in."""
    template = need_string(b"format", arguments, 0)
    parts: list[bytes] = []
    run.surcharge(len(template) // 256 + 3 * template.count(b"%"))
    at, number = 0, 0
    while (place := template.find(b"%", at)) >= 0:
        parts.append(template[at:place])
        found = _OPTION.match(template, place)
        assert found is not None
        flags, width, precision, kind = found.groups()
        at = found.end()
        if kind == b"%" and at == place + 2:
            parts.append(b"%")
            continue
        if len(flags) > 5:
            raise LuaError(b"invalid format (repeated flags)")
        if len(width) > 2 or len(precision or b"") > 3:
            raise LuaError(b"invalid format (width or precision too long)")
        number += 1
        if number >= len(arguments):
            raise bad_argument(b"format", number, MISSING)
        part = _format_one(run, arguments, number, Option(flags, width, precision or b"", kind))
        run.work(8)
        run.make(len(part))
        parts.append(part)
    parts.append(template[at:])
    run.make(sum(map(len, parts)))
    return [b"".join(parts)]


def _format_one(run: Run, arguments: list[Value], at: int, option: Option) -> bytes:
    kind = option.kind
    if kind and kind in b"diuoxXeEfgG":
        run.surcharge(values.CONVERSION_STEPS)
        return run.rules.pick(format_number)(option, need_number(b"format", arguments, at))
    if kind == b"c":
        return option.fill(need_int(b"format", arguments, at) & 0xFF).partition(b"\0")[0]
    if kind == b"s":
        text = need_string(b"format", arguments, at)
        is_long = len(text) >= _LONG and not option.precision
        return text if is_long else option.fill(text[:_LONG].partition(b"\0")[0])
    if kind == b"q":
        text = need_string(b"format", arguments, at)
        run.surcharge(len(text) // 8)
        for plain, quoted in _QUOTED.items():
            text = text.replace(plain, quoted)
        return b'"%b"' % text
    raise LuaError(b"invalid option '%%%b' to 'format'" % kind)


def format_number(option: Option, value: float) -> bytes:
    """Return a number as C formats it."""
    flags, width, precision, kind = option
    plus = b"+" if b"+" in flags else b" " if b" " in flags else b""
    if kind in b"eEfgG":
        if abs(value) < INF:
            return option.fill(value)
        text = (plus if value > 0 else b"") + show(value)
    else:
        if kind in b"di":
            number = to_int(value)
            prefix = b"-" if number < 0 else plus
        else:
            number = (int(min(value, 2.0**64)) if value > 0 else to_int(value)) % (1 << 64)
            prefix = b"0x" if number and b"#" in flags and kind in b"xX" else b""
        digits = ((b"%" + kind) % abs(number)).lstrip(b"0").zfill(int(precision[1:] or 0) if precision else 1)
        if kind == b"o" and b"#" in flags and not digits.startswith(b"0"):
            prefix = b"0"
        if b"0" in flags and b"-" not in flags and not precision:
            digits = digits.zfill(int(width or 0) - len(prefix))
        text = prefix + digits
    return Option(flags, width, b"", b"s").fill(text.upper() if kind.isupper() else text)


FUNCTIONS: Final[dict[bytes, Function]] = {
    b"byte": byte,
    b"char": char,
    b"find": find,
    b"format": format_,
    b"gfind": gmatch,
    b"gmatch": gmatch,
    b"gsub": gsub,
    b"len": len_,
    b"lower": lower,
    b"match": match,
    b"rep": rep,
    b"reverse": reverse,
    b"sub": sub,
    b"upper": upper,
}
