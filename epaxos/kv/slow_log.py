"""The commands that have kept this replica busy, for SLOWLOG. No result of a command depends on it.

Every replica runs every write, so a slow write of any site is in the log of each. A slow read is only where it ran.
"""

import itertools
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from epaxos.command import WHOLE, Command
from epaxos.kv.commands.operations import Misfit, unpack_args
from epaxos.kv.commands.registry import OPERATIONS
from epaxos.kv.commands.within import inner
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.scripting.scripts import WITH_LIMIT

SLOW_US: Final = 10_000
"""A command that runs this long is logged. This value and the next three are the defaults of Redis."""
ENTRIES_MAX: Final = 128
WORDS_MAX: Final = 32
WORD_BYTES_MAX: Final = 128

_SCRIPTS: Final = frozenset((Op.EVAL, Op.EVAL_RO, Op.EVALSHA, Op.EVALSHA_RO))


class Slow(NamedTuple):
    """One slow command."""

    number: int
    at_s: int
    """When it ended, in seconds since 1970."""
    took_us: int
    words: list[bytes]
    address: bytes
    """That of the client, like `name`. Both are empty for a replicated command, which does not carry them."""
    name: bytes


class SlowLog:
    """The latest slow commands. `entries` has the newest first."""

    def __init__(self) -> None:
        self.entries: deque[Slow] = deque(maxlen=ENTRIES_MAX)
        self._numbers = itertools.count()

    def add(self, command: Command, took_us: int) -> None:
        """Log a command that the state machine has run."""
        self.add_words(_words(command), took_us, b"", b"")

    def add_words(self, words: Sequence[bytes], took_us: int, address: bytes, name: bytes) -> None:
        """Log a command of the client with this address and name."""
        if len(words) > WORDS_MAX:
            words = [*words[: WORDS_MAX - 1], b"... (%d more arguments)" % (len(words) - WORDS_MAX + 1)]
        cut = list(map(_cut, words))
        self.entries.appendleft(Slow(next(self._numbers), int(time.time()), took_us, cut, address, _cut(name)))


def _words(command: Command) -> list[bytes]:
    """Return the name and the keys of a command, or the arguments of a script or of KEYS.

    The replicated form does not keep the other words as the client has sent them. A malformed command may seem slow
    too, when the process was not scheduled. If this raised, that replica would stop.
    """
    first = command[0]
    if first.op == Op.WITHIN:
        with suppress(Misfit):
            first = inner(first)
    name = OPERATIONS[first.op].name.encode() if first.op in OPERATIONS else b"unknown"
    if first.op in _SCRIPTS or first.op == Op.KEYS:
        words = unpack_args(first.payload) or []
        return [name, *(words[:-1] if first.flags & WITH_LIMIT else words)]
    return [name, *dict.fromkeys(entry.key for entry in command if not entry.flags & WHOLE)]


def _cut(word: bytes) -> bytes:
    more = len(word) - WORD_BYTES_MAX
    return word if more <= 0 else b"%b... (%d more bytes)" % (word[:WORD_BYTES_MAX], more)
