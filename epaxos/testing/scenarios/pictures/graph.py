"""The decisions of a scenario as a graph: an arrow leads from each command to those that it depends on."""

from collections.abc import Iterator
from itertools import chain

from epaxos.ids import InstanceId
from epaxos.testing.scenarios.agreement import do_conflict
from epaxos.testing.scenarios.narrator import Narrator
from epaxos.testing.scenarios.pictures.labels import label, of_id


def graph(narrator: Narrator) -> str:
    """Return a flowchart of all decided ids, with a box around each cycle.

    Replicas may differ in the order of commands that do not conflict. The numbers are the order at the first of the
    replicas that have executed the most.
    """
    cluster = narrator.cluster
    sccs = max((site.sccs for site in cluster.sites), key=lambda sccs: sum(map(len, sccs)))
    places = {id_: place for place, id_ in enumerate(chain(*sccs), start=1)}
    nodes = {id_: f"n{number}" for number, id_ in enumerate(sorted(cluster.decided), start=1)}

    def node(id_: InstanceId) -> str:
        place = f"executes {_ordinal(places[id_])}" if id_ in places else "decided"
        text = label(f"{of_id(narrator, id_)} = {narrator.payload_text(id_)}", place)
        return f'{nodes[id_]}["{text}"]'

    lines = []
    for number, scc in enumerate(sccs, start=1):
        if len(scc) == 1:
            lines.append(node(scc[0]))
        else:
            lines += [f'subgraph group{number} ["one group"]', "    direction LR"]
            lines += [*(f"    {node(id_)}" for id_ in scc), "end"]
    lines += [node(id_) for id_ in nodes if id_ not in places]
    lines += [f"{nodes[id_]} --> {nodes[other]}" for id_, other in _edges(narrator)]
    return "\n    ".join(["flowchart RL", *(lines or ['none["nothing is decided"]'])])


def _ordinal(number: int) -> str:
    ending = "th" if number % 100 in (11, 12, 13) else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number}{ending}"


def _edges(narrator: Narrator) -> Iterator[tuple[InstanceId, InstanceId]]:
    """Yield (id, dependency), without the dependencies that a later one in the same lane leads to."""
    direct = {id_: _dependencies(narrator, id_) for id_ in sorted(narrator.cluster.decided)}
    for id_, others in direct.items():
        for other in others:
            later = (each for each in others if each.lane == other.lane and each.slot > other.slot)
            if not any(other in direct[each] for each in later):
                yield id_, other


def _dependencies(narrator: Narrator, id_: InstanceId) -> list[InstanceId]:
    """Return the decided ids under the vector of an id that conflict with it. In a log, return the entry before it."""
    decided = narrator.cluster.decided
    _, order = next(iter(decided[id_]))
    others = sorted(other for other in decided if other.epoch == id_.epoch and other != id_)
    if isinstance(order, int):
        return [other for other in others if other.slot == id_.slot - 1]
    return [other for other in others if other.slot <= order[other.lane] and do_conflict(narrator, id_, other)]
