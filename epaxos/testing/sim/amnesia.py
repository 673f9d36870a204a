"""A disk hangs until its replica loses power, and meanwhile the others learn of slots that this disk never got.

Each step waits for the one before it. At random times they would hardly ever meet.
"""

from collections.abc import Callable
from typing import Final

from epaxos.command import NOP
from epaxos.ids import MAX_SLOT
from epaxos.messages import Message
from epaxos.protocols.epaxos.messages import Commit, Recover
from epaxos.testing.checkers.record import Form, Incarnation
from epaxos.testing.sim.loads.workload import Clients, Commands
from epaxos.testing.sim.random_streams import between, chance, pick
from epaxos.testing.sim.simulated_node import Node

DOWN_US: Final = 1_000
"""The time for which a replica stays down."""


class Amnesia:
    """The fault `AMNESIA` of one run. `crash` cuts the power of a replica for a moment, if a majority stays up."""

    def __init__(self, clients: Clients, crash: Callable[[Node], None]) -> None:
        self._clients, self._crash = clients, crash
        self._world = clients.world
        self._rng = clients.world.rngs["amnesia"]
        self._victim: Node | None = None
        """The replica whose disk hangs."""
        self._parity = 0
        """The slots of the victim whose Recover is lost: 0 for the even ones, 1 for the odd ones."""
        self._hole = MAX_SLOT
        """The lowest slot whose Recover was lost."""
        self._is_recovered = False

    def begin(self, node: Node) -> None:
        """Let the disk hang under some writes, and read the last one at the nearest peer."""
        world, swarm = self._world, self._world.swarm
        others = [other for other in world.nodes if other is not node and other.serves]
        if self._victim is not None or not (node.serves and others):
            return
        self._victim, self._parity, self._hole, self._is_recovered = node, between(self._rng, 0, 1), MAX_SLOT, False
        node.hang_disk(True)
        reader = min(others, key=lambda other: world.network.rtt_us(node.me, other.me))
        writes = between(self._rng, 3, 5) + swarm.limits.internal.reserved_slots
        apart_us = swarm.limits.batch_age_us + 2 * swarm.turn_us + 1  # each write is a batch
        for number in range(1, writes):
            world.after(number * apart_us, self._visit, node, self._set_another)
        world.after(writes * apart_us, self._visit, node, lambda keys: keys.set(keys.registers[-1]))
        world.after((writes + 1) * apart_us, self._visit, reader, lambda keys: keys.get(keys.registers[-1]))
        world.at(swarm.fault_us - 1, self._end, node.incarnation)

    def loses(self, source: Node, message: Message) -> bool:
        """True if the message is lost: the Recover of every other slot, so that the lane gets NOPs above holes."""
        victim = self._victim
        if victim is None or source.engine.epoch != victim.engine.epoch:
            return False
        if isinstance(message, Recover) and message.lane == victim.engine.lane and message.first % 2 == self._parity:
            self._hole = min(self._hole, message.first)
            return True
        if not isinstance(message, Commit) or message.payload is not NOP or self._is_recovered:
            return False
        if message.id.lane == victim.engine.lane and message.id.slot > self._hole:
            self._is_recovered = True
            self._world.after(self._delay_us(), self._go_on, source, victim.incarnation)
        return False

    def died(self, incarnation: Incarnation) -> None:
        """End the fault if that is the incarnation whose disk hangs."""
        if self._is_victim(incarnation):
            self._victim = None

    def _is_victim(self, incarnation: Incarnation) -> bool:
        return self._victim is not None and self._victim.incarnation == incarnation

    def _go_on(self, recoverer: Node, incarnation: Incarnation) -> None:
        """Crash the recoverer. The others write, for about as long as the victim needs to execute that."""
        if not self._is_victim(incarnation):
            return
        if chance(self._rng, 0.8):
            self._crash(recoverer)
        for other in self._world.nodes:
            if other is not self._victim:
                self._append(other, 2 * self._delay_us())
        self._world.after(self._delay_us() * pick(self._rng, (4, 6, 8)), self._end, incarnation)

    def _end(self, incarnation: Incarnation) -> None:
        """Cut the power, and give the first slots of the next incarnation to writes of the same key."""
        if self._is_victim(incarnation):
            victim, self._victim = self._world.nodes[incarnation.replica], None
            victim.hang_disk(False)  # in case it may not crash
            self._crash(victim)
            for _ in range(2):
                self._append(victim, 4 * self._delay_us())

    def _set_another(self, keys: Commands) -> Form:
        return keys.set(pick(self._rng, keys.registers[:-1]))

    def _append(self, node: Node, within_us: int) -> None:
        at_us = DOWN_US + between(self._rng, 1, within_us)
        self._world.after(at_us, self._visit, node, lambda keys: keys.append(keys.lists[-1]))

    def _visit(self, node: Node, make: Callable[[Commands], Form]) -> None:
        """Submit the command while faults are injected. Other loads submit any command of theirs."""
        commands = self._clients.commands
        if self._world.now_us < self._world.swarm.fault_us and node.serves:
            self._clients.visit(node, form=make(commands) if isinstance(commands, Commands) else None)

    def _delay_us(self) -> int:
        """Return about the time until a peer has taken a message, and synced it."""
        swarm = self._world.swarm
        return max(map(max, swarm.delay_us)) + swarm.turn_us + swarm.sync_us
