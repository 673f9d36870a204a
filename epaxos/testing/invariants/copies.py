"""A Raft replica counts its own copy of an entry only when its disk holds it."""

from __future__ import annotations

from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.protocols.raft.base import load_base
from epaxos.protocols.raft.log import entry_key
from epaxos.protocols.raft.messages import AppendOK
from epaxos.testing.checkers.record import Life
from epaxos.testing.invariants.base import Invariant


class OwnCopies(Invariant):
    """Compare what a follower counts with its disk. It counts the same number when it leads."""

    name = "own_copies"
    reason = "A leader is one of the majority that commits an entry, so its own copy has to survive a power cut."
    inside = True
    messages = (AppendOK,)

    def sent(self, life: Life, peers: tuple[ReplicaId, ...], message: Message) -> None:
        replicas = self.record.replicas()
        if not replicas:
            return
        replica = replicas[life.replica]
        durable = replica.protocol.status()["durable"]
        if durable == load_base(replica.disk).behind:
            return  # it has this entry in a snapshot
        if isinstance(durable, int) and replica.disk.get(entry_key(durable)) is None:
            raise self.no(f"{life} counts its copy of entry {durable}, which its disk does not hold")
