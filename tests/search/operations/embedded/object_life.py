"""The same lists as a replicated object: each host runs a program around `replicate`, whose methods may be edited."""

import random
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import partial
from itertools import cycle
from typing import Any, Final

import epaxos
from tests.search.operations.commands import Program
from tests.search.operations.embedded.life import SERVES_WITHIN_S, Life, Propose
from tests.search.operations.embedded.lists import KEYS, Listing
from tests.search.operations.hosts import Host, Process, Release
from tests.support.filler import filler, head_of

OBJECTS_SHARE: Final = 0.15
"""The share of the seeds with a replicated object."""


class Board(epaxos.Replicated):
    """A list for each key."""

    machine_name = "board"

    def __init__(self) -> None:
        self.lists: dict[str, list[str]] = {key: [] for key in KEYS}

    @epaxos.writes("key")
    def append(self, key: str, item: str, ballast: bytes) -> str:
        """Return what `Lists` does: the position of the new item, and the version."""
        self.lists[key].append(item)
        return f"{len(self.lists[key]) - 1} 1"

    @epaxos.reads("key")
    def listed(self, key: str) -> list[str]:
        """Return the items of a key."""
        return list(self.lists[key])

    @epaxos.reads
    def count(self, ballast: bytes) -> int:
        """Return the number of all items. It names no key, and so goes through the log."""
        return sum(map(len, self.lists.values()))


class EditedBoard(Board):
    """Its results are the same, but no replica can know that."""

    @epaxos.writes("key")
    def append(self, key: str, item: str, ballast: bytes) -> str:
        """As `Board.append`."""
        place = len(self.lists[key])
        self.lists[key].append(item)
        return f"{place} 1"


async def _append(handle: Any, command: bytes, *, writes: list[bytes]) -> bytes:
    item = head_of(command).decode()
    return str(await handle.append(item[0], item, command)).encode()


class ObjectLife(Life):
    """A life whose `machine` is the class of an object. Steps get the replicas of the handles."""

    machine: Any

    def __init__(self, *arguments: Any, trace: bool) -> None:
        super().__init__(*arguments, trace=trace)
        self._classes = cycle([Board, EditedBoard])
        self.machine = next(self._classes)
        self.release = Release()
        self.prefixes = []
        self.was_edited = False
        self.handles: dict[epaxos.Replica, Any] = {}

    def edit(self) -> None:
        """Give the other class to each program that starts from now on. Earlier backups would need their own code."""
        self.machine = next(self._classes)
        self.was_edited = True
        self.saved.clear()

    def _opening(self, process: Process) -> Callable[..., Any]:
        @asynccontextmanager
        async def opening(*arguments: Any, **options: Any) -> AsyncIterator[epaxos.Replica]:
            options |= {"timeout_s": SERVES_WITHIN_S / 3, "clients": True}
            async with epaxos.replicate(cls, *arguments, **options) as handle:
                self.handles[replica := epaxos.replica_of(handle)] = handle
                yield replica

        self.tell(f"  with {(cls := self.machine).__name__}")
        return opening

    def _watch_first_write(self, host: Host) -> AbstractAsyncContextManager[None]:
        return nullcontext()  # a call may wait for a deploy

    def has_switched(self, replica: epaxos.Replica) -> bool:
        """As `Life.has_switched`. An object has no versions."""
        return True

    async def write(self, replica: epaxos.Replica, size_bytes: int = 0, propose: Propose | None = None) -> bool:
        """As `Life.write`."""
        return await self._write_by(partial(_append, self.handles[replica]), size_bytes)

    async def write_at_worker(self, worker: Any) -> bool:
        """As `Life.write_at_worker`."""
        return await self._write_by(partial(_append, worker), 0)

    async def read_through_the_log(self, replica: epaxos.Replica, size_bytes: int) -> None:
        """As `Life.read_through_the_log`."""
        await self.handles[replica].count(filler(size_bytes))

    async def listing(self, replica: epaxos.Replica, key: str, *, stale: bool = False) -> Listing:
        """As `Life.listing`."""
        handle = self.handles[replica]
        items = await (epaxos.stale(handle) if stale else handle).listed(key)
        return [(item, f"{place} 1") for place, item in enumerate(items)]


def new_life(program: Program, seed: int, *arguments: Any, trace: bool) -> Life:
    """Return the world of a seed: with a replicated object, or with a log of bytes."""
    kind = ObjectLife if random.Random(f"object {seed}").random() < OBJECTS_SHARE else Life
    return kind(program, seed, *arguments, trace=trace)
