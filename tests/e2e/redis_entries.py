"""Random commands on streams, with ids of their own: both servers have to give entries the same ones."""

from collections.abc import Callable
from random import Random
from typing import Final

Words = tuple[bytes, ...]

_ODD_IDS: Final = (
    *(b"-", b"+", b"$", b">", b"0", b"0-0", b"0-1", b"", b"x", b"1-1-1", b"5-", b"-5", b"+7-+1", b" 3- 4", b"1--05"),
    *(b"18446744073709551616-0", b"7-18446744073709551615", b"(", b"(-", b"(+", b"(0-0", b"*-1", b"*-*", b"9" * 128),
)
_GROUPS: Final = (b"g", b"g", b"g", b"other", b"\x00g", b"none")
_CONSUMERS: Final = (b"alice", b"alice", b"bob", b"", b"carol \xff")
_IDLE: Final = (b"0", b"0", b"0", b"-1", b"5000000", b"99999999999999", b"x")
"""Idle times that no pause of a test comes near."""


class Entries:
    """Commands whose ids grow from seed to seed."""

    def __init__(self, seed: int, rng: Random, key: Callable[[], bytes], word: Callable[[], bytes]) -> None:
        self._ms = 1 + seed * 1_000
        self._rng = rng
        self._key = key
        self._word = word

    def next(self) -> Words:
        """One more command."""
        make = self._rng.choice(
            (
                *([self._add] * 8),
                *([self._read] * 5),
                *([self._read_for_group] * 8),
                *([self._group] * 4),
                *([self._acknowledge] * 2),
                *([self._claim] * 4),
                *([self._take_over] * 2),
                *([self._pending] * 3),
                *([self._remove] * 3),
                *([self._describe] * 4),
            )
        )
        return make()

    # -- words

    def _id(self) -> bytes:
        """An id near the last ones."""
        if self._rng.random() < 0.04:
            return self._rng.choice(_ODD_IDS)
        ms = self._ms - self._rng.choice((0, 0, 1, 1, 2, 3, 5, 8, 20))
        return b"%d" % ms if self._rng.random() < 0.1 else b"%d-%d" % (ms, self._rng.choice((0, 0, 0, 1)))

    def _edge(self, least: bytes) -> bytes:
        """An end of an interval."""
        if self._rng.random() < 0.4:
            return least
        return b"(" + self._id() if self._rng.random() < 0.2 else self._id()

    def _ids(self, most: int = 4) -> Words:
        return tuple(self._id() for _ in range(self._rng.randint(1, most)))

    def _count(self) -> Words:
        if self._rng.random() < 0.5:
            return ()
        return (b"COUNT", self._rng.choice((b"0", b"1", b"1", b"2", b"3", b"10", b"-1", b"x")))

    def _maybe(self, *words: bytes, chance: float = 0.3) -> Words:
        return words if self._rng.random() < chance else ()

    def _trim(self) -> Words:
        """Options that trim, in both servers alike: `~` is only there where nothing would go."""
        how = self._rng.random()
        if how < 0.5:
            exact = self._maybe(b"=")
            if self._rng.random() < 0.5:
                return (b"MAXLEN", *exact, self._rng.choice((b"3", b"6", b"12", b"12", b"-1", b"x")))
            return (b"MinId", *exact, self._id())
        if how < 0.8:
            near = self._rng.choice(((b"maxlen", b"~", b"5000"), (b"minid", b"~", b"0-1")))
            return (*near, *self._maybe(b"limit", self._rng.choice((b"0", b"7", b"-7", b"x"))))
        wrong = (b"maxlen", b"3", b"minid", b"3"), (b"maxlen", b"3", b"limit", b"2"), (b"limit", b"2"), (b"maxlen",)
        return self._rng.choice(wrong)

    # -- commands

    def _add(self) -> Words:
        self._ms += self._rng.choice((0, 0, 1, 1, 1, 2))
        id_ = self._rng.choice((b"%d-*", b"%d-*", b"%d", b"%d-0", b"%d-1")) % self._ms
        if self._rng.random() < 0.05:
            id_ = self._id()
        pairs = tuple(self._word() for _ in range(2 * self._rng.randint(1, 3)))
        trim = self._trim() if self._rng.random() < 0.15 else ()
        return (b"xadd", self._key(), *self._maybe(b"nomkstream", chance=0.1), *trim, id_, *pairs)

    def _read(self) -> Words:
        how = self._rng.random()
        if how < 0.2:
            return (b"xlen", self._key())
        if how < 0.5:
            return (b"xrange", self._key(), self._edge(b"-"), self._edge(b"+"), *self._count())
        if how < 0.7:
            return (b"xrevrange", self._key(), self._edge(b"+"), self._edge(b"-"), *self._count())
        return (b"xread", *self._count(), *self._block(), *self._maybe(b"noack", chance=0.03), *self._streams(b"$"))

    def _block(self) -> Words:
        """An option to wait, but not for long."""
        return self._maybe(b"block", b"1" if self._rng.random() < 0.9 else self._rng.choice((b"-1", b"x")), chance=0.1)

    def _streams(self, new: bytes) -> Words:
        keys = tuple(self._key() for _ in range(self._rng.choice((1, 1, 1, 2, 3))))
        ids = tuple(new if self._rng.random() < 0.5 else self._id() for _ in keys)
        return (b"STREAMS", *keys, *ids[: len(ids) if self._rng.random() < 0.97 else -1])

    def _read_for_group(self) -> Words:
        group = (b"group", self._rng.choice(_GROUPS), self._rng.choice(_CONSUMERS))
        options = (*self._count(), *self._block(), *self._maybe(b"NOACK", chance=0.15))
        return (b"xreadgroup", *group, *options, *self._streams(b">"))

    def _group(self) -> Words:
        key, group, how = self._key(), self._rng.choice(_GROUPS), self._rng.random()
        id_ = self._rng.choice((b"0", b"0", b"$", self._id()))
        read = self._maybe(b"entriesread", self._rng.choice((b"0", b"3", b"-1", b"-2", b"x")), chance=0.2)
        if how < 0.6:
            return (b"xgroup", b"CREATE", key, group, id_, *self._maybe(b"mkstream", chance=0.7), *read)
        if how < 0.75:
            return (b"xgroup", b"setid", key, group, id_, *read)
        if how < 0.8:
            return (b"xgroup", b"destroy", key, group)
        name = self._rng.choice((b"createconsumer", b"createconsumer", b"delconsumer", b"Nosuch"))
        return (b"xgroup", name, key, group, self._rng.choice(_CONSUMERS))

    def _acknowledge(self) -> Words:
        return (b"xack", self._key(), self._rng.choice(_GROUPS), *self._ids(6))

    def _claim(self) -> Words:
        options = (
            *self._maybe(b"force"),
            *self._maybe(b"JUSTID"),
            *self._maybe(b"retrycount", self._rng.choice((b"0", b"7", b"-1", b"x")), chance=0.2),
            *self._maybe(b"idle", self._rng.choice((b"0", b"7500000", b"-1", b"x")), chance=0.2),
            *self._maybe(b"time", self._rng.choice((b"5", b"-5", b"99999999999999", b"x")), chance=0.1),
            *self._maybe(b"lastid", self._id(), chance=0.1),
            *self._maybe(b"foo", chance=0.03),
        )
        who = (self._rng.choice(_GROUPS), self._rng.choice(_CONSUMERS), self._rng.choice(_IDLE))
        return (b"xclaim", self._key(), *who, *self._ids(6), *options)

    def _take_over(self) -> Words:
        who = (self._rng.choice(_GROUPS), self._rng.choice(_CONSUMERS), self._rng.choice(_IDLE))
        return (b"xautoclaim", self._key(), *who, self._edge(b"0"), *self._count(), *self._maybe(b"justid"))

    def _pending(self) -> Words:
        key, group = self._key(), self._rng.choice(_GROUPS)
        if self._rng.random() < 0.3:
            return (b"xpending", key, group)
        idle = self._maybe(b"IDLE", self._rng.choice(_IDLE))
        count = self._rng.choice((b"1", b"2", b"10", b"10", b"0", b"-1", b"x"))
        consumer = self._maybe(self._rng.choice(_CONSUMERS))
        return (b"xpending", key, group, *idle, self._edge(b"-"), self._edge(b"+"), count, *consumer)

    def _remove(self) -> Words:
        how = self._rng.random()
        if how < 0.6:
            return (b"xdel", self._key(), *self._ids(3))
        if how < 0.8:
            return (b"xtrim", self._key(), *self._trim())
        added = self._maybe(b"entriesadded", self._rng.choice((b"100", b"2", b"-1", b"x")))
        return (b"xsetid", self._key(), self._id(), *added, *self._maybe(b"MAXDELETEDID", self._id()))

    def _describe(self) -> Words:
        key, how = self._key(), self._rng.random()
        if how < 0.35:
            return (b"xinfo", b"groups", key)
        if how < 0.6:
            return (b"xinfo", b"consumers", key, self._rng.choice(_GROUPS))
        return (b"xinfo", b"STREAM", key, *self._rng.choice(((), (b"full",), (b"full", *self._count()), (b"fool",))))
