"""Freshness reads, which ask how far this replica must execute to be current. They need no command in the log.

`protocol` passes the engine's freshness reads here, and `reads.py` has the reads of clients.

An acknowledged write is on the disks of a majority, and each of them remembers its slot after a restart: either it has
the write's record, or its log is compacted past that slot. So the highest slots that any majority names, lane by lane,
cover every write that was acknowledged before the freshness read began.

Say that A and B have decided a write as A.7, and C has heard of A.6 only. C asks, and B names A.7. Once C has executed
that, its state is as fresh as the moment at which it asked. A stale read relies on this when it reports how old its
data may be, and so do read leases (LC2). If C went by its own slots alone, it would report the replaced value as
current.

The slots may cover too much: instances that are in flight, that become a NOP, or whose coordinator has died. That only
delays the result, and further freshness reads follow meanwhile. Nothing is saved or retransmitted: a lost message costs
one freshness read.
"""

from functools import reduce
from typing import Final

from epaxos.ids import EPOCH, BatchNumber, ReplicaId, Vector, join
from epaxos.protocols.epaxos.echo import ECHO_REQUEST
from epaxos.protocols.epaxos.messages import HighestSlots, HighestSlotsOK
from epaxos.protocols.epaxos.state import State
from epaxos.protocols.interface import NOTHING, Serve

OPEN_MAX: Final = 16
"""The most freshness reads that may be unanswered. A further one replaces the oldest.

Without a limit, they would pile up while no majority answers. If this many more began within one round trip, each would
be replaced before its answers came.
"""


class Freshness:
    """Sends the freshness reads of this replica, and answers those of its peers."""

    def __init__(self, state: State) -> None:
        self.state = state
        self._open: dict[BatchNumber, dict[ReplicaId, Vector]] = {}
        """For each open freshness read, oldest first: the highest slots that each replica has answered with."""

    def copy(self, state: State) -> Freshness:
        """Return an independent copy that works on `state`."""
        clone = Freshness(state)
        clone._open = {name: answers.copy() for name, answers in self._open.items()}
        return clone

    def ask(self, name: BatchNumber) -> None:
        """Ask all replicas for the highest slots that they know. A majority's answers go to the engine as `Serve`."""
        if len(self._open) == OPEN_MAX:
            del self._open[next(iter(self._open))]
        self._open[name] = {}
        # the question reveals nothing that must be on disk first
        ask = HighestSlots(epoch=EPOCH, incarnation=name.incarnation, number=name.number)
        self.state.send(self.state.others, ask, NOTHING)
        self._count(name, self.state.me, tuple(self.state.highest))

    def on_highest_slots(self, peer: ReplicaId, message: HighestSlots) -> None:
        """Answer with the highest slots known here, decided or not, once their records are on disk.

        Before that, this replica may not have sent the PreAccept of its own newest slot, so the asker could not learn
        that instance. If this replica's disk hung, the asker would wait for the instance all that time, although a
        majority without this replica could have answered.
        """
        slots = tuple(self.state.highest)
        answer = HighestSlotsOK(epoch=EPOCH, incarnation=message.incarnation, number=message.number, slots=slots)
        self.state.send((peer,), answer)

    def on_highest_slots_ok(self, peer: ReplicaId, message: HighestSlotsOK) -> None:
        """Count an answer. Ignore one to a request from before a restart, since it may lack newer writes.

        So a freshness read is matched by its number and its *incarnation*, the run of the replica that sent it. The
        `origin` field of the read's name is not compared: that is a member id, which differs from the lane after a
        change of members.

        `echo.py` sends the same message with the incarnation `ECHO_REQUEST`, to learn that a link has drained. It
        holds copies of lost batches back until it gets the answer.
        """
        if message.incarnation == ECHO_REQUEST:
            self.state.echoes.on_echo(peer, message.number)
        for name in self._open:
            if (name.incarnation, name.number) == (message.incarnation, message.number):
                self._count(name, peer, message.slots)
                return

    def _count(self, name: BatchNumber, peer: ReplicaId, slots: Vector) -> None:
        answers = self._open[name]
        answers[peer] = slots
        if len(answers) >= self.state.quorums.slow:
            del self._open[name]
            self.state.effects.append(Serve(name=name, order=reduce(join, answers.values())))
