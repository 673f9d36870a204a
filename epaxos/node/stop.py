"""The steps of a replica's clean stop that concern its peers. `Node.stop` has the order of all steps.

A stop harms the others if it is the one that ends the majority. Say that CA has proposed the pop of a job, and VA and
IR exit. The pop executes after their restart, when its worker has long gone, and the job is lost. So:

1. A replica with a gateway reports the voters on which it relies (`Report.relies_on`). At first these are all.
2. A voter that stops says so (`Report.is_stopping`), and goes on voting while a linked peer relies on it.
3. If enough voters stay, that peer lets it go at once. So a rolling restart waits for one round trip.
4. Otherwise the cluster *is closing*. The peer begins no further pop, and lets the voter go once it holds no element.
   An element in an unsent reply counts too. If its client does not read, the peer disconnects it, and pushes it back.

The peer with the pops decides, so the rule assumes nothing about which of two stops is heard first. A dead peer has no
link, and an older release relies on nobody. Replicated objects hold their calls back by the same `is_closing`, and
so does a machine with `save`: its next release could not replay a write that has missed the last snapshot.
"""

from typing import Final

import trio

from epaxos.engine.submission import GiveUpLeases
from epaxos.errors import Rejected, Unknown
from epaxos.node.driver import Driver
from epaxos.protocols.registry import spec_of
from epaxos.quorums import quorums

GIVE_UP_US: Final = 2_000_000
"""The longest time by which giving up the leases delays a stop."""
ANSWER_S: Final = 1.0
"""How long a stop waits for a silent peer while enough voters stay, besides a round trip."""


def is_closing(driver: Driver) -> bool:
    """True if voters stop, and those that stay are too few to commit another command."""
    roster = driver.membership.roster
    if not any(peer.report.is_stopping for peer in roster.peers.values()) or (found := roster.newest) is None:
        return False
    voters = (roster.me, *roster.others())
    staying = [peer for peer in voters if not peer.report.is_stopping]
    needed = min(quorums(found.n).majority, spec_of(found.protocol).quorums(found.n, found.options).commit)
    return len(staying) < len(voters) and sum(peer.is_linked or peer is roster.me for peer in staying) < needed


async def follow_stops(driver: Driver) -> None:
    """Hold pops and writes back while the cluster is closing, and report on which voters the pops rely. Never ends."""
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
        elif any(each.report.is_stopping for each in voters):  # its next report may say that it is back
            await driver.next_report.park()
        else:
            await driver.next_stop.park()


async def stay_while_needed(driver: Driver, until_s: float) -> None:
    """Return once no linked peer relies on this replica, which has announced its stop.

    While its vote can settle the pops of a closing cluster, it waits until `until_s`. Otherwise it waits only briefly.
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
    """The `Waiter` of a revocation. The stop goes on after either outcome."""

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
