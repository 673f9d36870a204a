"""The replica that an HTTP port reports on. The port outlives its incarnations."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, Protocol

import trio

CONNECTIONS_MAX: Final = 32
"""The most connections of the HTTP port. A further one closes the oldest, so idle clients cannot lock a probe out."""


class Reporter(Protocol):
    """The part of `Replica` that the port uses."""

    def status(self) -> dict[str, Any]:
        """As `Replica.status`."""

    def _prometheus_of(self, status: dict[str, Any]) -> str:
        """As `Replica.prometheus`, for this status."""


class Subject:
    """The replica that the port reports on. Create it in the replica's thread, which alone may call `replica`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.replica: Reporter | None = None
        self.why_absent = "it is starting: it reads its log, and calls its peers"
        self.thread = trio.lowlevel.current_trio_token()
        self.thread_id = threading.get_ident()

    @contextmanager
    def showing(self, replica: Reporter) -> Iterator[None]:
        """Report on `replica` while the block lasts."""
        self.replica = replica
        try:
            yield
        finally:
            self.replica, self.why_absent = None, "it is loading a snapshot, or shutting down"
