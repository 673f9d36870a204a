"""Finds damage while the replica runs: by a scrub of its disk at a bounded rate, and in every other read.

A damaged record goes to the engine, which repairs it (`engine/snapshot/repair.py`). A damaged page of the file cannot
be repaired, and goes to the findings that `epaxos health` shows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

import lmdb
import trio

from epaxos.engine.submission import Damaged, Scrubbed
from epaxos.observe.findings import Findings
from epaxos.protocols.interface import LogView
from epaxos.storage.damage import SpoiledRecord, damaged
from epaxos.storage.scrub import Scrub, UnknownFormat
from epaxos.storage.wal_store import WalStore

BYTES_PER_S: Final = 4 << 20
"""The most that a scrub reads in a second. More would take the disk and the interpreter from the clients."""
FIRST_S: Final = 60
"""The first scrub begins this soon, since a replica may never run for a whole interval."""
PAUSE_S: Final = 0.01
"""The shortest pause between two steps."""

Post = Callable[[Damaged | Scrubbed], None]


class WatchedLog:
    """The engine's `LogView`. It reports each damaged record that a read meets, whatever the reader does about it."""

    def __init__(self, log: LogView, post: Post) -> None:
        self._log = log
        self._post = post

    def get(self, key: bytes) -> bytes | None:
        """As `LogView.get`."""
        try:
            return self._log.get(key)
        except SpoiledRecord as error:
            self._post(Damaged(error.key))
            raise

    def scan(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """As `LogView.scan`."""
        try:
            yield from self._log.scan(first, last)
        except SpoiledRecord as error:
            self._post(Damaged(error.key))
            raise


async def run_scrubs(store: WalStore, every_s: float, findings: Findings, post: Post) -> None:
    """Begin a scrub every `every_s`, until cancelled."""
    await trio.sleep(min(every_s, FIRST_S))
    while True:
        next_s = trio.current_time() + every_s
        try:
            await _run(store.scrub(), findings, post)
            findings.on_scrub("")
        except UnknownFormat:
            findings.on_scrub("its data file is in the format of LMDB 1, which the scrub cannot read")
        except (OSError, lmdb.Error) as error:
            findings.on_scrub(str(error))
        post(Scrubbed())
        await trio.sleep_until(next_s)


async def _run(scrub: Scrub, findings: Findings, post: Post) -> None:
    while not scrub.is_done:
        read_bytes = scrub.read_bytes
        for key in await trio.to_thread.run_sync(scrub.step):
            post(Damaged(key))
        if scrub.bad_page:
            findings.on_damage(damaged(f"in the data file, {scrub.bad_page}"))
        await trio.sleep(max(PAUSE_S, (scrub.read_bytes - read_bytes) / BYTES_PER_S))
