"""Checks whether the replicas of a cluster by hand agree on decisions, on their order and on the state."""

from collections.abc import Callable, Hashable, Iterator
from itertools import combinations

from epaxos.command import NOP, Batch
from epaxos.engine.epochs.position import is_checkpoint
from epaxos.ids import InstanceId, ReplicaId, Vector
from epaxos.kv.keyspace.store import Value
from epaxos.kv.saved import load_records
from epaxos.protocols.interface import Order
from epaxos.testing.byhand import site_of
from epaxos.testing.checkers.commutation import conflict
from epaxos.testing.checkers.dependencies import depends
from epaxos.testing.scenarios.narrator import Narrator


def report(narrator: Narrator) -> list[str]:
    """Return decisions, orders and states, one a line, and at the end what is wrong with them, or `agreed`."""
    wrong = [*_two_decisions(narrator), *_unordered(narrator), *_two_orders(narrator), *_two_versions(narrator)]
    return [*_decisions(narrator), *_orders(narrator), *_versions(narrator), *_states(narrator), *(wrong or ["agreed"])]


def _decisions(narrator: Narrator) -> Iterator[str]:
    words = narrator.words
    for id_, values in sorted(narrator.cluster.decided.items()):
        for (payload, order), sites in values.items():
            where = f"at {words.replicas(sites)}"
            voters = set(map(site_of, narrator.cluster.configurations[id_.epoch].voters))
            rest = voters - {site for sites in values.values() for site in sites}
            unknown = f", not at {words.replicas(rest)}" if rest else ""
            yield f"{narrator.id(id_)} is {words.payload(payload)}{_order(narrator, id_, order)} {where}{unknown}"


def _order(narrator: Narrator, id_: InstanceId, order: Order) -> str:
    return "" if isinstance(order, int) else f" dep={narrator.words_of(id_.epoch).vector(order)}"


def _grouped[K: Hashable](narrator: Narrator, value: Callable[[ReplicaId], K]) -> dict[K, list[ReplicaId]]:
    """Return the running replicas by a value."""
    found: dict[K, list[ReplicaId]] = {}
    for i, site in enumerate(narrator.cluster.sites):
        if site.up:
            found.setdefault(value(i), []).append(i)
    return found


def _ran(narrator: Narrator, i: ReplicaId) -> tuple[InstanceId, ...]:
    return tuple(id_ for scc in narrator.cluster.sites[i].sccs for id_ in scc)


def _orders(narrator: Narrator) -> Iterator[str]:
    for ids, sites in _grouped(narrator, lambda i: _ran(narrator, i)).items():
        yield f"order {' '.join(map(narrator.id, ids)) or '(nothing)'} at {narrator.words.replicas(sites)}"


def _versions_of(narrator: Narrator) -> Iterator[tuple[InstanceId, dict[int, set[ReplicaId]]]]:
    """Yield each id that a machine has run, with `Mortal.ran`."""
    for id_, values in sorted(narrator.cluster.decided.items()):
        for payload, _ in values:
            if isinstance(payload, Batch) and payload.name in narrator.cluster.ran:
                yield id_, narrator.cluster.ran[payload.name]


def _versions(narrator: Narrator) -> Iterator[str]:
    """Yield the version under which each command ran, if any ran after a switch."""
    found = [(version, id_, sites) for id_, ran in _versions_of(narrator) for version, sites in ran.items()]
    for version, id_, sites in sorted(found) if any(version > 1 for version, _, _ in found) else ():
        yield f"{narrator.id(id_)} ran under version {version} at {narrator.words.replicas(sites)}"


def _shown(value: Value) -> str:
    return value.decode() if isinstance(value, bytes) else str(value)


def _states(narrator: Narrator) -> Iterator[str]:
    def state(i: ReplicaId) -> str:
        values, *_ = load_records(narrator.cluster.sites[i].machine.save())
        return " ".join(f"{key.decode()}={_shown(value)}" for key, value in sorted(values.items())) or "(empty)"

    for text, sites in _grouped(narrator, state).items():
        yield f"state {text} at {narrator.words.replicas(sites)}"


# ------------------------------------------------------------------------------------------------------ what is wrong


def _two_decisions(narrator: Narrator) -> Iterator[str]:
    for id_, values in sorted(narrator.cluster.decided.items()):
        if len(values) > 1:
            yield f"WRONG: {narrator.id(id_)} was decided in {len(values)} ways"


def _two_versions(narrator: Narrator) -> Iterator[str]:
    for id_, ran in _versions_of(narrator):
        if len(ran) > 1:
            yield f"WRONG: {narrator.id(id_)} ran under {len(ran)} versions"


def do_conflict(narrator: Narrator, a: InstanceId, b: InstanceId) -> bool:
    """True if two decided ids are of one epoch, and their commands conflict."""
    (x, _), (y, _) = next(iter(narrator.cluster.decided[a])), next(iter(narrator.cluster.decided[b]))
    if a.epoch != b.epoch or not isinstance(x, Batch) or not isinstance(y, Batch):
        return False
    return conflict(x, y)


def _checkpoints(narrator: Narrator, epoch: int) -> dict[InstanceId, Vector]:
    """Return the dependencies of the decided checkpoints of an epoch."""
    return {
        id_: order
        for id_, values in narrator.cluster.decided.items()
        for payload, order in values
        if id_.epoch == epoch and isinstance(payload, Batch) and is_checkpoint(payload) and isinstance(order, tuple)
    }


def _unordered(narrator: Narrator) -> Iterator[str]:
    """Yield pairs of decided ids that conflict without a dependency, also through checkpoints (I9)."""
    decided = sorted(narrator.cluster.decided.items())
    checkpoints = {epoch: _checkpoints(narrator, epoch) for epoch in {id_.epoch for id_, _ in decided}}
    for (a, a_values), (b, b_values) in combinations(decided, 2):
        for x, x_order in a_values:
            for y, y_order in b_values:
                if a.epoch != b.epoch or NOP in (x, y) or isinstance(x_order, int) or isinstance(y_order, int):
                    continue
                is_ordered = depends(x_order, b, checkpoints[a.epoch]) or depends(y_order, a, checkpoints[a.epoch])
                if not is_ordered and do_conflict(narrator, a, b):
                    yield f"WRONG: {narrator.id(a)} and {narrator.id(b)} conflict, and neither depends on the other"


def _two_orders(narrator: Narrator) -> Iterator[str]:
    """Yield conflicting ids that ran in different orders."""
    places = {i: {id_: at for at, id_ in enumerate(_ran(narrator, i))} for i in range(narrator.cluster.n)}
    for a, b in combinations(sorted(narrator.cluster.decided), 2):
        orders = {at[a] < at[b] for at in places.values() if a in at and b in at}
        if len(orders) > 1 and do_conflict(narrator, a, b):
            yield f"WRONG: {narrator.id(a)} and {narrator.id(b)} ran in both orders"
