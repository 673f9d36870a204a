"""Damaged records: flipped bits on the disks of replicas that run or are down, and the scrubs that find them.

A start that meets a damaged record is refused. An operator would replace that replica. Here the disk gives the right
bytes back instead, so the run goes on with the same members.

The same happens when no repair can exist. If VA is frozen, and the only other copy of an entry that IR lacks is damaged
at the leader, nothing commits. So a replica that cannot read what a peer asks for counts as one that is down, and the
cluster must serve if the others are a quorum.
"""

from __future__ import annotations

from typing import Final

from epaxos.engine.apply.applied_log import APPLIED, CUT, RESULTS
from epaxos.engine.epochs.record_keys import STAGED, pulled_scc
from epaxos.engine.snapshot.store import snapshot_of
from epaxos.engine.submission import Damaged, Scrubbed
from epaxos.ids import InstanceId, ReplicaId
from epaxos.protocols.registry import PROTOCOLS
from epaxos.storage.records import END_OF_KEYS
from epaxos.testing.checkers.record import Incarnation
from epaxos.testing.sim.cluster import SimCluster
from epaxos.testing.sim.forks import between, chance, log_between, pick
from epaxos.testing.sim.node import Node
from epaxos.testing.spoiling import id_of

REPAIR_US: Final = 12_000_000
"""The time after the last fault for which a cluster may wait for a record that no quorum can read."""
SCRUB_US: Final = 1_000_000
"""The longest time until a scrub finds damage."""


class Damage:
    """The damage of one run."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._rng = cluster.forks["damage"]
        self._scrubs = 0
        """The number of scrubs that are due."""

    def strike(self, node: Node) -> None:
        """Damage a few records of one replica."""
        cluster, rng = self._cluster, self._rng
        keys = [key for key, _ in node.disk.scan(b"", END_OF_KEYS) if self._may_spoil(node, key)]
        if chance(rng, 0.6):  # peers ask for the newest decisions
            ids = {key: id_ for key in keys if (id_ := self._id_of(key))}
            keys = sorted(ids, key=ids.__getitem__)[-12:]
        for _ in range(between(rng, 1, 3) if keys else 0):
            key = pick(rng, keys)
            cluster.trace.line(f"{cluster.now_us} {node.me} has a damaged record {key!r}")
            node.spoil(key)
        self.scrub_soon(node)

    def _may_spoil(self, node: Node, key: bytes) -> bool:
        """True unless the replica itself would read the record while it runs, and rightly stop."""
        if key.startswith(STAGED) or not node.incarnation.number:
            return False
        id_ = self._id_of(key)
        if node.up and id_ is not None and id_.epoch == node.engine.epoch:
            return id_._replace(epoch=0) in node.executor.executed()
        return not node.up or self._is_replaceable(key)

    def _id_of(self, key: bytes) -> InstanceId | None:
        return id_of(key, lambda epoch: self._cluster.epochs[epoch].configuration.protocol)

    def _is_replaceable(self, key: bytes) -> bool:
        """True for a record of a snapshot or of the log."""
        is_applied = key[:1] in (APPLIED, RESULTS) and key != CUT
        return is_applied or any(each(key) is not None for each in (snapshot_of, pulled_scc, self._id_of))

    def scrub_soon(self, node: Node) -> None:
        """Let a scrub of this incarnation end after a while, if there is damage."""
        if node.up and node.spoiled:
            self._scrub_after(log_between(self._rng, 1_000, SCRUB_US), node)

    def _scrub_after(self, delay_us: int, node: Node) -> None:
        self._scrubs += 1
        self._cluster.after(delay_us, self._scrub, node, node.incarnation)

    def _scrub(self, node: Node, incarnation: Incarnation) -> None:
        self._scrubs -= 1
        if node.up and node.incarnation == incarnation:
            for key in node.damaged():
                node.put(Damaged(key))
            node.put(Scrubbed())

    def remaining(self) -> list[tuple[ReplicaId, bytes]]:
        """Return the damaged records that are not repaired, except reported ones that no checkpoint replaces."""
        return [
            (node.me, key)
            for node in self._cluster.nodes
            for key in node.damaged()
            if key not in node.repaired and (self._is_replaceable(key) or key not in node.engine.repair.pending)
        ]

    def rests(self) -> bool:
        """True if no damage remains. A learner waits for the checkpoints of voters, so these go on scrubbing for it."""
        nodes, remaining = self._cluster.nodes, self.remaining()
        if remaining and not self._scrubs and not any(nodes[replica].serves for replica, _ in remaining):
            for node in nodes:
                self._scrub_after(SCRUB_US, node)
        return not remaining and not self._scrubs

    def give_up(self, *, is_one_silent: bool) -> bool:
        """Mend the records that peers have asked for, if too few replicas can do without them. Return whether."""
        configuration = self._cluster.latest
        _, election = PROTOCOLS[configuration.protocol].quorums(configuration.n, configuration.options)
        withholding = [node for node in self._cluster.nodes if node.withheld & node.spoiled - node.repaired]
        if not withholding or (not is_one_silent and len(withholding) <= configuration.n - election):
            return False
        for node in withholding:
            self._cluster.trace.line(f"{self._cluster.now_us} {node.me} reads {sorted(node.withheld)} again")
            for key in sorted(node.withheld):
                node.mend(key)
        return True
