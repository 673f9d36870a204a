"""What a replica knows of itself and the other voters while their code differs.

`other_code.py` decides by these facts how long to wait for a snapshot. `snapshots.py` and `switch.py` use them too.
"""

from typing import Final, NamedTuple

import trio

from epaxos.machines.interface import DescribedMachine
from epaxos.machines.release import Release, differences
from epaxos.node.driver import Driver
from epaxos.node.peers.report import Report
from epaxos.node.stop import is_closing
from epaxos.quorums import meet_every_quorum

RECONNECT_S: Final = 3.0
"""The time that a voter gets to connect again, on top of the time to load its state."""
FETCH_S: Final = 10.0
"""How long a replica that cannot run a call goes on waiting once no snapshot can come. Then it gives up."""


class Voter(NamedTuple):
    """What a replica knows of another voter."""

    name: str
    away_s: float | None
    """The time since its last connection ended: None while it has one, and infinite if it never had any.

    A connection in either direction counts, since a restarted voter's report may arrive before both are up.
    """
    is_linked: bool
    report: Report

    @property
    def release(self) -> Release | None:
        """Its release, if it has reported one."""
        return Release.unpack(self.report.release)

    @property
    def is_loading(self) -> bool:
        """True if the voter may be loading a snapshot. It has no links then, so it gets twice its usual load time.

        Suppose that CA loads for 20 s, and VA opens the old release again after 3 s. CA then finds old calls after the
        snapshot, and fetches the next one, for ever. Since CA has reported those 20 s, VA waits long enough.
        """
        return self.loading_s > 0

    @property
    def loading_s(self) -> float:
        """The time for which `is_loading` stays True, unless the voter returns."""
        if self.away_s is None or self.report.is_stopping:
            return 0
        return max(RECONNECT_S + 2 * self.report.load_ms / 1e3 - self.away_s, 0)


class Facts(NamedTuple):
    """What a replica knows at one moment."""

    name: str
    now_s: float
    incarnation: int
    others: tuple[Voter, ...]
    is_voter: bool
    is_starting: bool
    """True for `RECONNECT_S` after the state was loaded. A voter that has not reported yet may be running."""
    asked: int
    """The highest checkpoint whose snapshot a connected peer waits for, or an absent voter may need, or 0."""
    is_closing: bool
    """True if the voters that stay are too few to get another call into a snapshot.

    Say that VA and IR of three voters stop together. Each would count on the other to go on, and no majority would save
    the last call of CA. So new calls are held back, and both voters first wait for the calls under way.
    """
    has_quorum: bool
    is_mixed: bool
    """True if a voter has reported another release."""
    has_state: bool
    is_saved: bool
    """True if no call has changed the state since the checkpoint `frozen`."""
    declines_snapshot: bool
    is_left_behind: bool
    """True if this replica has no state, and a peer is in a later epoch. It can neither enter that epoch nor vote."""
    is_fetching: bool
    checkpoint: int
    """The last checkpoint executed here. `newest` numbers this replica's newest snapshot, and `held` a majority's."""
    newest: int
    held: int
    common: int
    """As `held`, but the snapshot need not be one of this replica."""
    frozen: int
    """The last checkpoint whose state was frozen or loaded."""
    is_writing: bool
    """True while the snapshot of `frozen` is being written. Later checkpoints get no snapshot meanwhile."""
    is_failing: bool
    """True from a failed snapshot until another is complete, or the disk has room again."""
    durable: int
    """A number that grows whenever the disk has synced."""

    @property
    def has_failed(self) -> bool:
        """True if the last snapshot has failed, and no snapshot is being written."""
        return self.is_failing and not self.is_writing

    @property
    def is_on_disk(self) -> bool:
        """True if this replica's newest snapshot has all calls so far.

        `is_saved` is not enough. If the last checkpoint's snapshot is unfinished or has failed, the next release starts
        from the previous snapshot, and finds the old calls between the two.
        """
        return self.is_saved and self.newest >= self.frozen


def may_get_snapshot(facts: Facts) -> bool:
    """At a replica that cannot run a call: True if a snapshot from after that call may still come.

    Say that all three replicas were killed, and start with the new release. None can run the old calls, so none can
    take a snapshot after them, and they would wait for each other for ever. A replica without a quorum cannot know
    that, since the absent voters may have the snapshot.
    """
    may_be_saved = can_fetch(facts, sum(each.is_loading for each in facts.others))
    return may_be_saved or facts.is_fetching or not facts.has_quorum or not facts.is_voter


def _holders(facts: Facts) -> int:
    return sum(each.is_linked and not each.report.lacks_state for each in facts.others)


def can_save(facts: Facts) -> bool:
    """At a voter with a state: True if the running voters with a state, itself included, are a majority."""
    return 2 * (_holders(facts) + 1) > len(facts.others) + 1


def can_fetch(facts: Facts, loading: int = 0) -> bool:
    """At a voter without a state: True if enough running voters have a state to confirm a snapshot for it."""
    holders = _holders(facts) + loading
    if facts.is_left_behind:  # its own copy would not count in their epoch
        return 2 * holders > len(facts.others) + 1
    return are_enough(holders, len(facts.others) + 1)


def are_enough(holders: int, voters: int) -> bool:
    """True if a snapshot that `holders` voters have may be copied to the rest. See `Confirmation.confirmed_with`."""
    return holders > 0 and meet_every_quorum(holders + 1, voters)


def other_voters(driver: Driver) -> tuple[Voter, ...]:
    """Return what this replica knows of the other voters. Learners are left out, so that they hold up no switch."""
    now_s = trio.current_time()
    return tuple(
        Voter(
            peer.name,
            None if peer.up or peer.inbound is not None else now_s - peer.lost_s,
            peer.is_linked,
            peer.report,
        )
        for peer in driver.membership.roster.others()
    )


def is_mixed(driver: Driver) -> bool:
    """True if a voter has reported another release. It may be down by now."""
    roster = driver.membership.roster
    own = roster.me.report.release
    return any(peer.report.release != own and differences(own, peer.report.release) for peer in roster.others())


def lacks_holders(driver: Driver) -> bool:
    """True during a deploy if another call of this replica's release would leave too few voters with a state.

    Say that of five voters one is dead, two only vote, and a fourth restarts with their release. The fifth voter's
    snapshot and one copy are no majority, so no voter could fetch it. So no call may follow the fourth's last snapshot.
    """
    if not is_mixed(driver):
        return False
    roster = driver.membership.roster
    others = roster.others()
    reports = [roster.me.report, *(each.report for each in others if each.is_linked and each.has_reported)]
    staying = (each for each in reports if not (each.lacks_state or each.is_stopping))
    holders = sum(not differences(roster.me.report.release, each.release) for each in staying)
    return not are_enough(holders, len(others) + 1)


def _asked(driver: Driver) -> int:
    """Return `Facts.asked`. An object's learner is ignored: it might need a new snapshot after every call."""
    roster = driver.membership.roster
    helps_learners = driver.hosted is not None and driver.hosted.release is not None
    peers = roster.peers.values() if helps_learners else roster.others()
    return max((each.report.awaited_checkpoint for each in peers if each.up or each.inbound is not None), default=0)


def _needed_by_absent(driver: Driver) -> int:
    """Return the checkpoint of the first snapshot of this epoch, if it is lacking, and an absent voter is not in it.

    Say that CA is slow to restart, VA and IR enter a new epoch, and IR crashes. CA returns with another release, and so
    without a state. It can enter the epoch only by a snapshot of it, and the checkpoint for that would need its vote.
    """
    engine = driver.engine
    if not any(peer.epoch < engine.epoch and not peer.is_linked for peer in driver.membership.roster.others()):
        return 0
    if (newest := engine.snapshots.newest) is None:
        return 1
    return 0 if engine.snapshots.is_of_this_epoch(newest) else newest.number + 1


def facts_of(driver: Driver) -> Facts:
    """Return what a replica knows now. The result holds no reference to the incarnation."""
    engine = driver.engine
    snapshots = engine.snapshots
    machine = driver.machine if isinstance(driver.machine, DescribedMachine) else None
    declines_snapshot = machine is not None and machine.declines_snapshot
    may_lack_save = driver.hosted is not None and driver.hosted.may_lack_save
    is_starting = trio.current_time() < driver.started_s + driver.load_ms / 1e3 + RECONNECT_S
    return Facts(
        name=driver.name,
        now_s=trio.current_time(),
        incarnation=driver.incarnation,
        others=other_voters(driver),
        is_voter=driver.membership.is_voter,
        is_starting=is_starting,
        asked=max(_asked(driver), 0 if is_starting or declines_snapshot else _needed_by_absent(driver)),
        is_closing=driver.membership.is_voter and (is_closing(driver) or lacks_holders(driver)),
        has_quorum=driver.readiness.has_quorum,
        is_mixed=is_mixed(driver),
        has_state=snapshots.has_state,
        is_saved=not any(each is not None and each.has_unsaved_calls for each in (machine, driver.hosted)),
        declines_snapshot=declines_snapshot,
        is_left_behind=not snapshots.has_state and bool(engine.peers.later(engine.epoch)),
        is_fetching=bool(snapshots.fetch_progress),
        checkpoint=snapshots.checkpoint,
        newest=0 if (manifest := snapshots.newest) is None else manifest.number,
        held=snapshots.held,
        common=snapshots.common,
        frozen=snapshots.frozen,
        is_writing=snapshots.is_writing,
        is_failing=may_lack_save or bool(snapshots.status()["snapshot_failure"]),
        durable=driver.store.durable,
    )
