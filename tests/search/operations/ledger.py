"""The model of the data: a list that clients append to, a lock that is never released, and one that gives tokens."""

from collections.abc import Mapping, Sequence
from typing import Any, Final, Protocol as Interface

import trio

from epaxos.client import ResponseError, Word
from epaxos.errors import ConfigError, EpaxosError, Rejected
from epaxos.kv.fencing import TAKE

TIMEOUT_S: Final = 2
"""The deadline of a client's command."""
READ: Final = ("LRANGE", "list", "0", "1000000")
DAMAGE: Final = "damage"
"""A key that no client writes."""
LOCK_MS: Final = 1_800_000
"""Longer than any seed, and shorter than the error of a wrong clock."""


class Violation(Exception):
    """A promise is broken. The message says which."""


def demand(condition: object, otherwise: str) -> None:
    """Raise Violation unless the condition holds."""
    if not condition:
        raise Violation(otherwise)


class Caller(Interface):
    """A client of one replica."""

    async def execute(self, *words: Word) -> Any:
        """See `Client.execute`."""


class Ledger:
    """The outcomes of all writes to one cluster. It begins with the `items`, and with tokens above `token`."""

    def __init__(self, prefix: str, items: Sequence[str] = (), token: int = 0) -> None:
        self.acknowledged = dict(enumerate(items, 1))
        """The items by their positions in the list, from 1."""
        self.is_locked = False
        self.token = token
        """The highest fencing token so far."""
        self._tokens: set[int] = set()
        self._longest_read = 0
        self._acknowledged_s: dict[int, float] = {}
        self._prefix = prefix
        self._sent = set(items)
        self._rejected: set[str] = set()

    async def append(self, client: Caller, where: object) -> bool:
        """Append a new item, and return True if that was acknowledged. Raises Violation."""
        item, length = f"{self._prefix}{len(self._sent)}", max(self.acknowledged, default=0)
        self._sent.add(item)
        try:
            position = await client.execute("RPUSH", "list", item)
        except EpaxosError as error:
            if isinstance(error, Rejected | ResponseError | ConfigError):
                self._rejected.add(item)
            return False
        if position <= length or position in self.acknowledged:
            raise Violation(f"acknowledged writes are lost: {where} put a write at {position}, after {length} others")
        self.acknowledged[position] = item
        self._acknowledged_s[position] = trio.current_time()
        return True

    def length_at(self, time_s: float) -> int:
        """Return the length that the list certainly had before that time."""
        return max((position for position, at_s in self._acknowledged_s.items() if at_s < time_s), default=0)

    async def read(self, client: Caller, where: object) -> None:
        """Read the length of the list. Raises Violation if it is below one that a client had seen before."""
        due = max([self._longest_read, *self.acknowledged])
        try:
            length = await client.execute("LLEN", "list")
        except EpaxosError:
            return
        if length < due:
            raise Violation(f"a read is stale: {where} has {length} items, after a client saw {due}")
        self._longest_read = max(self._longest_read, length)

    async def try_lock(self, client: Caller, where: object) -> None:
        """Take the lock if it is free. Raises Violation if it was taken before."""
        was_locked = self.is_locked
        try:
            is_given = await client.execute("SET", "lock", "held", "NX", "PX", LOCK_MS) is not None
        except EpaxosError:
            return
        if is_given and was_locked:
            raise Violation(f"a held lock was given away: by {where}")
        self.is_locked = True

    async def take_token(self, client: Caller, where: object) -> None:
        """Take a lock that expires at once. Raises Violation unless its token is new, and above all earlier ones."""
        due = self.token
        try:
            is_given, token = await client.execute("EVAL", TAKE, 2, "fence", "fence:token", "held", 1)
        except EpaxosError:
            return
        if is_given and (token <= due or token in self._tokens):
            raise Violation(f"a fencing token is given twice: {token} follows {due}, at {where}")
        if is_given:
            self._tokens.add(token)
            self.token = max(self.token, token)

    def check(self, what: str, items: Sequence[str], due: Mapping[int, str], *, is_ordered: bool = True) -> None:
        """Raise Violation unless a state has the writes that are `due`, each once, and none that it must not have.

        A state that is not ordered may have writes in other positions, and rejected ones.
        """
        if lost := [item for item in due.values() if item not in items]:
            raise Violation(f"acknowledged writes are lost: {what} lacks {len(lost)} of {len(due)}, such as {lost[0]}")
        if foreign := [item for item in items if item not in self._sent]:
            raise Violation(f"a write of another cluster appears: {what} has {foreign[0]}")
        if len(set(items)) < len(items):
            raise Violation(f"a write was applied twice: in {what}")
        if is_ordered and (rejected := [item for item in items if item in self._rejected]):
            raise Violation(f"a rejected write was applied: {what} has {rejected[0]}")
        if is_ordered and any(list(items[position - 1 : position]) != [item] for position, item in due.items()):
            raise Violation(f"acknowledged writes are reordered: in {what}")
