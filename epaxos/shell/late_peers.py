"""Logs which peers the protocol avoids because their answers are late. `Readiness` passes it one sample a second."""

from __future__ import annotations

from collections.abc import Iterable

from epaxos.observe.log import Log


class LatePeers:
    """Logs a peer once it is late in two samples in a row. Brief stalls of its disk would flood the log."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._last: set[str] = set()
        """The peers that were late in the last sample."""
        self._logged: set[str] = set()
        """The peers whose last event was `peer_late`."""

    def sample(self, names: Iterable[str]) -> None:
        """Take the names of the peers that are late now."""
        late = set(names)
        for name in sorted((late & self._last) - self._logged):
            self._log.event("peer_late", f"{name}: its answers are late, so hot keys avoid it. Check its disk and load")
        for name in sorted(self._logged - late):
            self._log.event("peer_late_ended", name)
        self._last, self._logged = late, late & self._last
