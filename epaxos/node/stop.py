"""The steps of a replica's clean stop that concern its peers. `Node.stop` has the order of all steps.

A stop can harm the peers if it leaves no majority. Say that CA has proposed a blocking pop of a job, and VA and IR
exit. The pop executes after their restart, when its client has long gone, and the job is lost. So:

1. A replica that serves Redis clients reports the voters on which it relies (`Report.relies_on`): at first, all.
2. A voter that stops says so (`Report.is_stopping`), and goes on voting while a linked peer relies on it.
3. If enough voters stay, that peer releases the voter at once. So a rolling restart waits for one round trip.
4. Otherwise the cluster *is closing*. The peer begins no further pop, and releases the voter once every popped element
   is delivered. If a client does not read its reply, the peer disconnects it and pushes the element back.

The peer with the pops decides, so it does not matter which of two stops is heard first. A dead peer has no link, so it
holds no voter back. Calls of replicated objects also wait while the cluster `is_closing`. So do the writes of a machine
with `save`, since its next release could not replay a write that came after the last snapshot.
"""

from typing import Final

import trio

from epaxos.engine.submission import GiveUpLeases
from epaxos.errors import Rejected, Unknown
from epaxos.node.driver import Driver
from epaxos.protocols.registry import spec_of
from epaxos.quorums import quorums

GIVE_UP_US: Final = 2_000_000
"""The longest time for which a stop waits to give up its read leases."""
ANSWER_S: Final = 1.0
"""How long, on top of a round trip, a stop waits for a silent peer if enough voters stay."""


def is_closing(driver: Driver) -> bool:
    """True if some voters are stopping, and the remaining voters are too few to commit a command."""
    roster = driver.membership.roster
    if not any(peer.report.is_stopping for peer in roster.peers.values()) or (found := roster.newest) is None:
        return False
    voters = (roster.me, *roster.others())
    staying = [peer for peer in voters if not peer.report.is_stopping]
    needed = min(quorums(found.n).majority, spec_of(found.protocol).quorums(found.n, found.options).commit)
    return len(staying) < len(voters) and sum(peer.is_linked or peer is roster.me for peer in staying) < needed


async def follow_stops(driver: Driver) -> None:
    """Hold back pops and writes while the cluster is closing, and keep `Report.relies_on` up to date. Never returns."""
    front_ends = driver.front_ends
    has_release = driver.hosted is not None and driver.hosted.release is not None
    while True:
        closing = is_closing(driver)
        front_ends.hold_pops(closing)
        driver.holds_writes = has_release and closing and not driver.engine.is_cut_off
        needs_all = closing and front_ends.holds_elements
        voters = driver.membership.roster.others() if front_ends else ()
        driver.announce(relies_on=tuple(each.name for each in voters if needs_all or not each.report.is_stopping))
        if closing:
            await driver.next_change.park()
        elif any(each.report.is_stopping for each in voters):  # a stopping voter may report that it is back
            await driver.next_report.park()
        else:
            await driver.next_stop.park()


async def stay_while_needed(driver: Driver, until_s: float) -> None:
    """Return once no linked peer relies on this replica. Call it after the stop is announced.

    If the cluster is closing and this replica's vote can finish its pops, wait until `until_s`. Else wait only briefly.
    """
    roster = driver.membership.roster
    answered_s = trio.current_time() + ANSWER_S + roster.longest_rtt_us / 1e6
    while not driver.is_closed and any(
        peer.is_linked and driver.name in peer.report.relies_on for peer in roster.others()
    ):
        can_settle = is_closing(driver) and not driver.engine.is_cut_off
        deadline_s = max(until_s, answered_s) if can_settle else answered_s
        if trio.current_time() >= deadline_s:
            return
        with trio.move_on_at(deadline_s):
            await driver.next_change.park()


class _Outcome:
    """The `Waiter` of `GiveUpLeases`. The stop goes on whether that succeeds or fails."""

    def __init__(self) -> None:
        self.is_known = trio.Event()

    def reply(self, first: int, count: int, data: bytes) -> None:
        self.is_known.set()

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        self.is_known.set()


async def give_up_leases(driver: Driver) -> None:
    """End local reads, and wait until the peers know it. Their writes would otherwise wait for the lease to expire."""
    configuration = driver.engine.configuration
    if configuration is None or configuration.leases is None:
        return
    roster = driver.membership.roster
    if driver.membership.is_voter and configuration.leases.is_held_by(driver.name) and driver.readiness.has_quorum:
        driver.post(GiveUpLeases(outcome := _Outcome(), driver.now_us() + GIVE_UP_US))
        with trio.move_on_after(GIVE_UP_US / 1e6):
            await outcome.is_known.wait()
            # Wait a round trip, since closing the links could drop the last messages.
            await trio.sleep(roster.longest_rtt_us / 1e6)
