"""Makes every local step once: (local state, event) -> (local state, what is sent), by number.

Worlds consist of the same few local states, so millions of worlds need some ten thousand steps of the protocol.
`Site.digest` tells local states apart, and each has one `Site`, which is never changed.
"""

import gc
from typing import Final, NamedTuple

from epaxos.ids import ReplicaId
from epaxos.internal_limits import INTERNAL_LIMITS
from epaxos.messages import Message
from epaxos.protocols.epaxos.instance import Phase
from epaxos.protocols.epaxos.kinds import members
from epaxos.protocols.epaxos.messages import AcceptOK, Nack, PreAcceptOK
from tests.search.model.holding import HoldingSite
from tests.search.model.invariants import Broken, check_step
from tests.search.model.scope import Scope
from tests.search.model.site import Deliver, Event, Fire, Recover, Site, Sync, What

_STEPS_A_COLLECTION: Final = 64
_LIMITS: Final = INTERNAL_LIMITS._replace(reserved_slots=0, distant_reserved_slots=0)
"""Only slots in use are reserved. Each further one would be one more instance after a restart."""
NOWHERE: Final = -1
"""The local state after a step that broke an invariant."""


class InFlightMessage(NamedTuple):
    """A message that was sent, or a marker that a replica left of itself (target OUTSIDE)."""

    source: ReplicaId
    target: ReplicaId
    what: What


class Step(NamedTuple):
    """The result of a local step."""

    after: int
    flights: tuple[int, ...]
    broken: Broken | None = None


class Table:
    """All known local states and local steps of a scope."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.sites: list[Site] = []
        self.flights: list[InFlightMessage] = []
        self.real_steps = 0
        self._numbers: dict[bytes, int] = {}
        self._flight_numbers: dict[InFlightMessage, int] = {}
        self._steps: dict[tuple[int, Event], Step] = {}
        self._deliveries: dict[int, Step] = {}
        self._choices: dict[int, tuple[tuple[Event, ...], tuple[Recover, ...]]] = {}
        self._immortal: dict[int, int] = {}

    def first(self, me: ReplicaId) -> int:
        """Return a replica with an empty disk, after its Start."""
        scope = self.scope
        if scope.checkpoints:
            return self._number(HoldingSite(me, scope.n))
        site = Site(
            me,
            scope.n,
            slow_disk=scope.slow_disk or (scope.is_distant and bool(scope.lanes[me])),
            mortal=scope.restarts > 0,
            asked=True,
            core=scope.core,
            limits=_LIMITS,
            is_near=scope.is_near,
            is_distant=scope.is_distant,
        )
        return self._number(site)

    def deliver(self, local: int, flight: int) -> Step:
        """Deliver the message with that number to its target."""
        key = local << 32 | flight
        step = self._deliveries.get(key)
        if step is None:
            source, _, message = self.flights[flight]
            assert isinstance(message, Message)
            waits = self.scope.is_lean and _is_early(self.sites[local], source, message)
            step = self._deliveries[key] = Step(local, ()) if waits else self._make(local, Deliver(source, message))
        return step

    def step(self, local: int, event: Event) -> Step:
        """Take any other event."""
        step = self._steps.get((local, event))
        if step is None:
            step = self._steps[local, event] = self._make(local, event)
        return step

    def choices(self, local: int) -> tuple[tuple[Event, ...], tuple[Recover, ...]]:
        """Return (what this replica may do by itself, the recoveries that it may begin)."""
        found = self._choices.get(local)
        if found is None:
            site = self.sites[local]
            alone: list[Event] = [Fire(timer) for timer in sorted(site.timers, key=repr)]
            if site.saves and (site.slow_disk or site.urgent > site.durable):
                alone.append(Sync())
            rumours = [id_ for id_ in self.scope.rumours if id_.lane != site.me and id_ not in site.protocol.state.live]
            ids = rumours if self.scope.rumours else site.protocol.recoverable()
            early = [Recover(id_, early=True) for id_ in ids if site.protocol.may_validate_early(id_)]
            found = self._choices[local] = tuple(alone), (*map(Recover, ids), *early)
        return found

    def immortal(self, local: int) -> int:
        """Return the same replica, which will not crash any more."""
        found = self._immortal.get(local)
        if found is None:
            clone = self.sites[local].copy()
            clone.mortal = False
            found = self._immortal[local] = self._number(clone)
        return found

    def _make(self, local: int, event: Event) -> Step:
        self.real_steps += 1
        if self.real_steps % _STEPS_A_COLLECTION == 0:
            gc.collect(0)  # the explorer has turned the collector off, and discarded protocol objects have cycles
        before = self.sites[local]
        after = before.copy()
        try:
            said = after.on_event(event)
            check_step(before, after, event, said, self.scope)
        except AssertionError as error:
            return Step(NOWHERE, (), error if isinstance(error, Broken) else Broken("assertion", str(error)))
        after.drop_idle_timers()
        if self.scope.is_lean:
            said = [one for one in said if not isinstance(one[1], Nack)]
        flights = tuple(dict.fromkeys(self._flight(InFlightMessage(before.me, target, what)) for target, what in said))
        return Step(self._number(after), flights)

    def _number(self, site: Site) -> int:
        digest = site.digest()
        number = self._numbers.get(digest)
        if number is None:
            number = self._numbers[digest] = len(self.sites)
            self.sites.append(site)
        return number

    def _flight(self, flight: InFlightMessage) -> int:
        number = self._flight_numbers.get(flight)
        if number is None:
            number = self._flight_numbers[flight] = len(self.flights)
            self.flights.append(flight)
        return number


def _is_early(site: Site, source: ReplicaId, message: Message) -> bool:
    """True for an answer or a vote that its receiver would only store. See `Scope.is_lean`."""
    if not isinstance(message, PreAcceptOK | AcceptOK):
        return False
    instance = site.protocol.state.live.get(message.id)
    if instance is None:
        return True
    if isinstance(message, AcceptOK):
        return instance.phase is not Phase.ACC or instance.abal != message.ballot
    before = [member for member in members(instance.oq) if instance.kind and member < source]
    return instance.init_dep is None or any(member not in instance.answers for member in before)
