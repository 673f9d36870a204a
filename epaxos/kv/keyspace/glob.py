"""Patterns of keys, as in KEYS and SCAN MATCH: `*`, `?`, `[a-z]`, `[^a]`; after `\\` a character means itself.

The stars cut a pattern into parts of fixed length. The earliest match of each part is the best, so nothing backtracks.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection
from functools import cached_property
from operator import itemgetter
from typing import Final

from epaxos.kv.keyspace.budget import Budget

_STAR, _ANY, _OPEN, _CLOSE, _ESCAPE, _TO = b"*?[]\\-"
_LITERAL: Final = tuple(b"\\x%02x" % byte for byte in range(256))
_WILDCARD: Final = re.compile(rb"[*?[\\]")
_STEPS_A_BYTE: Final = 16
"""The work of compiling a pattern."""
_COMPARED_A_STEP: Final = 128
_CACHED_BYTES: Final = 1024
"""A longer pattern does not stay in the cache of `re`, which bounds the number of its entries only."""


class Glob:
    """A pattern. As in Redis, the empty text matches only the empty pattern and a single star."""

    def __init__(self, pattern: bytes) -> None:
        self._pattern = pattern
        self._parts = _parts(pattern)
        self._least = sum(map(len, self._parts))
        inner = self._parts[1:-1]
        self.span = max((1 if _is_literal(part) else len(part) for part in inner), default=1)
        """The most comparisons for a byte of the text. The search for a part without `?` and classes is linear."""

    @cached_property
    def _compiled(self) -> list[re.Pattern[bytes]]:
        found = [re.compile(b"".join(part), re.DOTALL) for part in self._parts]
        if len(self._pattern) > _CACHED_BYTES:
            re.purge()
        return found

    def steps(self, texts: Collection[bytes]) -> int:
        """Return the most work of matching these texts."""
        return len(texts) * (len(self._parts) // 4) + sum(map(len, texts)) * self.span // _COMPARED_A_STEP

    def matches(self, text: bytes) -> bool:
        """True if the whole text matches."""
        if not text or len(text) < self._least:
            return self._pattern in (b"", b"*")
        parts = self._compiled
        if len(parts) == 1:
            return parts[0].fullmatch(text) is not None
        found, end = parts[0].match(text), len(text) - len(self._parts[-1])
        for part in parts[1:-1]:
            if found is None:
                break
            found = part.search(text, found.end(), end)
        return found is not None and parts[-1].match(text, end) is not None

    def select(self, texts: list[bytes]) -> list[bytes]:
        """Return the matches among sorted texts. A text that lacks a literal part of the pattern costs little."""
        prefix = _WILDCARD.split(self._pattern, 1)[0]
        beginning = itemgetter(slice(len(prefix)))
        texts = texts[bisect_left(texts, prefix) : bisect_right(texts, prefix, key=beginning)]
        for part, compiled in zip(self._parts[1:], self._compiled[1:], strict=True):
            if part and _is_literal(part):
                texts = list(filter(compiled.search, texts))
        return list(filter(self.matches, texts))


def matcher(pattern: bytes) -> Callable[[bytes], bool]:
    """Return a function that tells whether a text matches `pattern`."""
    return Glob(pattern).matches


def matching(budget: Budget, pattern: bytes, texts: Collection[bytes]) -> list[bytes]:
    """Return the texts that match. Raises Refusal if that could exceed the budget."""
    budget.work(len(texts) + len(pattern) * _STEPS_A_BYTE)
    if pattern == b"*":
        return list(texts)
    glob = Glob(pattern)
    budget.work(glob.steps(texts))
    return list(filter(glob.matches, texts))


def _is_literal(part: list[bytes]) -> bool:
    return all(each[0] == _ESCAPE for each in part)


def _parts(pattern: bytes) -> list[list[bytes]]:
    """Return the parts around the stars. Each has a regular expression for every byte that it matches."""
    parts: list[list[bytes]] = [[]]
    at = 0
    while at < len(pattern):
        byte = pattern[at]
        if byte == _STAR:
            if parts[-1] or len(parts) == 1:
                parts.append([])
        elif byte == _ANY:
            parts[-1].append(b".")
        elif byte == _OPEN:
            fits, at = _class(pattern, at + 1)
            parts[-1].append(fits)
        else:
            if byte == _ESCAPE and at + 1 < len(pattern):
                at += 1
            parts[-1].append(_LITERAL[pattern[at]])
        at += 1
    return parts


def _class(pattern: bytes, at: int) -> tuple[bytes, int]:
    """Return the expression and the last position of the class at `at`. Its closing bracket may be missing."""
    inverted = pattern[at : at + 1] == b"^"
    at += inverted
    fits = bytearray()
    while at < len(pattern) and pattern[at] != _CLOSE:
        if pattern[at] == _ESCAPE and at + 1 < len(pattern):
            at += 1
            fits += _LITERAL[pattern[at]]
        elif at + 2 < len(pattern) and pattern[at + 1] == _TO:
            # Bytes from 0x80 come before all others, as in Redis on most machines.
            low, high = sorted((pattern[at], pattern[at + 2]), key=lambda byte: byte ^ 0x80)
            fits += _LITERAL[low] + (b"-" if low <= high else b"-\xff\0-") + _LITERAL[high]
            at += 2
        else:
            fits += _LITERAL[pattern[at]]
        at += 1
    if not fits:
        return (b"." if inverted else b"[^\0-\xff]"), at
    return b"[%b%b]" % (b"^" * inverted, bytes(fits)), at
