"""The invariants of the model (docs/reference/rules.md): for every step, and for everything that was ever sent.

`check_step` compares a replica before and after one event. `check_restart` compares a restarted replica with what it
had sent. `Judge` looks at what all replicas together have sent: decisions, proposals, registrations, votes.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import combinations, permutations
from typing import Any, Final

from epaxos._ext.scc import GraphExecutor
from epaxos.command import NOP, Batch, Payload
from epaxos.ids import Ballot, InstanceId, Vector, covers
from epaxos.messages import Kept
from epaxos.protocols.epaxos.instance import Instance, Phase
from epaxos.protocols.epaxos.kinds import UNANIMOUS, members
from epaxos.protocols.epaxos.messages import (
    Accept,
    AcceptOK,
    PreAccept,
    PreAcceptOK,
    Proposal,
    RecoverOK,
    Validate,
    ValidateOK,
    Waiting,
)
from epaxos.quorums import quorums
from epaxos.testing.checkers.dependencies import depends
from tests.search.model.scope import Scope, slots
from tests.search.model.site import Crash, Decided, Event, FastCommit, Said, Site, What

ARRIVALS_MAX: Final = 4
"""Up to this many decisions are executed in every order of arrival."""


class Broken(AssertionError):
    """An invariant that does not hold."""

    def __init__(self, invariant: str, what: str) -> None:
        super().__init__(invariant, what)  # as they are: it crosses processes
        self.invariant = invariant

    def __str__(self) -> str:
        return ": ".join(self.args)


# ------------------------------------------------------------------------------------------------------------- a step


def check_step(before: Site, after: Site, event: Event, said: list[Said], scope: Scope) -> None:
    """Check I1, I2, I5, I11, I16, I21 and that decisions are final, for one replica. Raises Broken."""
    if isinstance(event, Crash):
        return
    old = before.protocol.state.live
    for id_, instance in after.protocol.state.live.items():
        was = old.get(id_) or Instance(id_)
        _check_growth(was, instance)
        if was.ack_dep is None and instance.ack_dep is not None:
            _check_registration(old, instance, scope)
    for _, what in said:
        if isinstance(what, FastCommit) and old[what.id].bal:
            raise Broken(
                "I11", f"{what.id} is decided at ballot 0 by {after.me}, which has promised {old[what.id].bal}"
            )
        if isinstance(what, Validate) and what.kind == UNANIMOUS and after.me in members(what.oq):
            known = old.get(what.id) or after.protocol.state.live.get(what.id)
            if known is not None and known.ack_dep != what.dep:
                raise Broken("I21", f"{after.me} answered {known.ack_dep} for {what.id}, and validates {what.dep}")


def _check_growth(was: Instance, now: Instance) -> None:
    if was.phase is Phase.COM:
        if (now.phase, now.nop, now.dep) != (was.phase, was.nop, was.dep):
            raise Broken("I7", f"the decision of {was.id} changed from {was.nop} {was.dep} to {now.nop} {now.dep}")
        return
    if now.bal < was.bal or now.abal < was.abal or now.abal > now.bal:
        raise Broken("I1", f"{was.id}: bal, abal went from {was.bal}, {was.abal} to {now.bal}, {now.abal}")
    if was.init_dep is not None and (now.init_dep, now.batch) != (was.init_dep, was.batch):
        raise Broken("I3", f"{was.id}: initial dependencies went from {was.init_dep} to {now.init_dep}")
    if was.ack_dep is not None and now.ack_dep != was.ack_dep:
        raise Broken("I2", f"{was.id}: the answer to PreAccept went from {was.ack_dep} to {now.ack_dep}")
    if now.dep and now.dep[now.id.lane] >= now.id.slot:
        raise Broken("I16", f"{now.id} depends on itself or on a later id of its lane: {now.dep}")


def _check_registration(old: Mapping[InstanceId, Instance], instance: Instance, scope: Scope) -> None:
    ack, batch = instance.ack_dep, instance.batch
    assert ack is not None and batch is not None
    for other in old.values():
        if other.init_dep is None or other.batch is None or other.id == instance.id:
            continue
        seen = covers(ack, other.id) or covers(other.init_dep, instance.id)
        if (batch.data, other.batch.data) in scope.conflicts and not seen:
            raise Broken("I5", f"{other.id} was registered and is not in {ack}, the answer about {instance.id}")


def check_restart(site: Site, said: Iterable[What]) -> None:
    """Check that the disk of a restarted replica supports everything that the replica has sent (I14). Raises Broken."""
    for what in said:
        id_ = getattr(what, "id", None)
        if id_ is None:
            continue
        state = site.protocol.state
        if state.is_compacted(id_):
            continue  # it never answers about this one again
        if isinstance(what, PreAccept | Proposal) and id_.slot <= state.reserved[id_.lane]:
            continue  # E1, E6
        instance = state.get(id_) or Instance(id_)
        if instance.phase is not Phase.COM and not _borne_out(instance, what):
            raise Broken("I14", f"replica {site.me} has said {what} and comes back with {instance.durable_state()}")


def _borne_out(instance: Instance, what: What) -> bool:
    match what:
        case Proposal():
            return instance.batch is not None
        case Accept() | AcceptOK():
            return instance.abal >= what.ballot and instance.phase is Phase.ACC
        case RecoverOK():
            return instance.bal >= what.ballot
        case PreAccept() if what.kind:
            return instance.batch is not None
        case ValidateOK() | Validate() if instance.kind == UNANIMOUS:
            return bool(instance.tried)
        case PreAccept() | ValidateOK() | Validate():
            return instance.init_dep is not None
        case PreAcceptOK():
            return instance.ack_dep == what.dep
        case FastCommit():  # F2: if the required acceptors do not hold the decision, a recovery breaks I8
            return instance.ack_dep == what.dep
        case _:
            return True


# ---------------------------------------------------------------------------------------------------- all that was said

Value = tuple[bool, Vector]
"""(True if it is a NOP, dependencies)."""


Decisions = dict[InstanceId, tuple[bytes | None, Vector]]
"""id -> (payload, or None for a NOP; dependencies)."""


class Facts:
    """The facts that one replica has sent, by kind."""

    def __init__(self) -> None:
        self.decided: dict[InstanceId, set[tuple[bytes | None, Vector]]] = {}
        self.fast: dict[InstanceId, Vector] = {}
        self.proposed: dict[tuple[InstanceId, Ballot], set[Value]] = {}
        """The values that this replica has proposed or voted for."""
        self.voted: dict[tuple[InstanceId, Ballot], set[Value]] = {}
        """Those for which it has voted. An Accept is its sender's vote, and a Proposal is not (E6)."""
        self.registered: dict[InstanceId, set[tuple[bytes, Vector]]] = {}
        self.acks: dict[InstanceId, set[Vector]] = {}
        """The answers to PreAccept. After a crash one may be on the disk and not sent: then a RecoverOK tells it."""
        self.waiting: set[tuple[InstanceId, int, Vector]] = set()
        self.unanimous: set[tuple[InstanceId, bytes, int]] = set()
        """(id, payload, core) of this replica's instances that equal answers decide."""
        self.has_snapshot = False
        """True if the replica has announced a snapshot."""

    @classmethod
    def of(cls, said: Iterable[What]) -> Facts:
        """Return the facts of what was sent."""
        facts = cls()
        for what in said:
            facts._add(what)
        return facts

    @property
    def key(self) -> frozenset[object]:
        """Equal for equal facts."""
        kinds: tuple[Mapping[Any, set[Any]], ...] = (
            self.decided,
            self.proposed,
            self.voted,
            self.registered,
            self.acks,
        )
        found: set[object] = {(kind, key, one) for kind, of in enumerate(kinds) for key, s in of.items() for one in s}
        return frozenset(found | set(self.fast.items()) | self.waiting | self.unanimous | {self.has_snapshot})

    def _add(self, what: What) -> None:
        sort = next(filter(None, map(_SORTED.get, type(what).__mro__)), None)  # a message may extend another
        if sort is not None:
            sort(self, what)

    def _decision(self, what: Decided) -> None:
        self.decided.setdefault(what.id, set()).add((_data(what.payload), what.dep))

    def _fast(self, what: FastCommit) -> None:
        self.fast[what.id] = what.dep

    def _proposal(self, what: Proposal) -> None:
        self.proposed.setdefault((what.id, what.ballot), set()).add((what.payload is NOP, what.dep))

    def _vote(self, what: Accept | AcceptOK) -> None:
        value = what.nop if isinstance(what, AcceptOK) else what.payload is NOP, what.dep
        for values in self.proposed, self.voted:
            values.setdefault((what.id, what.ballot), set()).add(value)

    def _registration(self, what: PreAccept | Validate) -> None:
        assert what.payload is not None, "the model has no batch so large that Validate omits it"
        self.registered.setdefault(what.id, set()).add((what.payload.data, what.init_dep))
        if isinstance(what, PreAccept) and what.kind == UNANIMOUS:
            self.unanimous.add((what.id, what.payload.data, what.oq))

    def _evidence(self, what: RecoverOK) -> None:
        if what.registered and what.payload is not None:
            self.registered.setdefault(what.id, set()).add((what.payload.data, what.init_dep))
        if what.phase == Phase.PRE:
            self.acks.setdefault(what.id, set()).add(what.dep)

    def _ack(self, what: PreAcceptOK) -> None:
        self.acks.setdefault(what.id, set()).add(what.dep)

    def _wait(self, what: Waiting) -> None:
        self.waiting.add((what.id, what.k, what.dep))

    def _snapshot(self, what: Kept) -> None:
        self.has_snapshot = True


_SORTED: Final[dict[type, Callable[[Facts, Any], None]]] = {
    Decided: Facts._decision,
    FastCommit: Facts._fast,
    Proposal: Facts._proposal,
    Accept: Facts._vote,
    AcceptOK: Facts._vote,
    PreAccept: Facts._registration,
    Validate: Facts._registration,
    RecoverOK: Facts._evidence,
    PreAcceptOK: Facts._ack,
    Waiting: Facts._wait,
    Kept: Facts._snapshot,
}


def _data(payload: Payload | None) -> bytes | None:
    return payload.data if isinstance(payload, Batch) else None


def _unanimous_values(replicas: list[Facts]) -> Iterator[tuple[InstanceId, bytes, Vector]]:
    """Yield the id, payload and dependencies of each unanimous instance that its whole quorum has answered alike."""
    for id_, payload, core in (one for facts in replicas for one in facts.unanimous):
        for dep in set.intersection(*(replicas[member].acks.get(id_, set()) for member in members(core))):
            yield id_, payload, dep


class Judge:
    """The invariants about what all replicas have sent together."""

    def __init__(self, scope: Scope, *, inside: bool = True) -> None:
        """Without `inside`, only what a user could notice is judged: agreement, visibility, the order of execution."""
        self.scope = scope
        self.inside = inside
        self._executed: set[frozenset[tuple[InstanceId, tuple[bytes | None, Vector]]]] = set()

    def judge(self, replicas: list[Facts]) -> Decisions:
        """Return the decisions if all invariants hold. Raises Broken."""
        decided = self._agreement(replicas)
        self._visibility(decided)
        if self.inside:
            registered = self._registration(replicas)
            self._proposals(replicas, decided)
            self._low_watermark(replicas, decided, registered)
            self._waiting(replicas)
            if self.scope.rumours:
                self._spent(decided, registered)
        if len(decided) > 1:
            self._order(decided)
        return decided

    def _agreement(self, replicas: list[Facts]) -> Decisions:
        decided: Decisions = {}
        for facts in replicas:
            for id_, values in facts.decided.items():
                for value in values:
                    if decided.setdefault(id_, value) != value:
                        raise Broken("I7 agreement", f"{id_} is decided as {_show(value)} and as {_show(decided[id_])}")
        self._unanimous(replicas, decided)
        self._chosen(replicas, decided)
        for id_, (payload, dep) in decided.items():
            if payload is None:
                if any(dep):
                    raise Broken("I12", f"{id_} is a Nop with dependencies {dep}")
                continue
            if payload not in [batch.data for batch in self.scope.lanes[id_.lane]]:
                raise Broken("I10", f"{id_} is decided as something that its coordinator never submitted")
            if dep[id_.lane] >= id_.slot:
                raise Broken("I16", f"{id_} depends on itself or on a later id of its lane: {dep}")
        return decided

    def _unanimous(self, replicas: list[Facts], decided: Decisions) -> None:
        """Add the values that the whole fixed quorum has answered: they are decided, even if no replica has heard that
        (K1)."""
        for id_, payload, dep in _unanimous_values(replicas):
            if decided.setdefault(id_, (payload, dep)) != (payload, dep):
                raise Broken(
                    "I7 agreement", f"{id_} is decided as {_show(decided[id_])}; the fixed quorum answered {dep}"
                )

    def _chosen(self, replicas: list[Facts], decided: Decisions) -> None:
        """Add the values with votes of a slow quorum: they are decided, whether or not a replica has
        counted the votes."""
        votes: dict[tuple[InstanceId, Ballot, Value], int] = {}
        for facts in replicas:
            for (id_, ballot), values in facts.voted.items():
                for value in values:
                    key = id_, ballot, value
                    votes[key] = votes.get(key, 0) + 1
        bound = {id_: data for facts in replicas for id_, pairs in facts.registered.items() for data, _ in pairs}
        slow = quorums(self.scope.n).slow
        for (id_, ballot, (nop, dep)), count in votes.items():
            if count < slow:
                continue
            payload = None if nop else bound[id_]
            known = decided.setdefault(id_, (payload, dep))
            if (known[0] is None) != nop or known[1] != dep:
                what = "Nop" if nop else str(dep)
                raise Broken("I7 agreement", f"{id_} is decided as {_show(known)}, and {what} by votes at {ballot}")

    def _visibility(self, decided: Decisions) -> None:
        commands = [(id_, payload, dep) for id_, (payload, dep) in decided.items() if payload is not None]
        checkpoints = self._checkpoints(decided)
        for (a, a_payload, a_dep), (b, b_payload, b_dep) in combinations(commands, 2):
            is_ordered = depends(a_dep, b, checkpoints) or depends(b_dep, a, checkpoints)
            if (a_payload, b_payload) in self.scope.conflicts and not is_ordered:
                raise Broken("I9 visibility", f"{a} with {a_dep} and {b} with {b_dep} conflict without an edge")

    def _checkpoints(self, decided: Decisions) -> dict[InstanceId, Vector]:
        return {id_: dep for id_, (payload, dep) in decided.items() if payload in self.scope.checkpoints}

    def _registration(self, replicas: list[Facts]) -> dict[InstanceId, Vector]:
        found: dict[InstanceId, tuple[bytes, Vector]] = {}
        for facts in replicas:
            for id_, pairs in facts.registered.items():
                for pair in pairs:
                    if found.setdefault(id_, pair) != pair:
                        raise Broken("I3", f"{id_} is registered with {pair[1]} and with {found[id_][1]}")
            for id_, acks in facts.acks.items():
                if len(acks) > 1:
                    raise Broken("I2", f"one replica answered PreAccept of {id_} with {sorted(acks)}")
        return {id_: dep for id_, (_, dep) in found.items()}

    def _proposals(self, replicas: list[Facts], decided: Decisions) -> None:
        """Check I6 and I8. Once an instance may be garbage-collected, a recovery may propose NOP against it (S59)."""
        found: dict[tuple[InstanceId, Ballot], Value] = {}
        for facts in replicas:
            for key, values in facts.proposed.items():
                for value in values:
                    if found.setdefault(key, value) != value:
                        raise Broken("I6", f"{key[0]} at ballot {key[1]}: {value} and {found[key]} are proposed")
        fast = {id_: dep for facts in replicas for id_, dep in facts.fast.items()}
        unanimous = {id_: dep for id_, _, dep in _unanimous_values(replicas)}
        watermarks = self._checkpoints(decided).values() if any(facts.has_snapshot for facts in replicas) else ()
        for (id_, ballot), (nop, dep) in found.items():
            if nop and ballot and any(covers(watermark, id_) for watermark in watermarks):
                continue
            what = "Nop" if nop else str(dep)
            if id_ in fast and (ballot == 0 or nop or dep != fast[id_]):
                raise Broken("I8", f"{id_} is decided fast with {fast[id_]}, and {what} is proposed at {ballot}")
            if id_ in unanimous and (nop or dep != unanimous[id_]):
                raise Broken(
                    "I8", f"the fixed quorum answered {unanimous[id_]} for {id_}, and {what} is proposed at {ballot}"
                )

    def _low_watermark(
        self,
        replicas: list[Facts],
        decided: Decisions,
        registered: Mapping[InstanceId, Vector],
    ) -> None:
        answers = [(id_, dep) for facts in replicas for id_, acks in facts.acks.items() for dep in acks]
        answers += [(id_, dep) for id_, (payload, dep) in decided.items() if payload is not None]
        for id_, dep in answers:
            low_watermark = registered.get(id_)
            if low_watermark is None or any(a > b for a, b in zip(low_watermark, dep, strict=True)):
                raise Broken("I4", f"{dep} for {id_} lacks some of its initial dependencies {low_watermark}")

    def _spent(self, decided: Decisions, registered: Mapping[InstanceId, Vector]) -> None:
        """Check I22. Without limits and slow disks, a slot is on its owner's disk just when its PreAccept has left."""
        for id_, init_dep in registered.items():
            for lane, last in enumerate(init_dep):
                for other in slots(lane, last):
                    if other not in registered and other not in decided:
                        raise Broken("I22", f"the initDep {init_dep} of {id_} covers {other}, which is still free")

    def _waiting(self, replicas: list[Facts]) -> None:
        for facts in replicas:
            for id_, k, dep in facts.waiting:
                agree = sum(dep in other.acks.get(id_, ()) for me, other in enumerate(replicas) if me != id_.lane)
                if agree < k:
                    raise Broken("I20", f"Waiting says that {k} answered {dep} for {id_}; {agree} did")

    def _order(self, decided: Decisions) -> None:
        """Check that conflicting commands execute in one order, however their decisions arrive (I13)."""
        key = frozenset(decided.items())
        if key in self._executed:
            return
        self._executed.add(key)
        arrivals = sorted(decided)
        first = self._execute(arrivals, decided)
        orders = permutations(arrivals) if len(arrivals) <= ARRIVALS_MAX else iter([tuple(reversed(arrivals))])
        for order in orders:
            if self._execute(order, decided) != first:
                raise Broken("I13 order", f"{_orders(decided)} are executed in different orders")

    def execution(self, decided: Decisions, ran: Sequence[InstanceId]) -> None:
        """Check what one replica has executed: conflicting commands in the common order, and none left out before
        another (I13)."""
        places = {id_: place for place, id_ in enumerate(ran)}
        for first, second in self._execute(sorted(decided), decided):
            if second in places and places.get(first, len(ran)) > places[second]:
                raise Broken("I13 order", f"{second} is executed before {first}, which others execute first")

    def _execute(self, order: Iterable[InstanceId], decided: Decisions) -> list[tuple[InstanceId, InstanceId]]:
        """Return the pairs of conflicting ids in the order of their execution."""
        batches = {batch.data: batch for batch in self.scope.batches}
        executor = GraphExecutor(self.scope.n)
        ran: list[InstanceId] = []
        for id_ in order:
            payload, dep = decided[id_]
            sccs = executor.decide([(id_, NOP if payload is None else batches[payload], dep)])
            ran += [one for scc in sccs for one in scc]
        return sorted((a, b) for a, b in combinations(ran, 2) if (decided[a][0], decided[b][0]) in self.scope.conflicts)


def _show(value: tuple[bytes | None, Vector]) -> str:
    return "Nop" if value[0] is None else str(value[1])


def _orders(decided: Decisions) -> str:
    return ", ".join(f"{id_} {_show(value)}" for id_, value in sorted(decided.items()))
