"""Clients that only read: stale reads with their age, and pipelined reads of a key while another site writes it."""

from typing import Final

from epaxos.engine.submission import StaleRead
from epaxos.errors import Rejected, Unknown
from epaxos.packing import pack_commands
from epaxos.testing.checkers.record import Call, Incarnation
from epaxos.testing.sim.faults import MEMBERS
from epaxos.testing.sim.loads.workload import Clients, Commands
from epaxos.testing.sim.random_streams import between, chance, pick
from epaxos.testing.sim.simulated_node import Node

_PAUSE_US: Final = 60_000
"""The longest time between two reads of a client."""
_TIMEOUT_US: Final = 1_000_000
_WRITES: Final = 8
"""The most writes of a run that are polled."""
_READS: Final = 4
"""The reads of one connection for each of them."""


class StaleReader:
    """One client. It repeats reads of the other clients, at any replica, and often amid their commands."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._rng = clients.world.rngs["workload.stale"]
        self._later()

    def _later(self) -> None:
        self._clients.world.after(between(self._rng, 0, _PAUSE_US), self._read)

    def _read(self) -> None:
        if not self._clients.left:
            return
        world = self._clients.world
        up = [node for node in world.nodes if node.up]
        reads = [call for call in world.record.calls if call.form.pure]
        if up and reads:
            node, form = pick(self._rng, up), pick(self._rng, reads).form
            busy = [
                call.connection_id
                for call in world.record.calls
                if call.incarnation == node.incarnation and call.returned is None
            ]
            connection_id = (
                pick(self._rng, busy) if busy and chance(self._rng, 0.5) else self._clients.new_connection_id()
            )
            reader = _Reader(
                self._clients, node, Call(len(world.record.calls), node.incarnation, connection_id, form, 0)
            )
            packed, deadline_us = (
                pack_commands(self._clients.secret, [form.command]),
                node.mono_us(world.now_us + _TIMEOUT_US),
            )
            node.put(StaleRead(reader, connection_id, packed, 1, deadline_us, reader.aged))
        self._later()


class _Reader:
    """The waiter of one read."""

    def __init__(self, clients: Clients, node: Node, call: Call) -> None:
        self._clients = clients
        self._node = node
        self._call = call
        self._age_ms: int | None = None

    def aged(self, age_ms: int | None) -> None:
        """As `StaleRead.aged`."""
        self._age_ms = age_ms

    def reply(self, first: int, count: int, data: bytes) -> None:
        """As `Waiter.reply`."""
        world, node, age_ms = self._clients.world, self._node, self._age_ms
        for hook in world.watch.read_stale:
            hook(self._call)
        if age_ms is None:
            return
        ppm = world.swarm.clock_ppm
        drift = 2 * (ppm[node.me] - min(ppm)) if MEMBERS in world.swarm.kinds else 0  # a source's clock counts a part
        since_us = node.when(node.mono_us(world.now_us) - age_ms * (1_000_000 + drift) // 1_000)
        for hook in world.watch.read_here:
            hook(node.incarnation, since_us)

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """As `Waiter.fail`."""


class Poller:
    """Reads the key of a write from the moment of its submission until about its decision."""

    def __init__(self, clients: Clients, commands: Commands) -> None:
        self._clients = clients
        self._commands = commands
        self._rng = clients.world.rngs["workload.polling"]
        self._left = _WRITES

    def asked(self, call: Call) -> None:
        """As `Invariant.asked`."""
        world, rng = self._clients.world, self._rng
        if call.form.pure or not self._left or not chance(rng, 0.4):
            return
        self._left -= 1
        node, connection_id = pick(rng, world.nodes), self._clients.new_connection_id()
        delay_us = max(world.swarm.delay_us[call.incarnation.replica])
        at_us = between(rng, 0, 3 * delay_us)
        for _ in range(_READS):
            world.after(at_us, self._read, node, node.incarnation, connection_id, call.form.parts[0].key)
            at_us += between(rng, 0, delay_us // 2)

    def _read(self, node: Node, incarnation: Incarnation, connection_id: int, key: bytes) -> None:
        if self._clients.left and node.up and node.incarnation == incarnation and node.serves:
            self._clients.visit(node, connection_id, self._commands.get(key))
