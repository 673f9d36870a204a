"""Gives up the read leases of a replica before a clean shutdown, so that no write waits for it afterwards.

`cli/replica.py` and `embedding/opening.py` call `give_up_leases` while the driver still runs. A replica that is killed
or cancelled cannot do that, so its peers revoke its leases as they do after a crash.
"""

from __future__ import annotations

from typing import Final

import trio

from epaxos.engine.submission import GiveUpLeases
from epaxos.errors import Rejected, Unknown
from epaxos.shell.driver import Driver

GIVE_UP_US: Final = 2_000_000
"""The longest time by which giving up the leases delays a shutdown."""


class _Outcome:
    """The `Waiter` of a revocation. The shutdown goes on after either outcome."""

    def __init__(self) -> None:
        self.is_known = trio.Event()

    def reply(self, first: int, count: int, data: bytes) -> None:
        self.is_known.set()

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        self.is_known.set()


async def give_up_leases(driver: Driver | None) -> None:
    """End local reads, and wait until the peers know it.

    Returns at once if this replica is not a leaseholder.
    """
    configuration = None if driver is None or driver.is_closed else driver.engine.configuration
    if driver is None or configuration is None or configuration.leases is None:
        return
    roster = driver.membership.roster
    if driver.membership.is_voter and configuration.leases.is_held_by(driver.name) and driver.readiness.has_quorum:
        driver.post(GiveUpLeases(outcome := _Outcome(), driver.now_us() + GIVE_UP_US))
        with trio.move_on_after(GIVE_UP_US / 1e6):
            await outcome.is_known.wait()
            # Wait a round trip, since closing the links could drop the last messages.
            await trio.sleep(roster.longest_rtt_us / 1e6)
