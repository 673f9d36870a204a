"""Phase 2 of Multi-Paxos at an acceptor, which also learns the chosen values. It votes in any order of slots.

`protocol` passes on only the messages of a leader whose ballot is not below the promise. Up to `log.matched`, every
slot here is chosen or has a vote of that leader's ballot.
"""

from epaxos.ids import ReplicaId
from epaxos.protocols.leader.entries import Entry
from epaxos.protocols.paxos.messages import Accept, Accepted, Chosen, Missing
from epaxos.protocols.paxos.state import State


class Follow:
    """Handles the messages of the promised ballot's leader. Every acknowledgement waits for the disk.

    The leader counts `Accepted` as a vote. Say that A replied to its client on B's vote, and a power cut took that
    vote. Once A has died, the phase 1 of B and C would find the slot empty, and the write would be lost.
    """

    def __init__(self, state: State) -> None:
        self.state = state

    def on_accept(self, peer: ReplicaId, message: Accept) -> None:
        """Vote for the payload, and acknowledge it.

        A slot that is known to be chosen, or has a vote of this ballot, has this payload already. It is acknowledged
        all the same, since the leader may lack the first acknowledgement.
        """
        state = self.state
        slot = message.slot
        if slot > state.commit and not state.log.has_vote(slot, message.ballot):
            state.put(slot, Entry(message.ballot, message.payload))
        self._learn(message.commit)
        self._answer(peer, slot, message.round)

    def on_chosen(self, peer: ReplicaId, message: Chosen) -> None:
        """Decide the chosen slots, and ask for slots whose Accept was lost. The leader resends only on request.

        A message with round 0 only announces a commit. With any other round it is a heartbeat, whose answer shows the
        leader that it still leads.
        """
        state = self.state
        self._learn(message.commit)
        if message.sent > state.log.matched:
            state.send((peer,), Missing(ballot=state.term, upto=state.log.matched))
        elif message.round:
            self._answer(peer, message.sent, message.round)

    def _learn(self, commit: int) -> None:
        """Decide chosen slots, as far as the votes here are of the leader's ballot.

        Say that this replica voted for A's x in slot 9. The next leader C has chosen y there, and its Accept was lost.
        C then says that slot 9 is chosen. If the old vote counted, this replica would execute x while the others
        execute y.
        """
        self.state.commit_upto(min(commit, self.state.log.matched))

    def _answer(self, peer: ReplicaId, slot: int, round_: int) -> None:
        """Report the vote in `slot`, and the slot up to which there is no gap.

        Both are needed, since a vote says nothing about the slots before it.
        """
        state = self.state
        state.send((peer,), Accepted(ballot=state.term, slot=slot, upto=state.log.matched, round=round_))
