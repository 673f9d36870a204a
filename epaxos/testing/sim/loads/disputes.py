"""A machine that differs at every replica, and an operator who trusts one of them (`engine/snapshot/disputes.py`).

In most runs each replica adds another amount, so states and results differ, and no majority decides. Each replica must
come to doubt its state. From then on it must answer no command, also after a restart, until the operator has reset the
others. Then all must serve again, with one state. In the other runs only the bytes of the snapshots differ, and no
replica may ever be in doubt.
"""

from collections.abc import Hashable, Iterable
from random import Random
from typing import Final

from epaxos.engine.epochs.position import PACKED_CHECKPOINT
from epaxos.engine.snapshot.snapshots import reset_records
from epaxos.engine.submission import NO_CLIENT, USUAL_LOG_BYTES, Limits, Submit
from epaxos.ids import ReplicaId
from epaxos.machines.interface import StateMachine
from epaxos.machines.opaque import OpaqueMachine, opaque_command
from epaxos.protocols.interface import NEVER
from epaxos.testing.checkers.record import Call, Form, Incarnation, OnePart, Part, Violation
from epaxos.testing.invariants import OF_ANY_MACHINE
from epaxos.testing.invariants.common.serial import StrictlySerializable
from epaxos.testing.sim import faults
from epaxos.testing.sim.hooks import WorkloadHooks
from epaxos.testing.sim.random_streams import between, chance, pick
from epaxos.testing.sim.silence import SILENCES
from epaxos.testing.sim.simulated_node import Node
from epaxos.testing.sim.world import Play, World

_KEY: Final = b"total"
_LOOK_US: Final = 20_000
_CHECKPOINT_US: Final = 2_000_000
"""The deadline of a checkpoint."""


def disputes() -> Play:
    """Return the load of one run.

    Replicas that differ are not serializable, give a retry another result, and need not serve as a majority.
    """
    invariants = [kind for kind in OF_ANY_MACHINE if kind is not StrictlySerializable]
    without = frozenset({faults.DATABASE, faults.DAMAGE, faults.OLD_DISK, *SILENCES})
    return Play(
        lambda: OpaqueMachine(_Total()),
        _Additions,
        _AnyResult(),
        invariants,
        name="disputes",
        changes=False,
        hooks=_Disputes,
        without=without,
        has_sessions=False,
    )


class _Total(StateMachine):
    """Each command adds `amount`."""

    def __init__(self) -> None:
        self.total = 0
        self.amount = 1
        self.padding = b""
        """Follows the state in a snapshot, and means nothing."""

    def apply(self, command: bytes) -> bytes:
        self.total += self.amount
        return b"%d" % self.total

    def save(self) -> Iterable[bytes]:
        return [b"%d" % self.total]

    def frozen_view(self) -> Iterable[bytes]:
        return [b"%d" % self.total + self.padding]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.total = int(b"".join(chunks))


class _Additions:
    """Commands on one key, no two of which are alike."""

    keys, run_max = (_KEY,), 1

    def __init__(self, rng: Random) -> None:
        self._number = 0

    def next(self) -> Form:
        """As `Source.next`."""
        self._number += 1
        payload = b"add %d" % self._number
        return Form(opaque_command(payload, writes=[_KEY]), "add", (Part(b"", "add", payload),), pure=False)

    def survey(self) -> Form:
        """As `Source.survey`. Any further command will do."""
        return self.next()


class _AnyResult(OnePart):
    def step(self, state: Hashable, part: Part) -> tuple[bytes, Hashable]:
        """As `Model.step`. No invariant of this load asks it."""
        raise NotImplementedError


class _Disputes(WorkloadHooks):
    """Makes the replicas differ, checks the invariant `disputes`, and decides as an operator."""

    world: World

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._rng = world.rngs["disputes"]
        self._do_results_differ = world.n > 1 and chance(self._rng, 0.75)
        self._newest = _Total()
        """The machine of the replica that has started last."""
        self._trusted: Node | None = None
        """The replica for which the operator has decided."""
        self._written: dict[Incarnation, int] = {}
        """The last write batch before an incarnation was seen in doubt. The next one must store that doubt."""
        self._doubting: set[ReplicaId] = set()
        """The replicas that have synced that next batch."""
        self._barred: set[int] = set()
        """The numbers of the calls that have reached such a replica since."""
        self._again_us = 0
        self._looks_left = between(self._rng, 0, 15)
        """The operator waits for so many looks after all replicas have compared, and restarts some meanwhile."""
        world.make_machine = self._make
        world.watch.asked.append(self._asked)
        world.watch.answered.append(self._answered)
        world.after(_LOOK_US, self._look)

    def _make(self) -> OpaqueMachine:
        self._newest = _Total()
        return OpaqueMachine(self._newest)

    def limits_of(self, node: Node) -> Limits:
        """Also give the replica's new machine its fault. No replica fetches: its copy could make a majority."""
        if self._do_results_differ:
            self._newest.amount = 1 + (self._trusted or node).me
        else:
            self._newest.padding = b" " * node.me
        return self.world.swarm.limits._replace(log_bytes=USUAL_LOG_BYTES)

    def _asked(self, call: Call) -> None:
        if self._trusted is None and call.incarnation.replica in self._doubting:
            self._barred.add(call.number)

    def _answered(self, call: Call) -> None:
        if self._trusted is None and call.number in self._barred:
            raise Violation("disputes", f"{call} is answered, although its replica was in doubt before")

    def _look(self) -> None:
        world = self.world
        for node in (each for each in world.nodes if each.up and each.engine.snapshots.doubt):
            if not self._do_results_differ:
                raise Violation("disputes", f"{node.incarnation} is in doubt, although all results are equal")
            if not node.engine.checkpoints.snapshots.has_work:
                self._written.setdefault(node.incarnation, node.disk.newest)
            if node.disk.durable > self._written.get(node.incarnation, NEVER):
                self._doubting.add(node.me)
        if self._has_compared() and all(node.up for node in world.nodes):
            if self._looks_left <= 0 and self._decide(pick(self._rng, world.nodes)):
                return
            self._looks_left -= 1
            if self._looks_left >= 0 and chance(self._rng, 0.2):
                world.kill(pick(self._rng, world.nodes), between(self._rng, 1_000, _LOOK_US))
        if world.now_us >= self._again_us and (running := [node for node in world.nodes if node.up]):
            node = pick(self._rng, running)
            world.clients.visit(node)
            node.put(Submit(NO_CLIENT, 0, PACKED_CHECKPOINT, 1, node.mono_us(world.now_us + _CHECKPOINT_US)))
            self._again_us = world.now_us + between(self._rng, 1, 8) * world.swarm.retry_us
        world.after(_LOOK_US, self._look)

    def _has_compared(self) -> bool:
        if self._do_results_differ:
            return len(self._doubting) == self.world.n
        return self.world.n == 1 or all(node.notes["states_differ"] for node in self.world.nodes)

    def _decide(self, trusted: Node) -> bool:
        """If results differ, stop all other replicas, and reset them. They return with the code of the trusted one.

        Return False if that has to wait, since they lag so far that no majority would hold a snapshot that they can
        use. They would then advise to undo the reset.
        """
        world = self.world
        others = [node for node in world.nodes if node is not trusted and self._do_results_differ]
        if any(_newest_snapshot(node) != _newest_snapshot(trusted) for node in others):
            return False
        self._trusted = trusted
        for node in others:
            world.kill(node, between(self._rng, 1_000, 100_000))
            node.disk.write(reset_records(node.disk))
            node.disk = node.disk.crash(len(node.disk.unsynced))
        return True

    def is_done(self) -> bool:
        return self._trusted is not None


def _newest_snapshot(node: Node) -> int:
    return node.engine.checkpoints.confirmation.holders.own
