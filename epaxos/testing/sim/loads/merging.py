"""Merges the commands of session clients into submissions of several, as pipelines and the node's coalescer do.

The engine divides a submission that has both new commands and retries. It would never have to if each came alone.
"""

from typing import Final, NamedTuple, Protocol as Interface

from epaxos.command import READ, SESSION_OP, Command
from epaxos.engine.submission import Submit, SubmitCoalesced, Waiter
from epaxos.errors import Rejected, Unknown
from epaxos.packing import merge_packed, unpack_commands
from epaxos.testing.checkers.record import Call, Incarnation, Violation
from epaxos.testing.sim.loads.workload import Clients
from epaxos.testing.sim.random_streams import between, chance, pick
from epaxos.testing.sim.simulated_node import Node

MERGING_SEEDS: Final = 0.4
"""The share that has a `Merger`, of the seeds with sessions whose batches can hold several commands."""
_COMMANDS: Final = 16
"""The commands of all session clients of such a seed."""
_OVERTIME_US: Final = 2_000_000
"""How long after the faults they may still be issued."""
_GATHER_US: Final = 200_000
"""The longest wait of a command for others. Clients pause about as long, so a shorter wait would merge few."""
_STAYS: Final = 0.8
"""The chance that a command goes to the first of the serving replicas, where it meets others and its earlier copies."""


class Caller(Waiter, Interface):
    """The waiter of one command."""

    @property
    def calls(self) -> list[Call]:
        """The command's call in the history, as a list of one."""


class Member(NamedTuple):
    """One command of a merged submission."""

    waiter: Caller
    packed: bytes


class Merged:
    """The waiter of a merged submission. It passes each outcome on, and raises Violation if a command gets two."""

    def __init__(self, members: list[Member]) -> None:
        self._waiters = {position: member.waiter for position, member in enumerate(members)}
        self.calls: list[Call] = [call for member in members for call in member.waiter.calls]

    def reply(self, first: int, count: int, data: bytes) -> None:
        """As `Waiter.reply`. A command of a session is always answered alone, and at most one command has none."""
        if count != 1:
            raise Violation("answers", f"{self.calls[first]} shares its reply with {count - 1} more")
        self._take(first).reply(0, 1, data)

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """As `Waiter.fail`."""
        for position in range(first, first + count):
            self._take(position).fail(0, 1, error)

    def _take(self, position: int) -> Caller:
        if position not in self._waiters:
            raise Violation("answers", f"command {position} of the submission {self.calls} is answered once more")
        return self._waiters.pop(position)


class Merger:
    """Gathers the commands for each replica for a while, and submits them together."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._rng = clients.world.rngs["workload.merger"]
        self._waiting: dict[Incarnation, list[Member]] = {}
        self._extra = _COMMANDS

    @property
    def is_busy(self) -> bool:
        """True while session clients go on. The other clients often use up their commands before a session is open."""
        world = self._clients.world
        return self._extra > 0 and self._clients.total > 0 and world.now_us < world.swarm.fault_us + _OVERTIME_US

    def add_command(self) -> None:
        """Let a session client issue one more command than the run had planned."""
        self._extra -= 1
        self._clients.total += 1
        self._clients.left += 1

    def choose(self, serving: list[Node]) -> Node:
        """Return the replica for the next command."""
        return serving[0] if chance(self._rng, _STAYS) else pick(self._rng, serving)

    def put(self, node: Node, member: Member) -> None:
        """Take a command for a replica that is up. If the replica dies first, the client has to report the loss."""
        if node.incarnation not in self._waiting:
            self._clients.world.after(between(self._rng, 0, _GATHER_US), self._flush, node, node.incarnation)
        self._waiting.setdefault(node.incarnation, []).append(member)

    def _flush(self, node: Node, incarnation: Incarnation) -> None:
        members = self._waiting.pop(incarnation)
        if not node.up or node.incarnation != incarnation:
            return
        connection_id = self._clients.new_connection_id()
        if node.serves and self.is_busy and chance(self._rng, 0.5):
            # The session table would hide that the engine has doubled a command, unless that command has no session.
            guest = Member(*self._clients.guest(node, connection_id))
            members.insert(between(self._rng, 0, len(members)), guest)
        most = self._clients.world.swarm.limits.batch_commands
        for first in range(0, len(members), most):
            self._submit(node, connection_id, members[first : first + most])

    def _submit(self, node: Node, connection_id: int, members: list[Member]) -> None:
        clients = self._clients
        packed = merge_packed([member.packed for member in members])
        # A scenario file has neither clocks nor coalesced submissions. Runs without clocks must stay fit for one.
        is_coalesced = clients.world.tells_clocks and all(map(_writes_one_key, unpack_commands(packed)))
        kind = SubmitCoalesced if is_coalesced else Submit
        deadline_us = node.mono_us(clients.world.now_us + clients.draw_deadline_us())
        node.put(kind(Merged(members), connection_id, packed, len(members), deadline_us))


def _writes_one_key(command: Command) -> bool:
    """True for a write that the coalescer would take. The stamp of a FIFO session counts as a second key."""
    first, *others = command
    return not first.flags & READ and all((entry.op, entry.flags) == (SESSION_OP, READ) for entry in others)
