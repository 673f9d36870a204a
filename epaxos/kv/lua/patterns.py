"""The patterns of Lua.

A pattern is read once into items. Matching goes back and forth like any such search, so its time can explode with the
length of the text: every attempt is counted as a step.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from epaxos.kv.lua.run import Exhausted, FixedBound, LuaError, Run, Value

MAX_CAPTURES: Final = 32
MAX_DEPTH: Final = 200
"""The most captures and repetitions of a pattern."""
_KEPT_BYTES: Final = 256
"""Longer patterns are read each time."""

_OPEN, _CLOSE, _POSITION, _BACK, _BALANCED, _FRONTIER, _END, _ONE, _ANY, _FEW, _MAYBE, _SOME = range(12)


def _mask(codes: Iterable[int]) -> int:
    """Return a set of bytes as a number, in which each of them has a byte of its own."""
    return sum(1 << 8 * code for code in codes)


def _table(mask: int) -> bytes:
    return mask.to_bytes(256, "little")


_DIGITS: Final = _mask(b"0123456789")
_LOWER: Final = _mask(range(ord("a"), ord("z") + 1))
_UPPER: Final = _mask(range(ord("A"), ord("Z") + 1))
_EVERY: Final = _mask(range(256))
_CLASSES: Final = {
    ord("a"): _LOWER | _UPPER,
    ord("c"): _mask((*range(32), 127)),
    ord("d"): _DIGITS,
    ord("l"): _LOWER,
    ord("p"): _mask(range(33, 127)) - _LOWER - _UPPER - _DIGITS,
    ord("s"): _mask(b" \t\n\v\f\r"),
    ord("u"): _UPPER,
    ord("w"): _LOWER | _UPPER | _DIGITS,
    ord("x"): _DIGITS | _mask(b"abcdefABCDEF"),
    ord("z"): _mask((0,)),
}
_LITERALS: Final = [_table(_mask((code,))) for code in range(256)]
_DOT: Final = _table(_EVERY)
_REPEATS: Final = {b"*": _ANY, b"+": _SOME, b"-": _FEW, b"?": _MAYBE}


class Item(NamedTuple):
    """One item of a pattern."""

    kind: int
    fits: bytes
    """For each byte, 1 if it fits the item."""
    number: int
    """The number of a capture, or the two delimiters of `%b`."""


class Pattern(NamedTuple):
    """A pattern, ready to match."""

    items: list[Item]
    anchored: bool
    """True if it begins with `^`."""
    captures: int


def read(run: Run, text: bytes) -> Pattern:
    """Return a pattern. Raises LuaError if it is malformed."""
    run.work(1 + len(text))
    run.surcharge(8 + 2 * len(text))
    pattern = _kept(text) if len(text) <= _KEPT_BYTES else _read(text)
    if len(text) > MAX_DEPTH and _depth(pattern) > MAX_DEPTH:
        raise FixedBound("a pattern is too complex") if run.stops_at_bounds else LuaError(b"pattern too complex")
    return pattern


def _depth(pattern: Pattern) -> int:
    return pattern.captures + sum(item.kind in _REPEATS.values() for item in pattern.items)


def _read(text: bytes) -> Pattern:
    """Return a pattern. See `read`."""
    reader = _Reader(text)
    anchored = text[:1] == b"^"
    at = int(anchored)
    while at < len(text):
        at = reader.item(at)
    if reader.opened:
        raise LuaError(b"unfinished capture")
    return Pattern(reader.items, anchored, reader.captures)


class _Reader:
    """Reads a pattern item by item."""

    def __init__(self, text: bytes) -> None:
        self._text = text
        self.items: list[Item] = []
        self.captures = 0
        self.opened: list[int] = []
        """The captures that are not closed yet."""

    def item(self, at: int) -> int:
        """Read the item at that place. Return where the next one begins."""
        text = self._text
        char, following = text[at : at + 1], text[at + 1 : at + 2]
        if char == b"(":
            return self._open(at, is_position=following == b")")
        if char == b")":
            if not self.opened:
                raise LuaError(b"invalid pattern capture")
            return self._add(_CLOSE, self.opened.pop(), at + 1)
        if char == b"$" and not following:
            return self._add(_END, 0, at + 1)
        if char == b"%" and (following.isdigit() or following in (b"b", b"f")):
            return self._special(at, following)
        fits, at = _single(text, at)
        kind = _REPEATS.get(text[at : at + 1], _ONE)
        return self._add(kind, 0, at + (kind != _ONE), fits)

    def _add(self, kind: int, number: int, end: int, fits: bytes = _DOT) -> int:
        self.items.append(Item(kind, fits, number))
        return end

    def _open(self, at: int, *, is_position: bool) -> int:
        if self.captures == MAX_CAPTURES:
            raise LuaError(b"too many captures")
        self.captures += 1
        if is_position:
            return self._add(_POSITION, self.captures - 1, at + 2)
        self.opened.append(self.captures - 1)
        return self._add(_OPEN, self.captures - 1, at + 1)

    def _special(self, at: int, letter: bytes) -> int:
        """Read a reference to a capture, `%b` or `%f`."""
        text = self._text
        if letter == b"f":
            if text[at + 2 : at + 3] != b"[":
                raise LuaError(b"missing '[' after '%f' in pattern")
            fits, end = _single(text, at + 2)
            return self._add(_FRONTIER, 0, end, fits)
        if letter == b"b":
            if at + 3 >= len(text):
                raise LuaError(b"unbalanced pattern")
            return self._add(_BALANCED, text[at + 2] << 8 | text[at + 3], at + 4)
        number = int(letter) - 1
        if not 0 <= number < self.captures or number in self.opened:
            raise LuaError(b"invalid capture index")
        return self._add(_BACK, number, at + 2)


_kept = lru_cache(maxsize=256)(_read)


def _single(text: bytes, at: int) -> tuple[bytes, int]:
    """Return the bytes that one position of a pattern allows, and where its description ends."""
    if text[at] == ord("."):
        return _DOT, at + 1
    if text[at] == ord("%"):
        return _table(_escaped(text, at + 1)), at + 2
    return _set(text, at + 1) if text[at] == ord("[") else (_LITERALS[text[at]], at + 1)


def _escaped(text: bytes, at: int) -> int:
    if at >= len(text):
        raise LuaError(b"malformed pattern (ends with '%')")
    fits = _CLASSES.get(text[at] | 0x20) if text[at : at + 1].isalpha() else None
    if fits is None:
        return 1 << 8 * text[at]
    return _EVERY - fits if text[at : at + 1].isupper() else fits


def _set(text: bytes, at: int) -> tuple[bytes, int]:
    """Return what a set in brackets allows, and where it ends. `at` is after its opening."""
    inverted = text[at : at + 1] == b"^"
    at += inverted
    first, fits = at, 0
    while text[at : at + 1] != b"]" or at == first:
        if at >= len(text):
            raise LuaError(b"malformed pattern (missing ']')")
        if text[at] == ord("%"):
            fits |= _escaped(text, at + 1)
            at += 2
        elif text[at + 1 : at + 2] == b"-" and text[at + 2 : at + 3] not in (b"]", b""):
            fits |= (_EVERY << 8 * text[at]) & (_EVERY >> 8 * (255 - text[at + 2]))
            at += 3
        else:
            fits |= 1 << 8 * text[at]
            at += 1
    return _table(_EVERY - fits if inverted else fits), at + 1


class Matcher:
    """One pattern and one text."""

    def __init__(self, run: Run, pattern: Pattern, text: bytes) -> None:
        self._run = run
        self._items = pattern.items
        self._anchored = pattern.anchored
        self._text = text
        self._starts = [0] * pattern.captures
        self._ends = [0] * pattern.captures
        """The captures. An end of -1 marks a position."""

    def search(self, at: int) -> tuple[int, int] | None:
        """Return the beginning and the end of the first match from `at` on."""
        for start in range(at, at + 1 if self._anchored else len(self._text) + 1):
            end = self.match(start)
            if end >= 0:
                return start, end
        return None

    def match(self, at: int) -> int:
        """Return the end of the match that begins at `at`, or -1."""
        return self._match(at, 0)

    def _match(self, at: int, number: int) -> int:
        """Match the items from `number` on."""
        run, text, items = self._run, self._text, self._items
        while number < len(items):
            run.steps -= 2
            if run.steps < 0:
                raise Exhausted("it takes too many steps")
            kind, fits, which = items[number]
            number += 1
            if kind == _ONE:
                if at >= len(text) or not fits[text[at]]:
                    return -1
                at += 1
            elif kind in (_ANY, _SOME):
                return self._most(at, number, fits, 1 if kind == _SOME else 0)
            elif kind == _FEW:
                return self._fewest(at, number, fits)
            elif kind == _MAYBE:
                if at < len(text) and fits[text[at]]:
                    end = self._match(at + 1, number)
                    if end >= 0:
                        return end
            elif kind == _OPEN:
                return self._capture(self._starts, which, at, number)
            elif kind == _CLOSE:
                return self._capture(self._ends, which, at, number)
            else:
                at = self._match_special(at, kind, fits, which)
                if at < 0:
                    return -1
        return at

    def _match_special(self, at: int, kind: int, fits: bytes, which: int) -> int:
        text = self._text
        if kind == _END:
            return at if at == len(text) else -1
        if kind == _POSITION:
            self._starts[which], self._ends[which] = at, -1
            return at
        if kind == _FRONTIER:
            before, here = text[at - 1] if at else 0, text[at] if at < len(text) else 0
            return at if fits[here] and not fits[before] else -1
        if kind == _BALANCED:
            return self._balanced(at, which >> 8, which & 0xFF)
        captured = text[self._starts[which] : self._ends[which]]
        self._run.work(len(captured) // 64)
        return at + len(captured) if text.startswith(captured, at) else -1

    def _capture(self, places: list[int], which: int, at: int, number: int) -> int:
        """Set one end of a capture, and take it back if the rest does not match."""
        before, places[which] = places[which], at
        end = self._match(at, number)
        if end < 0:
            places[which] = before
        return end

    def _horizon(self, at: int) -> int:
        """Return the end of the text, or the place at which a scan from `at` has used up all steps."""
        return min(len(self._text), at + 4 * (self._run.steps + 1))

    def _most(self, at: int, number: int, fits: bytes, least: int) -> int:
        text, stop = self._text, at
        last = self._horizon(at)
        while stop < last and fits[text[stop]]:
            stop += 1
        self._run.work((stop - at) // 4)
        if number == len(self._items):
            return stop if stop - at >= least else -1
        for end in range(stop, at + least - 1, -1):
            found = self._match(end, number)
            if found >= 0:
                return found
        return -1

    def _fewest(self, at: int, number: int, fits: bytes) -> int:
        while True:
            found = self._match(at, number)
            if found >= 0:
                return found
            if at >= len(self._text) or not fits[self._text[at]]:
                return -1
            self._run.work(2)
            at += 1

    def _balanced(self, at: int, opening: int, closing: int) -> int:
        text, depth = self._text, 1
        if at >= len(text) or text[at] != opening:
            return -1
        for place in range(at + 1, self._horizon(at)):
            if text[place] == closing:
                depth -= 1
                if not depth:
                    self._run.work((place - at) // 4)
                    return place + 1
            elif text[place] == opening:
                depth += 1
        self._run.work((len(text) - at) // 4)
        return -1

    def captures(self, start: int, end: int, *, whole: bool = True) -> list[Value]:
        """Return the captures of a match, or the `whole` of it if the pattern has none."""
        if not self._starts and whole:
            kept = self._text[start:end]
            self._run.make(len(kept))
            return [kept]
        return [self._captured(which) for which in range(len(self._starts))]

    def _captured(self, which: int) -> Value:
        start, end = self._starts[which], self._ends[which]
        if end < 0:
            return start + 1.0
        self._run.make(end - start)
        return self._text[start:end]
