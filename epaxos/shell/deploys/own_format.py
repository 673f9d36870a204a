"""Gets a state for a replica whose code was rolled back, and is now older than the format of its snapshot.

That can take several incarnations. `engine/snapshot/formats.py` has the steps.
"""

from __future__ import annotations

from typing import Final

import trio

from epaxos.engine.snapshot.store import SnapshotManifest
from epaxos.errors import MachineError
from epaxos.shell.driver import Driver

OFFER_S: Final = 30.0
"""How long a fetch or a verification may go without progress, once a voter has announced a snapshot in the format of
this code."""
LOOK_S: Final = 0.05


class FormatSearch:
    """The search for a snapshot in the format of this code. It outlasts the incarnations of one start."""

    def __init__(self) -> None:
        self._has_sought = False
        self._expected: SnapshotManifest | None = None
        self.misreading: MachineError | None = None
        """The error of a failed verification. The machine then has a wrong state, and must not serve."""

    def prepare(self, driver: Driver) -> bool:
        """Set up a driver before it runs. Return True if it will ask the voters, in place of loading its snapshot."""
        has_peers = bool(driver.membership.roster.others()) and not driver.membership.is_restoring
        may_seek = has_peers and not self._has_sought
        if self.misreading or (may_seek and driver.engine.snapshots.formats.would_load_suspect):
            driver.engine.seek_own_format(has_misread=self.misreading is not None)
            return True
        if self._expected is not None:
            driver.engine.verify_state(self._expected)
        return False

    async def seek(self, driver: Driver) -> None:
        """Wait for a voter's snapshot, and return if none is to be fetched.

        If a snapshot is fetched, the driver ends the incarnation, and this call never returns.
        """
        snapshots = driver.engine.snapshots
        limits = driver.config.limits
        began_us = driver.now_us()
        while snapshots.formats.expected is None:
            if snapshots.formats.sources():
                patience_s = OFFER_S
            elif all(voter.id in snapshots.formats.announced for voter in driver.membership.roster.others()):
                break
            else:  # some voter has announced nothing: wait as long as a running one needs to connect
                patience_s = (limits.reconnect_max_ms + limits.handshake_timeout_ms) / 1e3
            if driver.now_us() >= max(began_us, snapshots.fetched_us) + patience_s * 1e6:
                break
            await trio.sleep(LOOK_S)
        if self.misreading is not None:
            raise self.misreading
        self._has_sought = True
        self._expected = snapshots.formats.expected

    async def verified(self, driver: Driver) -> None:
        """Wait until the verification of the state has ended, or is stuck.

        A stuck verification stays pending, and still stops the replica if the state later proves wrong.
        """
        engine = driver.engine
        progress = (-1, 0)
        until_s = 0.0
        while engine.snapshots.formats.expected is not None:
            if progress != (progress := (engine.applied.last_scc, engine.snapshots.fetched_us)):
                until_s = trio.current_time() + OFFER_S
            elif trio.current_time() >= until_s:
                driver.log.event("snapshot_newer", engine.snapshots.formats.warning)
                return
            await trio.sleep(LOOK_S)

    def goes_on_after(self, error: MachineError, driver: Driver) -> bool:
        """Return True if `error` means that the verification has failed.

        The next incarnation then fetches a snapshot.
        """
        formats = driver.engine.snapshots.formats
        if formats.is_seeking or formats.expected is None:
            return False
        self.misreading = error
        driver.log.event(
            "snapshot_newer", "`load` has misread it, so a voter's snapshot replaces the state and the log"
        )
        return True
