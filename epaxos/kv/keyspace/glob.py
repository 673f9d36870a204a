"""Patterns of keys, as in KEYS and SCAN MATCH: `*`, `?`, `[a-z]`, `[^a]`; after `\\` a character means itself."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

_STAR: Final = ord("*")
_ANY: Final = ord("?")
_OPEN: Final = ord("[")
_CLOSE: Final = ord("]")
_ESCAPE: Final = ord("\\")
_TO: Final = ord("-")

_BITS: Final = tuple(1 << (byte ^ 0x80) for byte in range(256))
"""byte -> its bit in a set of bytes. Those from 0x80 come before all others, as in Redis on most machines."""
_EVERY_BYTE: Final = (1 << 256) - 1

_Step = int | None
"""The set of bytes that fit one position of a text. None stands for a star: any number of any bytes."""


def matcher(pattern: bytes) -> Callable[[bytes], bool]:
    """Return a function that tells whether a text matches `pattern`. Its time is bounded by the product of both
    lengths.

    As in Redis, the empty text matches only the empty pattern and a single star.
    """
    if pattern == b"*":
        return lambda text: True
    steps = _steps(pattern)
    return lambda text: _matches(steps, text) if text else not pattern


def _steps(pattern: bytes) -> list[_Step]:
    steps: list[_Step] = []
    at = 0
    while at < len(pattern):
        byte = pattern[at]
        if byte == _STAR:
            if not steps or steps[-1] is not None:
                steps.append(None)
        elif byte == _ANY:
            steps.append(_EVERY_BYTE)
        elif byte == _OPEN:
            fits, at = _class(pattern, at + 1)
            steps.append(fits)
        else:
            if byte == _ESCAPE and at + 1 < len(pattern):
                at += 1
            steps.append(_BITS[pattern[at]])
        at += 1
    return steps


def _class(pattern: bytes, at: int) -> tuple[int, int]:
    """Return (bytes that fit, position of its last byte) of the class that begins at `at`. Its closing bracket may be
    missing."""
    inverted = pattern[at : at + 1] == b"^"
    at += inverted
    fits = 0
    while at < len(pattern) and pattern[at] != _CLOSE:
        if pattern[at] == _ESCAPE and at + 1 < len(pattern):
            at += 1
            fits |= _BITS[pattern[at]]
        elif at + 2 < len(pattern) and pattern[at + 1] == _TO:
            low, high = sorted((_BITS[pattern[at]], _BITS[pattern[at + 2]]))
            fits |= 2 * high - low
            at += 2
        else:
            fits |= _BITS[pattern[at]]
        at += 1
    return (_EVERY_BYTE ^ fits if inverted else fits), at


def _matches(steps: list[_Step], text: bytes) -> bool:
    """Match a text. After a mismatch the last star takes one more byte, which is enough: earlier stars
    never need to."""
    step = at = 0
    star, resume = -1, 0
    while at < len(text):
        if step < len(steps):
            fits = steps[step]
            if fits is None:
                star, resume = step, at
                step += 1
                continue
            if fits & _BITS[text[at]]:
                step, at = step + 1, at + 1
                continue
        if star < 0:
            return False
        resume += 1
        step, at = star + 1, resume
    return all(each is None for each in steps[step:])
