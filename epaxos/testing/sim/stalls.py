"""A disk stalls under writes, and its replica loses power right after it has acknowledged one of them (E6)."""

from collections.abc import Callable
from typing import Final

from epaxos.testing.checkers.record import Call, Incarnation
from epaxos.testing.sim.loads.workload import Clients
from epaxos.testing.sim.random_streams import between, chance, log_between, pick
from epaxos.testing.sim.simulated_node import Node

HOPS: Final = 8
"""The shortest stall, in one-way delays. The peers need four of them to decide a write."""


class Stalls:
    """The fault `STALL` of one run. `crash` cuts the power of a replica for that time, if a majority stays up."""

    def __init__(self, clients: Clients, crash: Callable[[Node, int], None]) -> None:
        self._clients, self._crash = clients, crash
        self._world = world = clients.world
        self._rng = world.rngs["stalls"]
        self._hop_us = max(map(max, world.swarm.delay_us)) + world.swarm.turn_us + world.swarm.sync_us
        self._stalls: dict[Incarnation, range] = {}
        """The times of each incarnation's last stall."""
        self._due_us: dict[Node, int] = {}
        """For each replica whose disk is about to stall, for how much longer than `HOPS`."""

    def begin(self, node: Node, lasts_us: int) -> None:
        """Stall the disk after the replica's next acknowledged write, which shows that it has reserved slots."""
        self._due_us[node] = lasts_us
        for _ in range(2):
            self._visit(node)

    def _stall(self, node: Node, lasts_us: int) -> None:
        world, rng = self._world, self._rng
        until_us = min(world.now_us + HOPS * self._hop_us + lasts_us, world.swarm.fault_us)
        if not node.up or until_us <= world.now_us or self._is_another_stalled():
            return
        node.stall_disk(until_us)
        self._stalls[node.incarnation] = range(world.now_us, until_us)
        for _ in range(between(rng, 4, 10)):
            asked = node if chance(rng, 0.7) else pick(rng, world.nodes)
            world.after(log_between(rng, 1_000, max(1_000, until_us - world.now_us)), self._visit, asked)

    def _is_another_stalled(self) -> bool:
        """True if a disk stalls already. Among three replicas, a second stall would leave no majority."""
        world = self._world
        return any(node.up and world.now_us in self._stalls.get(node.incarnation, range(0)) for node in world.nodes)

    def _visit(self, node: Node) -> None:
        if self._world.now_us < self._world.swarm.fault_us and node.serves:
            self._clients.visit(node)

    def replied(self, call: Call) -> None:
        """After a write, begin a stall that is due. Or perhaps cut the power, if the disk has nothing of that write."""
        if call.form.pure:
            return
        world = self._world
        node = world.nodes[call.incarnation.replica]
        stall = self._stalls.get(call.incarnation, range(0))
        if node in self._due_us:
            world.after(between(self._rng, 0, self._hop_us), self._stall, node, self._due_us.pop(node))
        elif call.invoked_us in stall and world.now_us in stall and chance(self._rng, 0.6):
            world.after(0, self._cut_power, call.incarnation)

    def _cut_power(self, incarnation: Incarnation) -> None:
        """Cut it at all replicas, or at the one that has replied and perhaps at another."""
        world, rng = self._world, self._rng
        node = world.nodes[incarnation.replica]
        if not node.up or node.incarnation != incarnation:
            return
        world.trace.line(f"{world.now_us} {incarnation} has replied without its disk")
        world.lose_sent(node)
        if chance(rng, 0.7):
            self._crash(node, log_between(rng, 1_000, 300_000))
            self._crash(pick(rng, world.nodes), log_between(rng, 1_000, 300_000))
            return
        for each in world.nodes:
            if each.up:
                world.lose_sent(each)
                world.kill(each, log_between(rng, 1_000, 300_000), forgets=True)
