"""Reads the facts of `stages.py` from a running replica, and tells its peers theirs."""

from __future__ import annotations

from typing import Any

import trio

from epaxos.embedding.deploys import marks_in
from epaxos.embedding.releases.revisions import revision_in
from epaxos.embedding.releases.stages import Facts, Voter
from epaxos.protocols.registry import spec_of
from epaxos.quorums import quorums
from epaxos.shell.driver import Driver


def other_voters(driver: Driver) -> tuple[Voter, ...]:
    """Return what this replica knows of the other voters. Learners are left out, so that they pause no method."""
    differing, now_s = driver.capabilities.differing, trio.current_time()
    return tuple(
        Voter(
            peer.name,
            {name: revision_in(mark) for name, mark in marks_in(differing.get(peer.name, b"")).items()},
            None if peer.up or peer.inbound is not None else now_s - peer.lost_s,
            peer.is_linked,
            peer.report,
        )
        for peer in driver.membership.roster.others()
    )


def is_closing(driver: Driver) -> bool:
    """True if the voters that stay are too few to save another call.

    Say that VA and IR of three voters stop together. Each would count on the other to go on, and no majority would save
    the last call of CA. So both first wait for the calls that are under way, and new calls are held back.
    """
    roster = driver.membership.roster
    if not any(peer.report.is_stopping for peer in roster.peers.values()) or (found := roster.newest) is None:
        return False
    voters = (roster.me, *roster.others())
    staying = [peer for peer in voters if not peer.report.is_stopping]
    needed = min(quorums(found.n).majority, spec_of(found.protocol).quorums(found.n, found.options).commit)
    return len(staying) < len(voters) and sum(peer.is_linked or peer is roster.me for peer in staying) < needed


def facts_of(driver: Driver) -> Facts:
    """Return what a replica knows now. Nothing in it refers to the incarnation."""
    engine, snapshots = driver.engine, driver.engine.snapshots
    return Facts(
        name=driver.name,
        now_s=trio.current_time(),
        incarnation=driver.incarnation,
        others=other_voters(driver),
        is_voter=driver.membership.is_voter,
        is_closing=is_closing(driver),
        has_quorum=driver.readiness.has_quorum,
        is_left_behind=not snapshots.has_state and bool(engine.peers.later(engine.epoch)),
        is_fetching=bool(snapshots.fetch_progress),
        checkpoint=snapshots.checkpoint,
        newest=0 if (manifest := snapshots.newest) is None else manifest.number,
        held=snapshots.held,
        is_writing=snapshots.is_writing,
        has_failed=not snapshots.is_writing and bool(snapshots.status()["snapshot_failure"]),
        durable=driver.store.durable,
    )


def announce(driver: Driver, **fields: Any) -> None:
    """Change fields of this replica's report, and send it to the voters ahead of all later messages.

    The next ping would be too late. Say that VA stops, and then answers the barrier of IR, which stops too. IR must
    know of VA's stop by then, or it would count on VA to go on.
    """
    roster = driver.membership.roster
    before = roster.me.report
    roster.me.report = before._replace(**fields)
    for peer in roster.others() if roster.me.report != before else ():
        if peer.up and peer.sent_report is not None:  # otherwise it may run a release that knows no reports
            peer.send_control(driver.membership.report())
