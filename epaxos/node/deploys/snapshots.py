"""Decides when a replica takes snapshots for deploys. It is pure: `handover.py` gives it facts, and acts for it.

- A replica that stops cleanly has a snapshot taken first, so that its next release finds no old call to run.
- A running voter takes the snapshots that a peer or the switch (`switch.py`) awaits, and proposes that switch.

Safety does not depend on this module. A bug here only makes a replica wait, or refuse to start.
"""

import math
from collections.abc import Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from epaxos.node.deploys.facts import Facts, can_save
from epaxos.node.deploys.switch import Due

STALL_S: Final = 5.0
"""A stop gives up after this time without progress, plus the time that it has taken so far: peers may be slower."""
AGAIN_S: Final = 1.0
"""The time after which a missing snapshot is requested again, since not every checkpoint leads to a snapshot."""
CALLS_S: Final = 2.0
"""How long a stop waits for its peers' calls. A peer with other links may not see a need to hold its calls back."""


class Stage(Enum):
    OPEN = auto()  # the replica runs, and does what is due for a switch
    LISTENING = auto()  # it has announced a clean stop, and learns who else stops
    STOPPING = auto()  # the stop begins, or begins again since calls have come after its snapshot
    DRAINING = auto()  # it waits for the calls that are under way
    SAVING = auto()  # it waits until a majority holds its snapshot
    STOPPED = auto()  # it has done what it could


_STOPPING: Final = (Stage.LISTENING, Stage.STOPPING, Stage.DRAINING, Stage.SAVING)


class Event(Enum):
    SNAPSHOT_FAILED = auto()
    STOP = auto()  # the program stops cleanly
    HEARD = auto()  # it knows who else stops, or will learn it while it saves
    CLOSING = auto()  # too few voters stay to save another call
    MAY_SAVE = auto()  # no call under way has to be awaited
    SAVED = auto()  # a majority holds a snapshot, and needs no later one
    MORE_CALLS = auto()  # a majority holds a snapshot, which may lack the last calls
    INTERRUPTED = auto()  # the incarnation has ended, or the stop has stalled


_IN_A_STOP: Final = {Event.STOP: Stage.LISTENING, Event.INTERRUPTED: Stage.STOPPED}
TRANSITIONS: Final[Mapping[Stage, Mapping[Event, Stage]]] = {
    Stage.OPEN: {Event.STOP: Stage.LISTENING, Event.INTERRUPTED: Stage.OPEN},
    Stage.LISTENING: {Event.HEARD: Stage.STOPPING, **_IN_A_STOP},
    Stage.STOPPING: {Event.CLOSING: Stage.DRAINING, Event.MAY_SAVE: Stage.SAVING, **_IN_A_STOP},
    Stage.DRAINING: {Event.MAY_SAVE: Stage.SAVING, **_IN_A_STOP},
    Stage.SAVING: {
        Event.SAVED: Stage.STOPPED,
        Event.MORE_CALLS: Stage.STOPPING,
        Event.SNAPSHOT_FAILED: Stage.STOPPED,
        **_IN_A_STOP,
    },
    Stage.STOPPED: _IN_A_STOP,
}
"""Every way in which the stage changes. An event that its stage does not list is a bug, and raises KeyError."""


class Ask(Enum):
    """The commands that a deploy submits, besides the switch."""

    CHECKPOINT = auto()
    BARRIER = auto()
    DRAIN = auto()  # a barrier after this replica's last call, which a stopping peer waits for


class Effects(NamedTuple):
    """What a replica does after a step."""

    request: Ask | bytes | None
    """What to submit, if anything. Bytes are the argument of a switch. Call `Deploy.answered` with the outcome."""
    unthrottles: bool
    """True if snapshots should be written at disk speed, for longer than `AGAIN_S`."""
    is_idle: bool
    """True if only a report, a call or a stop can lead to an effect. Otherwise a step must follow each change."""
    wake_s: float
    """The latest time of the next step."""


class Deploy:
    """The state machine of one replica's snapshots for deploys, through all of its incarnations."""

    def __init__(self) -> None:
        self.stage = Stage.OPEN
        self.awaited = 0
        """The checkpoint whose snapshot a majority must hold, or 0."""
        self.began = 0
        """The last checkpoint before the stop began."""
        self.is_quiet = False
        """True if this replica holds its calls back, and has none under way."""
        self._incarnation = self._durable = 0
        self._request: Ask | bytes | None = None
        """The request that has no outcome yet. At most one is under way."""
        self._has_asked = self._has_drained = False
        self._began_s = self._deadline_s = self._again_s = 0.0
        self._pressed: tuple[int, bool] | None = None
        """`Facts.newest` and `Facts.is_writing` at the last step that unthrottled snapshots.

        A later awaited checkpoint is not progress. Suppose that VA can take no snapshot, and CA stops. CA awaits each
        new snapshot of its own, so the two would make a checkpoint and a snapshot in every round trip.
        """

    def stop(self, facts: Facts) -> None:
        """Begin a stop: get all calls so far into a snapshot at a majority."""
        self._on(Event.STOP)
        self._incarnation = facts.incarnation
        self.began = facts.checkpoint
        self._durable = facts.durable
        self._began_s = facts.now_s
        self._deadline_s = facts.now_s + STALL_S

    def interrupt(self) -> None:
        """End the stop that is under way, since the incarnation has ended."""
        self._on(Event.INTERRUPTED)

    def answered(self, is_applied: bool) -> None:
        """Record the outcome of the last request."""
        request = self._request
        self._request = None
        self._has_asked = is_applied and request is Ask.CHECKPOINT and self.awaited > 0
        if self.stage is Stage.LISTENING and request is Ask.BARRIER:
            self._on(Event.HEARD)
        elif self.stage is Stage.DRAINING and request is Ask.BARRIER:
            self._has_drained = is_applied
        elif request is Ask.DRAIN:
            self.is_quiet = is_applied

    def step(self, facts: Facts, due: Due) -> Effects:
        """Advance as far as the facts allow, and return what to do next."""
        if self._incarnation != facts.incarnation or (self.stage in _STOPPING and self._has_stalled(facts)):
            self.interrupt()
        self._incarnation = facts.incarnation
        before = self.stage
        request: Ask | bytes | None = None
        unthrottles = False
        if self.stage is Stage.OPEN:
            self.awaited = due.awaited
        self.is_quiet &= facts.is_closing
        if self._request is None and not self.is_quiet and _owes_quiet(facts):
            request = self._request = Ask.DRAIN
        if self._request is None and self.stage is not Stage.STOPPED:
            request = self._request = due.switch if self.stage is Stage.OPEN else self._step_stop(facts)
        awaited = max(self.awaited, facts.asked if facts.is_voter and facts.has_state and not facts.has_failed else 0)
        wake_s = self._deadline_s if self.stage in _STOPPING and facts.now_s < self._deadline_s else math.inf
        if self.stage is Stage.DRAINING and self._awaits_calls(facts):
            wake_s = min(wake_s, self._began_s + CALLS_S)
        if facts.newest < awaited and self._request is None:
            progress = facts.newest, facts.is_writing
            if unthrottles := progress != self._pressed or facts.now_s >= self._again_s:
                defers = progress != self._pressed and facts.newest >= self.awaited and not _helps_first(facts)
                self._pressed = progress
                self._again_s = facts.now_s + AGAIN_S
                request = self._request = None if facts.is_writing or defers else Ask.CHECKPOINT
            wake_s = min(wake_s, self._again_s)
        is_idle = self.stage in (Stage.OPEN, Stage.STOPPED) and not self.awaited and awaited <= facts.newest
        return Effects(request, unthrottles, is_idle, wake_s if self.stage is before else facts.now_s)

    def announced(self, facts: Facts) -> int:
        """Return `Report.awaited_checkpoint`. A stop needs a majority for its own snapshot, which may be later."""
        return max(self.awaited, facts.newest) if self.stage is Stage.SAVING else self.awaited

    def _on(self, event: Event, awaited: int = 0) -> None:
        self.stage = TRANSITIONS[self.stage][event]
        self.awaited = awaited
        self._has_asked = False
        if self.stage is Stage.STOPPING:
            self._has_drained = False

    def _step_stop(self, facts: Facts) -> Ask | None:
        """Advance a stop, and return its next request. Unless the cluster is closing, one snapshot is enough.

        A stop takes a round trip even if it needs no snapshot. Suppose that VA and IR stop together, with all calls
        saved, while one of CA is on its way. Each would count on the other to go on, and no majority would save it.

        A stop also awaits a later snapshot that a peer has requested, since a call may have come between the two.
        """
        saved = facts.held if can_save(facts) else facts.newest
        while True:
            match self.stage:
                case Stage.LISTENING if facts.is_on_disk and not facts.is_closing:
                    return Ask.BARRIER
                case Stage.LISTENING:
                    self._on(Event.HEARD)
                case Stage.STOPPING if facts.is_closing:
                    self._on(Event.CLOSING)
                case Stage.DRAINING if facts.is_closing and not self._has_drained:
                    return None if self._awaits_calls(facts) else Ask.BARRIER
                case Stage.STOPPING | Stage.DRAINING:
                    self._on(Event.MAY_SAVE, facts.newest if facts.is_on_disk else facts.checkpoint + 1)
                case Stage.SAVING if saved >= self.awaited and not (facts.is_closing and facts.is_writing):
                    is_last = not facts.is_closing or (self._has_drained and facts.is_saved)
                    self._on(Event.SAVED if is_last else Event.MORE_CALLS)
                case Stage.SAVING if self._has_asked and facts.has_failed:
                    self._on(Event.SNAPSHOT_FAILED)
                case _:
                    return None

    def _awaits_calls(self, facts: Facts) -> bool:
        """True while a peer may still make a call that the last snapshot must have, as a distant peer may."""
        may_come = any(each.is_linked and each.report.may_call for each in facts.others)
        return may_come and facts.now_s < self._began_s + CALLS_S

    def _has_stalled(self, facts: Facts) -> bool:
        """True if a stop has made no progress in time, or has neither a quorum nor a snapshot under way.

        No fixed time fits every state, since a snapshot of gigabytes takes minutes. So each sync counts as progress,
        and moves the deadline. Without any deadline, a hung peer would cost each stop its whole `stop_timeout_s`.
        During a deploy, a voter that drops its state gets the time that its starts need.
        """
        if self._durable != facts.durable:
            self._durable = facts.durable
            self._deadline_s = 2 * facts.now_s - self._began_s + STALL_S
        if facts.is_mixed and (loading_s := max((each.loading_s for each in facts.others), default=0)):
            self._deadline_s = max(self._deadline_s, facts.now_s + loading_s)
        return facts.now_s >= self._deadline_s or not (facts.has_quorum or facts.is_writing or _awaits_peer(facts))


def _awaits_peer(facts: Facts) -> bool:
    """True during a deploy if a voter has just lost its links, or has only one of them again.

    Say that IR is down, and CA runs the new release. At the first old call CA drops its state, and its links with it.
    If VA gave up its stop at that moment, no voter would have a snapshot with that call.
    """
    is_returning = (each.is_loading or (each.away_s is None and not each.is_linked) for each in facts.others)
    return facts.is_mixed and any(is_returning)


def _owes_quiet(facts: Facts) -> bool:
    """True if a peer that stops waits for the last call of this replica."""
    is_awaited = any(each.is_linked and each.report.is_stopping for each in facts.others)
    return is_awaited and facts.is_closing and facts.is_voter and facts.has_state


def _helps_first(facts: Facts) -> bool:
    """True if this replica is the one to request a peer's snapshot at once. The other voters wait for `AGAIN_S`.

    Say that CA awaits snapshot 4, and VA and IR both ask. They take snapshot 5, and are busy at checkpoint 6, where CA
    replaces its unconfirmed snapshot. So CA awaits 6, and both ask again, for ever.
    """
    helpers = (each for each in facts.others if each.is_linked and not each.report.awaited_checkpoint)
    return all(facts.name < each.name for each in helpers)
