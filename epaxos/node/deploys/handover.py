"""Runs `snapshots.py` and `switch.py` at a replica: gives them the facts, and carries out what they ask for."""

import math
from contextlib import suppress
from functools import partial
from typing import Final, cast

import trio

from epaxos.engine.snapshot.backups import Unpin
from epaxos.engine.submission import FetchFrom, UnthrottleSnapshot
from epaxos.errors import Refused, Rejected, Unknown
from epaxos.ids import PeerId
from epaxos.machines.in_force import InForce, ReleasedMachine
from epaxos.node.deploys import switch
from epaxos.node.deploys.facts import Facts, facts_of, lacks_holders
from epaxos.node.deploys.forwarding import Forwarder
from epaxos.node.deploys.snapshots import Ask, Deploy, Stage
from epaxos.node.driver import Driver
from epaxos.node.replica import Replica
from epaxos.node.stop import is_closing
from epaxos.packing import pack_barrier
from epaxos.protocols.interface import NEVER
from epaxos.runtime.nursery import bare_nursery

RETRY_S: Final = 0.05
"""The pause after a failed request. Without it, a replica without a quorum would spin."""
LOOK_S: Final = 0.5
"""The longest time between two steps while a deploy is unfinished, since no event says that a voter stays away."""
UNEXECUTED_BYTES: Final = 64 << 20
"""A voter that only votes keeps all decisions in memory. Once it has stored this many bytes more than the size of its
last snapshot, it fetches a snapshot to free them, even a snapshot that it cannot load."""
UNTHROTTLED_US: Final = 3_000_000
"""Snapshots are written at disk speed for this long after a step that unthrottles."""


class Handover:
    """One replica's part in deploys, through all of its incarnations. No method holds a driver while it waits."""

    def __init__(self, replica: Replica, stop_timeout_s: float) -> None:
        self._replica = replica
        self._stop_timeout_s = stop_timeout_s
        self.forwarder = Forwarder(replica.dispatcher, self._wake)
        self._deploy = Deploy()
        self._switch = switch.Switch()
        self._waiting = trio.CancelScope()
        """The scope of the wait for the next step. Cancelling it starts that step."""
        self._stepped = trio.lowlevel.ParkingLot()
        self._stopping = trio.Lock()
        self._unpinned: set[PeerId] = set()
        self._sought = NEVER
        """The checkpoint in this incarnation's last `FetchFrom`."""
        self._stored_bytes = 0
        """The store's `stored_bytes` when this incarnation began."""

    @property
    def _driver(self) -> Driver:
        return self._replica.dispatcher.driver

    def _wake(self) -> None:
        self._waiting.cancel()

    async def run(self) -> None:
        """Take a step whenever the facts may have changed, until the last incarnation ends."""
        async with bare_nursery() as nursery:
            while await self._replica.dispatcher.running() is not None:
                with suppress(Rejected):  # the next incarnation has ended too
                    self._attach(nursery)
                    incarnation = self._driver.incarnation
                    while not self._driver.is_closed and self._driver.incarnation == incarnation:
                        changes, wake_s = self._step(nursery)
                        with trio.move_on_at(wake_s) as self._waiting:
                            await changes.park()
                self._deploy.interrupt()
                self._stepped.unpark_all()

    def _attach(self, nursery: trio.Nursery) -> None:
        self._sought = NEVER
        self._driver.readiness.out_of_force = None
        self._stored_bytes = self._driver.store.counters.stored_bytes
        if isinstance(machine := self._driver.machine, ReleasedMachine):
            machine.in_force.on_switch = self._wake
            self._driver.links.forwarded = partial(self.forwarder.received, nursery)

    def _step(self, nursery: trio.Nursery) -> tuple[trio.lowlevel.ParkingLot, float]:
        """Take one step and carry out its effects. Return where to wait for the next, and until when."""
        driver = self._driver
        facts = facts_of(driver)
        if self._stopping.locked():
            self._unpin_absent(driver)
        in_force = driver.machine.in_force if isinstance(driver.machine, ReleasedMachine) else None
        may_switch = facts.is_voter and facts.has_state and not is_closing(driver)
        due = self._switch.due(facts, in_force) if in_force and may_switch else switch.Due()
        effects = self._deploy.step(facts, due)
        if facts.has_state:  # otherwise it announces the snapshot that it is to fetch
            driver.announce(awaited_checkpoint=self._deploy.announced(facts))
        takes_calls = facts.is_voter and facts.has_state and (in_force is None or in_force.is_own)
        driver.announce(may_call=takes_calls and not self._deploy.is_quiet)
        if in_force and facts.is_voter:
            self._tell(facts, in_force)
        if effects.unthrottles:
            driver.post(UnthrottleSnapshot(driver.now_us() + UNTHROTTLED_US))
            if facts.newest < facts.checkpoint and not facts.is_writing:  # the last checkpoint got no snapshot
                self._unpin_learners(driver)
        if effects.request is not None:
            nursery.start_soon(self._submit, effects.request)
        self._stepped.unpark_all()
        if not (takes_calls and facts.is_closing):
            self.forwarder.look()
        is_finished = in_force is None or (facts.has_state and in_force.is_own and not facts.is_mixed)
        wake_s = min(effects.wake_s, math.inf if is_finished and not facts.is_starting else facts.now_s + LOOK_S)
        return driver.next_report if effects.is_idle else driver.next_change, wake_s

    def _tell(self, facts: Facts, in_force: InForce) -> None:
        """Tell the peers, the engine and the readiness what this voter can do under the release in force."""
        driver = self._driver
        cause = driver.readiness.other_release
        if facts.has_state:
            usable_from = self._switch.usable_from(facts, in_force)
            driver.announce(runs_calls=in_force.is_own, in_force=in_force.hash, usable_from=usable_from)
            self._replica.dispatcher.was_in_force |= in_force.is_own
        elif cause is not None and not facts.is_fetching:
            self._seek(facts, in_force)
        driver.readiness.out_of_force = None
        if self.forwarder.sends_on:
            driver.readiness.out_of_force = switch.why_not_ready(facts, in_force.own, cause)

    def _seek(self, facts: Facts, in_force: InForce) -> None:
        driver = self._driver
        size_bytes = 0 if (manifest := driver.engine.snapshots.newest) is None else manifest.size_bytes
        is_full = driver.store.counters.stored_bytes - self._stored_bytes > UNEXECUTED_BYTES + size_bytes
        sought = switch.sought(facts, in_force.own, takes_any=False)
        driver.readiness.fetches_in_vain = sought == NEVER
        if sought == NEVER:
            sought = switch.sought(facts, in_force.own, takes_any=is_full or facts.is_left_behind)
        if sought != self._sought:
            self._sought = sought
            driver.post(FetchFrom(sought))
            driver.announce(awaited_checkpoint=0 if sought == NEVER else sought)

    def _unpin_absent(self, driver: Driver) -> None:
        """End the pins of peers without a link. They could block the last snapshot, and end with the process anyway.

        Say that IR stops while it fetches snapshot 7 from CA, which has 8 too. CA keeps no third snapshot, so it would
        wait for that pin until its stop times out.
        """
        absent = {peer.id for peer in driver.membership.roster.peers.values() if not peer.is_linked}
        for peer in absent - self._unpinned:
            driver.post(Unpin(peer))
        self._unpinned = absent

    def _unpin_learners(self, driver: Driver) -> None:
        """End the pins of learners, which could block the snapshot that a stop or a switch awaits for a whole fetch.

        A learner only has to fetch a later snapshot. A voter keeps its pin, since a majority may need its copy.
        """
        roster = driver.membership.roster
        voters = roster.others()
        for peer in roster.peers.values():
            if peer not in voters:
                driver.post(Unpin(peer.id))

    async def _submit(self, request: Ask | bytes) -> None:
        is_applied = False
        with suppress(Rejected, Refused, Unknown):
            if request is Ask.CHECKPOINT:
                await self._replica.dispatcher.checkpoint(awaits_snapshot=False)
            elif isinstance(request, Ask):
                await self._replica.dispatcher.ask_packed(pack_barrier())
            else:
                await self._replica.dispatcher.ask(cast(ReleasedMachine, self._driver.machine).switch_command(request))
            is_applied = True
        if not is_applied:
            await trio.sleep(RETRY_S)
        self._deploy.answered(is_applied)
        self._wake()

    def demand_holders(self) -> None:
        """Raise Rejected if a call would come after the last snapshot that a majority can hold."""
        driver = self._driver
        if is_closing(driver):
            raise Rejected("no_quorum", "a majority of the voters is stopping, or has stopped")
        if lacks_holders(driver):
            own = cast(ReleasedMachine, driver.machine).in_force.own
            why = "; ".join(switch.findings(facts_of(driver), own))
            raise self.forwarder.stalled("busy", f"too few voters run the release in force to save another call: {why}")

    async def stop(self) -> None:
        """Get all calls so far into a snapshot at a majority, unless they are. Return early if that is impossible."""
        async with self._stopping:
            with suppress(Rejected):  # the replica is loading a snapshot, and so has run no call
                if self._driver.is_closed:
                    return
                before = facts_of(self._driver)
                if not (before.has_state and (before.is_voter or self._is_helped(before))) or before.declines_snapshot:
                    return
                self._deploy.stop(before)
                await self._await_stopped()
                facts = facts_of(self._driver)
                # If the other voters go on, they will save the calls that came after the stop began.
                has_done_its_part = not facts.is_closing and (before.is_on_disk or facts.newest > self._deploy.began)
                if not (has_done_its_part or facts.is_on_disk):
                    text = "its last calls are in no snapshot: another release needs the snapshot of a peer"
                    self._replica.events.event("stopped_unsaved", text)

    def _is_helped(self, facts: Facts) -> bool:
        """True if this read replica needs a checkpoint, and the voters will propose one for it. See `Facts.asked`."""
        return not isinstance(self._driver.machine, ReleasedMachine) and not facts.is_on_disk

    async def _await_stopped(self) -> None:
        self._wake()
        with trio.move_on_after(self._stop_timeout_s):
            while self._deploy.stage is not Stage.STOPPED:
                await self._stepped.park()
        self._deploy.interrupt()
