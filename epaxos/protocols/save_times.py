"""The time that this replica's saves take. Protocols read it as `state.disk`, to time their waits and to choose peers.

It is a measurement only, so safety never depends on it.
"""

from typing import Final

HANG_US: Final = 500_000
"""A save that has run for longer than this seems to hang. It needs a test of its own: a hung save never ends, so it
would never show in `usual_us`."""
STALL_US: Final = 100_000
"""A save that takes longer than this *stalls*: it costs more than a further round among distant peers."""
SAVE_MAX_US: Final = 2_000_000
"""The cap on a measured save time, where it is used to set a timeout.

An idle replica keeps its last measurement, which may date from a moment when the disk hung.
"""


class SaveTimes:
    """Times one urgent save at a time, from its `Save` to its `Durable`."""

    __slots__ = ("_began_us", "_last_us", "timed", "usual_us")

    def __init__(self) -> None:
        self.timed = 0
        """The sequence number of the save that is being timed, or 0."""
        self.usual_us = 0
        """The usual duration of a save: the shorter of the last two measurements, so that one stall does not count."""
        self._began_us = 0
        self._last_us = 0

    def begin(self, write_seq: int, now_us: int) -> None:
        """Time the save with this sequence number."""
        self.timed = write_seq
        self._began_us = now_us

    def on_durable(self, write_seq: int, now_us: int) -> None:
        """End the measurement if its save is among those up to `write_seq`."""
        if 0 < self.timed <= write_seq:
            took_us = now_us - self._began_us
            self.timed = 0
            self.usual_us = min(took_us, self._last_us)
            self._last_us = took_us

    def peer_us(self, now_us: int) -> int:
        """Estimate how long a save may take at a peer whose disk is like this replica's.

        Say that all disks of a cluster slow down at once, from 1 ms to a second. If each replica went by `usual_us`
        alone, it would take its peers for dead, and begin elections or recoveries that need further syncs. So the
        estimate also uses the newest measurement, and the time that the running save has taken so far. The longer of
        those two is doubled, since a save may have to wait for the previous save.
        """
        newest_us = max(self._last_us, now_us - self._began_us if self.timed else 0)
        return max(self.usual_us, 2 * min(newest_us, SAVE_MAX_US))

    def stalls(self, now_us: int) -> bool:
        """True if the last save has stalled, or if the present one does."""
        return self._last_us > STALL_US or (self.timed > 0 and now_us - self._began_us > STALL_US)

    def is_slow(self, limit_us: int, now_us: int) -> bool:
        """True if saves usually take longer than the limit, or if the present one seems to hang."""
        return self.usual_us > limit_us or (self.timed > 0 and now_us - self._began_us > HANG_US)
