"""What a load may bring into a run besides its commands, such as consumers of the log, or an operator who deploys."""

from epaxos.engine.submission import Limits
from epaxos.testing.sim.cluster import SimCluster
from epaxos.testing.sim.simulated_node import Node


class WorkloadHooks:
    """The hooks that `World` calls. This class itself does nothing."""

    def __init__(self, world: SimCluster) -> None:
        self.world = world

    def limits_of(self, node: Node) -> Limits:
        """Return the limits with which a replica starts."""
        return self.world.swarm.limits

    def born(self, node: Node) -> None:
        """Take note of an incarnation that has replayed its log."""

    def died(self, node: Node) -> None:
        """Take note of the end of an incarnation. The node still has its engine."""

    def is_done(self) -> bool:
        """False while the run must not come to rest."""
        return True

    def judge(self) -> None:
        """Judge a run that has come to rest. Raises Violation."""
