"""Logs the progress of a starting replica, which serves no client until it has read its log."""

from collections.abc import Iterator
from typing import Final

import trio

from epaxos.node.observe.logger import Log
from epaxos.protocols.interface import LogView

SAY_S: Final = 2.0
"""The shortest interval between two reports."""


class Progress:
    """Reports now and then how much of a task is done."""

    def __init__(self, log: Log, event: str, unit: str) -> None:
        self._log = log
        self._event = event
        self._unit = unit
        self._said_s = trio.current_time()

    def at(self, count: int) -> None:
        """Report progress: `count` units are done."""
        now_s = trio.current_time()
        if now_s - self._said_s >= SAY_S:
            self._said_s = now_s
            self._log.event(self._event, f"{count} {self._unit} so far", **{self._unit: count})


class ProgressView:
    """A `LogView` that reports the progress of scans, since protocols read the whole log when they start."""

    def __init__(self, view: LogView, log: Log) -> None:
        self._view = view
        self._log = log

    def get(self, key: bytes) -> bytes | None:
        return self._view.get(key)

    def scan(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        progress = Progress(self._log, "reading", "records")
        for count, record in enumerate(self._view.scan(first, last), 1):
            progress.at(count)
            yield record
