"""Read leases in a seed: a lease table, clocks that drift, holders that freeze, and reads at the worst moments.

A lease takes some round trips to begin, so the run is longer than others, and most runs have fewer kinds of crashes.
"""

from collections.abc import Callable
from dataclasses import replace
from random import Random
from statistics import median
from typing import Final

from epaxos.engine.epochs.lease_table import LEASE_MIN_US, LeasedPrefix, LeaseTable
from epaxos.engine.submission import NO_CLIENT, Change, GiveUpLeases
from epaxos.packing import key_hash
from epaxos.testing.checkers.record import Call, Form, Incarnation
from epaxos.testing.invariants.common.read_leases import reads_locally
from epaxos.testing.sim import faults
from epaxos.testing.sim.faults import Swarm
from epaxos.testing.sim.loads.workload import Clients, Commands
from epaxos.testing.sim.random_streams import RandomStreams, between, chance, pick
from epaxos.testing.sim.simulated_node import Node

DRIFT_PPM: Final = 120_000
"""The largest error of a monotonic clock. Leases allow 14 %."""
_HARSH: Final = (
    *(faults.RELAPSE, faults.STUTTER, faults.BETRAYAL, faults.BLACKOUT, faults.AMBUSH, faults.INTERRUPT),
    *(faults.OLD_DISK, faults.SIEGE, faults.SLOW_LINK, faults.LATE),
)
"""The kinds of faults under which a lease seldom lasts."""
_READS: Final = 150
"""The most additional reads of a run. More would make its history hard to judge."""
_RANDOM_READS: Final = 40
_PIPELINES: Final = 3


def leased_swarm(rngs: RandomStreams, n: int, without: frozenset[str]) -> Swarm:
    """Return the swarm of a seed with leases. They need the newest cluster version."""
    rng = rngs["leases.swarm"]
    share = pick(rng, (0.0, 0.7, 0.9, 0.9))
    left_out = {kind for kind in (faults.KINDS if chance(rng, 0.3) else _HARSH) if chance(rng, share)}
    swarm = faults.draw(rngs, n, without | left_out | {faults.UPGRADE})
    times = max(1, min(4, 60 * max(map(max, swarm.delay_us)) // swarm.fault_us))
    internal = swarm.limits.internal._replace(return_leases=pick(rng, (1, 2)), return_epoch_us=swarm.fault_us // 4)
    drifts = [pick(rng, (-DRIFT_PPM, 0, DRIFT_PPM)) for _ in swarm.clock_ppm]
    return replace(
        swarm,
        fault_us=swarm.fault_us * times,
        fault_schedule=tuple(
            each._replace(at_us=each.at_us * times, lasts_us=each.lasts_us * times) for each in swarm.fault_schedule
        ),
        betrayals=tuple(each._replace(at_us=each.at_us * times) for each in swarm.betrayals),
        limits=swarm.limits._replace(internal=internal),
        clock_ppm=tuple(drifts) if chance(rng, 0.7) else swarm.clock_ppm,
    )


def draw_table(rng: Random, swarm: Swarm, names: tuple[str, ...]) -> LeaseTable:
    """Return a table for the keys of `Commands`, among voters with these names.

    Most tables have nested prefixes with different holders, since a write must wait for the leaseholders of all of
    them.
    """

    def some() -> tuple[str, ...]:
        return tuple(sorted({pick(rng, names), pick(rng, names)}))

    narrowing = (LeasedPrefix(b""), *(LeasedPrefix(kind, some()) for kind in (b"c", b"l", b"r")))
    widening = (LeasedPrefix(b"", some()), LeasedPrefix(b"c", some()), LeasedPrefix(b"l"), LeasedPrefix(b"r"))
    by_kind = (LeasedPrefix(b"c0", some()), LeasedPrefix(b"l", some()), LeasedPrefix(b"l0", some()), LeasedPrefix(b"r"))
    delay_us = median([us for row in swarm.delay_us for us in row if us] or [0])
    lease_us = int(2 * (delay_us + swarm.turn_us) * pick(rng, (6, 8, 12)))
    rows = pick(rng, ((LeasedPrefix(b""),), narrowing, narrowing, widening, by_kind, by_kind))
    return LeaseTable(rows, max(LEASE_MIN_US, lease_us))


class LeaseUser:
    """Reads at holders right after writes, pipelines writes, changes the table, and freezes or shuts down holders."""

    def __init__(self, clients: Clients, commands: Commands) -> None:
        self._clients, self._commands = clients, commands
        self._world = world = clients.world
        self._rng = rng = world.rngs["leases"]
        self._reads_left = _READS
        table = draw_table(rng, world.swarm, world.founding.names)
        self._lease_us = table.lease_us
        world.latest = world.founding = world.founding._replace(leases=table)
        for action in (*_RANDOM_READS * (self._read_any,), *pick(rng, (0, 0, 1, 2)) * (self._change,)):
            world.at(between(rng, 0, world.swarm.fault_us - 1), action, pick(rng, world.nodes))
        for _ in range(between(rng, 1, 4)):
            fault = pick(rng, (self._freeze, self._isolate, self._isolate, self._shut_down))
            world.at(between(rng, 0, world.swarm.fault_us // 2), self._fail_a_holder, fault)
        for _ in range(_PIPELINES):
            world.at(between(rng, 0, world.swarm.fault_us - 1), self._pipeline, pick(rng, world.nodes))

    def answered(self, call: Call) -> None:
        """As `Invariant.answered`."""
        for node in () if call.form.pure else self._world.nodes:
            self._world.after(0, self._read, node, pick(self._rng, call.form.parts).key)

    def _read_any(self, node: Node) -> None:
        self._read(node, pick(self._rng, self._commands.keys))

    def _read(self, node: Node, key: bytes) -> None:
        """Read a key, alone or with all lists, if the replica would answer locally."""
        world, commands = self._world, self._commands
        is_running = world.now_us < world.swarm.fault_us or self._clients.left
        if not (self._reads_left and node.serves and is_running):
            return
        if reads_locally(node.engine, node.clocks(world.now_us), key, key_hash(self._clients.secret, key)):
            self._reads_left -= 1
            is_several = key in commands.lists and chance(self._rng, 0.5)
            self._clients.visit(node, form=commands.get_lists() if is_several else commands.get(key))

    def _pipeline(self, node: Node) -> None:
        """Write a key that another client has just written, and then a second key, once some replica has a lease.

        The first key is contended, so admission would like to let the second write go ahead.
        """
        world, clients, commands = self._world, self._clients, self._commands
        if world.now_us >= world.swarm.fault_us:
            return
        if not (node.serves and self._holders()):
            world.after(self._lease_us // 2, self._pipeline, node)
            return
        data = pick(self._rng, commands.lists)
        clients.visit(node, form=commands.append(data))
        forms = [commands.append(data), commands.set(pick(self._rng, commands.registers))]
        runs = [forms] if chance(self._rng, 0.5) else [forms[:1], forms[1:]]
        world.after(1 + world.swarm.turn_us, self._send, node, runs)

    def _send(self, node: Node, runs: list[list[Form]]) -> None:
        connection_id = self._clients.new_connection_id()
        for forms in runs if node.serves else ():
            self._clients.pipeline(node, connection_id, forms)

    def _holders(self) -> list[Node]:
        """Return the replicas that have a lease now."""
        world = self._world
        return [node for node in world.nodes if node.up and reads_locally(node.engine, node.clocks(world.now_us))]

    def _change(self, node: Node) -> None:
        if node.serves:
            present, world = node.engine.epoch_log.current.configuration, self._world
            table = (
                None if present.leases and chance(self._rng, 0.3) else draw_table(self._rng, world.swarm, present.names)
            )
            deadline_us = node.mono_us(world.now_us + 10 * self._lease_us)
            node.put(Change(NO_CLIENT, present.successor()._replace(leases=table), deadline_us, is_forced=True))

    def _fail_a_holder(self, fault: Callable[[Node, int], None]) -> None:
        """Inject a fault at a replica that has a lease, as soon as there is one, and write at the others meanwhile."""
        world, rng = self._world, self._rng
        left_us = world.swarm.fault_us - world.now_us
        holders = self._holders()
        if left_us <= 0:
            return
        if not holders:
            world.after(self._lease_us // 2, self._fail_a_holder, fault)
            return
        holder, lasts_us = pick(rng, holders), min(between(rng, self._lease_us // 2, 3 * self._lease_us), left_us)
        fault(holder, lasts_us)
        for node in world.nodes:
            if node is not holder:
                world.after(between(rng, 0, lasts_us // 2), self._write, node)

    def _write(self, node: Node) -> None:
        form = self._commands.next()
        while form.pure:
            form = self._commands.next()
        if node.serves:
            self._clients.visit(node, form=form)

    def _freeze(self, node: Node, lasts_us: int) -> None:
        node.pause(self._world.now_us + lasts_us)

    def _isolate(self, node: Node, lasts_us: int) -> None:
        """Let nothing reach a leaseholder for a while. Its links stay up."""
        for peer in self._world.nodes:
            self._world.network.clog(peer.me, node.me, self._world.now_us + lasts_us)

    def _shut_down(self, node: Node, lasts_us: int) -> None:
        node.put(GiveUpLeases(NO_CLIENT, node.mono_us(self._world.now_us + self._lease_us)))
        self._world.after(lasts_us // 2, self._restart, node, node.incarnation, lasts_us // 2)

    def _restart(self, node: Node, incarnation: Incarnation, lasts_us: int) -> None:
        if node.up and node.incarnation == incarnation:
            self._world.kill(node, lasts_us)
