"""Finds corrupt records while the replica runs: by a rate-limited scrub of the disk, and in the engine's own reads.

A damaged record goes to the engine, which repairs it (`engine/snapshot/repair.py`). A damaged page of the file cannot
be repaired, and goes to the findings that `epaxos health` shows.
"""

import math
from collections.abc import Callable, Iterator
from typing import Final

import lmdb
import trio

from epaxos.engine.submission import Damaged, Scrubbed
from epaxos.errors import Refused
from epaxos.node.observe.findings import Findings
from epaxos.protocols.interface import LogView
from epaxos.runtime import threads
from epaxos.runtime.nursery import bare_nursery
from epaxos.storage.damage import CorruptKey, SpoiledRecord, damaged
from epaxos.storage.interface import Store
from epaxos.storage.scrub import Scrub, Unreadable
from epaxos.storage.wal_store import WalStore

BYTES_PER_S: Final = 16 << 20
"""The most that a scrub reads in a second. More would take the disk and the interpreter from the clients."""
FIRST_S: Final = 60
"""The first scrub begins at most this long after the start, since a replica may never run for a whole interval."""
OVERDUE_S_MIN: Final = 3600
"""A scrub is reported as overdue after `limits.scrub_ms`, but no sooner than this. The log may outgrow the scrub."""
PAUSE_S: Final = 0.01
"""The shortest pause between two steps of a scrub."""

Post = Callable[[Damaged | Scrubbed], None]


class WatchedLog:
    """The engine's `LogView`. It reports each corrupt record that a read meets, even if the reader hides the error."""

    def __init__(self, log: LogView, post: Post) -> None:
        self._log = log
        self._post = post

    def get(self, key: bytes) -> bytes | None:
        try:
            return self._log.get(key)
        except SpoiledRecord as error:
            self._post(Damaged(error.key, isinstance(error, CorruptKey)))
            raise

    def scan(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        try:
            yield from self._log.scan(first, last)
        except SpoiledRecord as error:
            self._post(Damaged(error.key, isinstance(error, CorruptKey)))
            raise


class Scrubber:
    """Runs the scrubs of one incarnation, one at a time."""

    def __init__(self, store: Store, every_s: float, findings: Findings, post: Post) -> None:
        self._store = store
        self._every_s = every_s
        self._findings = findings
        self._post = post
        self._begun = 0
        self._asked = trio.Event()

    def ask(self) -> int:
        """Start a scrub as soon as none runs. Return the value that `scrub.ended` in the status has once it is over."""
        if not isinstance(self._store, WalStore):
            raise Refused("this replica keeps its records in memory, so it has no disk to scrub")
        self._asked.set()
        return self._begun + 1

    async def run(self) -> None:
        """Begin a scrub every `every_s`, and when one is asked for, until cancelled."""
        next_s = trio.current_time() + min(self._every_s, FIRST_S)
        while isinstance(self._store, WalStore):
            with trio.move_on_at(next_s):
                await self._asked.wait()
            self._begun += 1
            self._asked = trio.Event()
            next_s = trio.current_time() + self._every_s
            async with bare_nursery() as nursery:
                nursery.start_soon(self._report_if_overdue)
                scrubbed = Scrubbed(is_whole=False)
                try:
                    await self._read(scrub := self._store.scrub())
                    self._findings.on_scrub("")
                    scrubbed = Scrubbed(is_whole=not scrub.bad_page, has_bad_page=bool(scrub.bad_page))
                except (OSError, lmdb.Error) as error:
                    self._findings.on_scrub(str(error))
                nursery.cancel_scope.cancel()
            self._post(scrubbed)

    async def _report_if_overdue(self) -> None:
        await trio.sleep(overdue_s := max(self._every_s, OVERDUE_S_MIN))
        self._findings.on_scrub_failure(f"it has not ended after {overdue_s / 3600:.0f} h")

    async def _read(self, scrub: Scrub) -> None:
        while not scrub.is_done:
            read_bytes = scrub.read_bytes
            began_s = trio.current_time()
            # A step has no deadline of its own: if it hangs, `_report_if_overdue` reports that.
            for key in await threads.in_thread(scrub.step, within_s=math.inf):
                self._post(Damaged(key, scrub.unreadable.get(key) is Unreadable.HEADER))
            if scrub.bad_page:
                self._findings.on_damage(damaged(f"in the data file, {scrub.bad_page}"))
            self._findings.scrubbed_bytes = scrub.read_bytes
            due_s = began_s + (scrub.read_bytes - read_bytes) / BYTES_PER_S
            await trio.sleep_until(max(due_s, trio.current_time() + PAUSE_S))
