"""A leader hands over only once an election quorum has acknowledged its log."""

from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.protocols.leader.messages import TimeoutNow
from epaxos.testing.checkers.record import Incarnation
from epaxos.testing.invariants.base import Invariant


class Handovers(Invariant):
    """Reads the copies that the leader counts. `Acknowledged` compares those with what the followers have sent."""

    name = "handovers"
    reason = "The election deposes a leader that serves, and too few replicas may be up to elect another."
    inside = True
    messages = (TimeoutNow,)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        assert isinstance(message, TimeoutNow)
        replicas = self.record.replicas()
        status = replicas[incarnation.replica].protocol.status() if replicas else {}
        copies = status.get("copies")
        if isinstance(copies, list) and copies and status["term"] == message.term:
            needed = status.get("election_quorum", len(copies) // 2 + 1)
            assert isinstance(needed, int)
            for target in peers:  # there is none if the leader crashed before the message left
                ready = 1 + sum(at >= copies[target] for peer, at in enumerate(copies) if peer != incarnation.replica)
                if ready < needed:
                    raise self.no(
                        f"{incarnation} hands over to replica {target}; {ready} have its log, and {needed} elect"
                    )
