"""`ReplicatedTasks`: the effects and timers of a replicated object. `working.py` does them.

The log holds calls of these methods, so their names, parameters and behaviour must never change.
"""

import heapq
from copy import deepcopy
from typing import Any, Final

from epaxos.objects.decided import RUNNING, now_ms, random, uuid
from epaxos.objects.ready_made import TTL_MAX_S
from epaxos.objects.replicated import Replicated, reads, writes

FIRST_PAUSE_MS: Final = 1_000
PAUSE_MAX_MS: Final = 600_000
COUNTED_MAX: Final = 10_000
"""The status counts at most this many due tasks, since the replica does nothing else meanwhile."""
_STALE_ROWS: Final = 64
"""The heap is rebuilt once it has this many rows more than twice the number of tasks."""


class ReplicatedTasks(Replicated, transient=["_order"]):
    """Effects and timers, which `work` does. A task is due again and again until it is finished."""

    def __init__(self) -> None:
        self._open: dict[str, tuple[int, int, Any]] = {}
        """id -> when the task is due in milliseconds since 1970, its attempts so far, and its item."""
        self._failing: set[str] = set()
        """The open tasks with an attempt that has raised, or has outlasted its lease."""
        self._order: list[tuple[int, str]] = []
        """A heap with the due time and the id of each open task, and with stale rows. It is empty after a load."""

    @writes
    def put(self, item: Any, delay_s: float = 0) -> str:
        """Add a task with a copy of `item`, and return its id, which no other task ever gets.

        Call it in the method that makes the task necessary, so that the change and its task are atomic. Raises
        ValueError for a delay above 300 years, and TypeError for an item that cannot be replicated.
        """
        if not -TTL_MAX_S <= delay_s <= TTL_MAX_S:
            raise ValueError(f"delay_s is a number of seconds up to {TTL_MAX_S:,}, not {delay_s!r}")
        if (running := RUNNING.get()) and running.digest:  # or the item would fail each claim and each snapshot
            running.digest([[item]])
        task = str(uuid())
        self._schedule(task, round(1000 * delay_s), 0, deepcopy(item))
        return task

    @writes
    def finish(self, id: str) -> bool:  # noqa: A002
        """End or cancel a task. Only the first call returns True, so a method can record an outcome once."""
        self._failing.discard(id)
        return self._open.pop(id, None) is not None

    @reads
    def size(self) -> int:
        """Return the number of tasks that are not finished."""
        return len(self._open)

    @reads
    def _is_due(self) -> bool:
        self._tidy()
        return bool(self._order) and self._order[0][0] <= now_ms()

    @writes
    def _claim(self, limit: int, lease_s: float) -> list[tuple[str, Any, int]]:
        """Return the id, the item and the attempt of the tasks that are due first.

        An attempt counts from here, so a task that kills its workers comes ever more rarely too.
        """
        claimed: list[tuple[str, Any, int]] = []
        lease_ms = max(0, round(1000 * lease_s))
        while len(claimed) < limit and self._is_due():
            task = self._order[0][1]
            _, attempts, item = self._open[task]
            if attempts:
                self._failing.add(task)
            self._schedule(task, lease_ms + _pause_ms(attempts + 1), attempts + 1, item)
            claimed.append((task, item, attempts + 1))
        return claimed

    @writes
    def _retry(self, id: str, attempt: int) -> None:  # noqa: A002
        if (found := self._open.get(id)) and found[1] == attempt:  # a later attempt keeps its lease
            self._failing.add(id)
            self._schedule(id, _pause_ms(attempt), attempt, found[2])

    def _schedule(self, task: str, in_ms: int, attempts: int, item: Any) -> None:
        self._tidy()
        due_ms = now_ms() + in_ms
        self._open[task] = due_ms, attempts, item
        heapq.heappush(self._order, (due_ms, task))

    def _tidy(self) -> None:
        """Make the first row of the heap that of the task which is due first."""
        if not len(self._open) <= len(self._order) <= 2 * len(self._open) + _STALE_ROWS:
            self._order = [(found[0], task) for task, found in self._open.items()]
            heapq.heapify(self._order)
        while self._order and self._is_stale(*self._order[0]):
            heapq.heappop(self._order)

    def _is_stale(self, due_ms: int, task: str) -> bool:
        return task not in self._open or self._open[task][0] != due_ms

    def _counts(self, time_ms: int) -> dict[str, int]:
        """Return the figures for the status. The children of a row in the heap are never due before it."""
        self._tidy()
        due = set[str]()
        places = [0]
        while places and len(due) < COUNTED_MAX:
            at = places.pop()
            if at < len(self._order) and (row := self._order[at])[0] <= time_ms:
                places += 2 * at + 1, 2 * at + 2
                if not self._is_stale(*row):
                    due.add(row[1])
        return {"tasks": len(self._open), "due_tasks": len(due), "failing_tasks": len(self._failing)}


def _pause_ms(attempt: int) -> int:
    """Jitter parts the tasks that were claimed together. Otherwise one that kills its worker would hold up the rest."""
    doubled_ms = FIRST_PAUSE_MS << min(attempt - 1, PAUSE_MAX_MS.bit_length())
    return round(min(doubled_ms, PAUSE_MAX_MS) * (1 - random() / 2))
