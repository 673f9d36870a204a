"""Consumers of the log that keep numbers as the reference says, across replicas and restores."""

from __future__ import annotations

import math
from typing import Any, Final

import trio

import epaxos
from epaxos.testing.operations.embedded.life import Life, check_alive
from epaxos.testing.operations.embedded.lists import KEYS, Lists
from epaxos.testing.operations.hosts import PROCESS
from epaxos.testing.operations.ledger import demand

KINDS: Final = ("offset", "cursor", "checkpoint")
"""By offset a consumer follows one key. By cursor it stays at one replica while that exists. The others move."""


class Consumer:
    """One consumer, with the entries that it has handled."""

    def __init__(self, life: Life, kind: str) -> None:
        self._life, self._kind = life, kind
        self._keys = KEYS[0] if kind == "offset" else KEYS
        self._seen: list[str] = []
        self._position: dict[str, Any] = {}
        """The arguments of `log` that continue after those entries."""
        self._checkpoint, self._ids = 0, set[str]()
        """The checkpoint of the last entry, and the ids of the handled entries that have this checkpoint."""
        self._restores = 0
        """The number of restores before the position was saved."""

    async def run(self) -> None:
        """Read now and then, until the end of the seed begins."""
        life = self._life
        while not life.is_calm:
            host = life.cluster.hosts[0] if self._kind == "cursor" else life.noise.choice(life.cluster.hosts)
            follow, most = life.noise.random() < 0.5, life.noise.choice([1, 5, math.inf, math.inf])
            await life.at(host, lambda replica: self.read(replica, most, follow=follow), 1)  # noqa: B023
            await trio.sleep(life.noise.choice([0.1, 3, 8]))

    async def read(self, replica: epaxos.Replica, most: float = math.inf, *, follow: bool = False) -> bool:
        """Handle at most this many entries. Return True at the end of the log, with every acknowledged entry."""
        due, key = [item for item in self._life.journal.known if item[0] in self._keys], self._keys.encode()
        try:
            entries = replica.log(key=key if self._kind == "offset" else None, follow=follow, **self._position)
            async for entry in entries:
                check_alive()
                self._handle(entry, replica)
                if not (most := most - 1):
                    return False
        except (epaxos.LogTruncated, ValueError) as error:
            check_alive()
            await self._begin_again(replica, error)
            return False
        check_alive()
        demand(follow or {*due} <= {*self._seen}, f"a consumer misses entries: by {self._kind} at {replica.name}")
        if self._kind == "offset" and not follow:
            self._position, self._restores = {"after": entries.position}, len(self._life.restored)
        return True

    def _handle(self, entry: epaxos.LogEntry, replica: epaxos.Replica) -> None:
        item = self._life.journal.item_of(entry)
        if self._kind == "offset" or entry.id not in self._ids:
            self._seen.append(item)
        self._ids = {entry.id, *(self._ids if entry.checkpoint == self._checkpoint else ())}
        self._checkpoint, self._restores = entry.checkpoint, len(self._life.restored)
        self._position = {"after": entry.offset} if self._kind == "offset" else {"checkpoint": entry.checkpoint}
        if self._kind == "cursor":
            self._position = {"after": entry.cursor, "of": replica.log_id}

    async def _begin_again(self, replica: epaxos.Replica, error: Exception) -> None:
        """Do what the manual advises after a refused position. Raises Violation if the manual gives no cause for it."""
        life, is_truncated = self._life, isinstance(error, epaxos.LogTruncated)
        life.tell(f"the consumer by {self._kind} gets at {replica.name}: {error}")
        if is_truncated and "of" in self._position:
            self._position = {"checkpoint": self._checkpoint}
            return
        went_back = self._restores and min(life.restored[self._restores - 1 :]) < life.restored[self._restores - 1]
        host = PROCESS.get().host
        has_snapshot_only = life.restored or not life.retains_log or host.identity.get("joined") or host in life.misread
        is_due = went_back or (is_truncated and (life.was_damaged or (life.machine and has_snapshot_only)))
        demand(is_due, f"a consumer's position is refused: by {self._kind} at {replica.name}, {error}")
        snapshot, copy = await replica.snapshot() if life.machine else epaxos.Snapshot(0, []), Lists()
        check_alive()
        if snapshot.checkpoint:
            copy.load(snapshot.chunks)
        self._seen = [item for key in self._keys for item, _ in copy.lists[key]]
        self._checkpoint, self._ids, self._restores = snapshot.checkpoint, set(), len(life.restored)
        self._position = {"checkpoint": snapshot.checkpoint}

    def check(self, key: str, items: list[str]) -> None:
        """Raise Violation unless it has handled these items of a key first, each once and in this order."""
        lost = self._life.journal.losable.difference(items)
        kept = [item for item in self._seen if item[0] == key and item not in lost]
        is_right = key not in self._keys or (kept[: len(items)] == items and len(set(kept)) == len(kept))
        demand(is_right, f"a consumer has not got each entry once and in order: by {self._kind}, {kept} for {items}")
