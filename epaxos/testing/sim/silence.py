"""Long faults of one replica: it is frozen, its disk hangs, or it is cut off until it needs a snapshot.

One of them may outlast all other faults. It then ends when the other replicas have served clients without that one.
"""

from functools import partial
from typing import Final

from epaxos.protocols.interface import NEVER
from epaxos.testing.checkers.record import Call
from epaxos.testing.sim import faults
from epaxos.testing.sim.cluster import SimCluster
from epaxos.testing.sim.loads.workload import Clients, Errand
from epaxos.testing.sim.simulated_node import Node

SILENCES: Final = (faults.FREEZE, faults.HUNG_DISK, faults.LARGE_STATE)


class Silence:
    """One such fault. The links of the replica stay up, so its peers get no hint."""

    def __init__(self, cluster: SimCluster, node: Node, kind: str) -> None:
        self._cluster = cluster
        self._node = node
        self._kind = kind
        self._others = [other for other in cluster.nodes if other is not node]
        self._errands: list[Errand] = []
        self.silent = [node]

    def begin(self) -> None:
        """Silence the replica. A restart ends a freeze or a hung disk."""
        node = self._node
        if self._kind == faults.LARGE_STATE:
            for other in self._others:
                self._cluster.network.cut(node.me, other.me)
                self._cluster.network.cut(other.me, node.me)
        elif node.up and self._kind == faults.FREEZE:
            node.pause(NEVER)
        elif node.up:
            node.hang_disk(True)

    def end(self) -> None:
        """Let the replica continue."""
        node = self._node
        if self._kind == faults.LARGE_STATE:
            for other in self._others:
                self._cluster.network.uncut(node.me, other.me)
                self._cluster.network.uncut(other.me, node.me)
                self._cluster.connect(node, other)
        elif self._kind == faults.FREEZE:
            node.resume()
        elif node.up:
            node.hang_disk(False)

    def outlast(self, clients: Clients) -> None:
        """Continue after all other faults were healed, and submit a command at every other replica."""
        self.begin()
        self._errands = [Errand(clients, partial(clients.visit, other)) for other in self._others]

    def unserved(self) -> list[Call]:
        """Return the commands of `outlast` that have not succeeded yet."""
        return [call for errand in self._errands for call in errand.unserved()]
