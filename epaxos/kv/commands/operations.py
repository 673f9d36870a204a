"""The operations of the key-value machine, except the compiled ones on strings.

The keys of a command are those of its entries. Its other words are packed into the payload of the first entry.

A command that this release cannot run stops the replica (`unreadable`). With an error as its reply, replicas of two
releases would silently diverge, since the newer one executes it.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from epaxos._version import VERSION
from epaxos.command import OPTION_4, OPTIONS, Command, Entry
from epaxos.errors import MachineError
from epaxos.kv import replies
from epaxos.kv.keyspace.numbers import parse_i64
from epaxos.kv.keyspace.sorted_set import SortedSet
from epaxos.kv.keyspace.store import C, Refusal, Set, Store, T, refuse
from epaxos.storage.identity import FIRST_VERSION

TYPED: Final = OPTION_4
"""The reply may use types that only RESP3 has, because the client speaks it."""

NOT_AN_INTEGER: Final = b"value is not an integer or out of range"
OVERFLOW: Final = b"increment or decrement would overflow"
SYNTAX_ERROR: Final = b"syntax error"

ANY: Final = -1
"""The number of keys of an operation that takes one or more."""
TARGET_AND_ANY: Final = -2
"""The number of keys of an operation that takes a target and one or more others."""

_LENGTH: Final = struct.Struct("<I")


def pack_words(words: Iterable[bytes]) -> bytes:
    """Return words as one, each behind its length (u32)."""
    return b"".join(part for word in words for part in (_LENGTH.pack(len(word)), word))


def unpack_words(packed: bytes) -> list[bytes] | None:
    """Return the words of `pack_words`, or None for anything else."""
    words: list[bytes] = []
    at = 0
    while at < len(packed):
        if at + _LENGTH.size > len(packed):
            return None
        end = at + _LENGTH.size + int(_LENGTH.unpack_from(packed, at)[0])
        if end > len(packed):
            return None
        words.append(packed[at + _LENGTH.size : end])
        at = end
    return words


def unreadable(entry: Entry) -> MachineError:
    """Return the error for a command that this release never proposes. `entry` is its first."""
    return MachineError(
        f"the log has a command that epaxos {VERSION} cannot run (operation 0x{entry.op:02x}, flags "
        f"0x{entry.flags:02x}): a newer release has written it. Install that release here and start the replica again; "
        "it goes on where it stopped"
    )


class Misfit(Exception):
    """The words of a command are none that this release proposes."""


class Call(NamedTuple):
    """One command in its parts."""

    store: Store
    keys: list[bytes]
    words: list[bytes]
    """The words behind the name that are not keys."""
    typed: bool
    """True if the flag `TYPED` is set."""

    @property
    def key(self) -> bytes:
        """The first key."""
        return self.keys[0]

    def value(self, kind: type[T]) -> T:
        """Return the value of the key to look at, or an empty one. Raises Refusal for another type."""
        value = self.store.get(self.key, kind)
        return kind() if value is None else value

    def change(self, kind: type[C]) -> C:
        """Return the value of the key to change, or an empty one that is not stored. Raises Refusal likewise."""
        value = self.store.change(self.key, kind)
        return kind() if value is None else value

    def keep(self, result: Set | SortedSet) -> bytes:
        """Store a result under the first key, which goes if the result is empty. Return its length."""
        if result:
            self.store.put_new(self.key, result)
        else:
            self.store.drop(self.key)
        return replies.integer(len(result))

    def only(self, kind: type[C]) -> Call:
        """Return the call without the keys that have no value of this type."""
        return self._replace(keys=[key for key in self.keys if isinstance(self.store.values.get(key), kind)])

    def positive(self, at: int) -> int:
        """Return the word at that place as a number above zero. Raises Misfit."""
        value = parse_i64(self.words[at])
        if value is None or value < 1:
            raise Misfit
        return value

    def integer(self, at: int, otherwise: bytes = NOT_AN_INTEGER) -> int:
        """Return the word at that place as an integer. Raises Refusal."""
        value = parse_i64(self.words[at])
        if value is None:
            raise refuse(otherwise)
        return value


Function = Callable[[Call], bytes]


class Operation(NamedTuple):
    """The function that runs a command, and the number of words that it takes besides its name and keys."""

    run: Function
    words: int = 0
    """The exact number, or one less than a negative minimum: -1 allows any number, -2 one or more."""
    keys: int = 1
    """The exact number, or the negative of the least."""
    since: int = FIRST_VERSION
    """The cluster version that the operation came with. Below it, replicas refuse the command."""
    timed: bool = False
    """True if the operation needs the time of its batch."""
    tells: bool = False
    """True if the operation publishes a message."""

    def __call__(self, store: Store, command: Command) -> bytes:
        """Run the command. Raises MachineError for one of another form."""
        flags, words = command[0].flags, unpack_words(command[0].payload)
        if (
            words is None
            or not self._fits(len(words))
            or (len(command) != self.keys if self.keys > 0 else len(command) < -self.keys)
            or flags & OPTIONS & ~TYPED
        ):
            raise unreadable(command[0])
        typed = bool(flags & TYPED)
        try:
            return self.run(Call(store, [entry.key for entry in command], words, typed))
        except Refusal as refusal:
            return refusal.reply
        except Misfit:
            raise unreadable(command[0]) from None

    def _fits(self, words: int) -> bool:
        return words == self.words if self.words >= 0 else words >= -self.words - 1


def wrong_arity(name: str) -> Refusal:
    """Return the refusal for a wrong number of words."""
    return refuse(b"wrong number of arguments for '%b' command" % name.encode())
