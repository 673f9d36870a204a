"""Clients that pipeline reads of one key while another site writes it."""

from __future__ import annotations

from typing import Final

from epaxos.testing.checkers.record import Call, Life
from epaxos.testing.sim.forks import between, chance, pick
from epaxos.testing.sim.node import Node
from epaxos.testing.sim.workload import Clients, Commands

_WRITES: Final = 8
"""The most writes of a run that are polled."""
_READS: Final = 4
"""The reads of one connection for each of them."""


class Poller:
    """Reads the key of a write from the moment of its submission until about its decision."""

    def __init__(self, clients: Clients, commands: Commands) -> None:
        self._clients = clients
        self._commands = commands
        self._rng = clients.world.forks["workload.polling"]
        self._left = _WRITES

    def asked(self, call: Call) -> None:
        """As `Invariant.asked`."""
        world, rng = self._clients.world, self._rng
        if call.form.pure or not self._left or not chance(rng, 0.4):
            return
        self._left -= 1
        node, stream = pick(rng, world.nodes), self._clients.new_stream()
        delay_us = max(world.swarm.delay_us[call.life.replica])
        at_us = between(rng, 0, 3 * delay_us)
        for _ in range(_READS):
            world.after(at_us, self._read, node, node.life, stream, call.form.parts[0].key)
            at_us += between(rng, 0, delay_us // 2)

    def _read(self, node: Node, life: Life, stream: int, key: bytes) -> None:
        if self._clients.left and node.up and node.life == life and node.serves:
            self._clients.visit(node, stream, self._commands.get(key))
