"""Phase 2 of Multi-Paxos at the leader. Each slot is chosen by a quorum of its own, and slots are decided in order.

No message waits for the leader's disk (`NOTHING`). The ballot was durable before phase 2, and the leader counts its own
vote only once that is durable.
"""

from collections import defaultdict

from epaxos.ids import ReplicaId
from epaxos.protocols.interface import NOTHING
from epaxos.protocols.leader.ballots import BallotLeadership
from epaxos.protocols.leader.entries import Entry
from epaxos.protocols.paxos.messages import Accept, Accepted, Chosen
from epaxos.protocols.paxos.state import State
from epaxos.protocols.paxos.synod import Decree


class Lead(BallotLeadership):
    """The leader's role in Multi-Paxos: it sends Accept and Chosen, and counts votes."""

    def __init__(self, state: State) -> None:
        super().__init__(state)
        self._decrees = defaultdict[int, Decree](Decree)
        """The open slots in which an acceptor has voted after a gap in its log. `Progress.match` covers all other
        votes."""

    def _take_over(self) -> None:
        """Send all acceptors the values that phase 1 has found, since their votes of earlier ballots do not count.

        The heartbeat names the new leader even if there is no such value. Acceptors hold their batches until they know
        the leader.
        """
        state = self.state
        self._decrees.clear()
        for progress in self.progress.values():
            progress.next = state.commit + 1
        self.beat()
        for peer in state.others:
            self._pump(peer)

    def _transmit(self, peers: tuple[ReplicaId, ...], prev: int, entry: Entry | None, round_: int) -> None:
        """Send an Accept with the entry, or a Chosen if there is no entry.

        A lagging acceptor gets chosen values by Accept as well, since it is safe to propose them again in this ballot.
        """
        state = self.state
        if entry is None:
            state.send(peers, Chosen(ballot=state.term, sent=prev, commit=state.commit, round=round_), NOTHING)
        else:
            accept = Accept(ballot=state.term, slot=prev + 1, payload=entry.payload, commit=state.commit, round=round_)
            state.send(peers, accept, NOTHING)

    def on_accepted(self, peer: ReplicaId, message: Accepted) -> None:
        """Count votes of this ballot.

        A vote after a gap counts for its own slot only. Say that the Accept for slot 8 is lost, and B votes in slot 9.
        `Progress.match` means "all slots up to here". If it became 9, the leader would decide slot 8, although B has
        not voted there.
        """
        progress = self._on_reply(peer, message.round)
        if message.slot <= message.upto:
            progress.agrees(message.upto, self.state.now.mono_us)
        elif message.slot > self.state.commit:
            self._decrees[message.slot].voters.add(peer)
        self.advance()
        self._pump(peer)  # the vote may have made room for more slots in flight

    def _committable(self) -> int:
        """Return the slot up to which all are chosen. Each slot may be chosen by a different quorum.

        Say that B has voted only in slot 1, and C only in slot 2. With the leader's votes both are chosen, and slot 2
        need not wait until a lost Accept is repeated.
        """
        state = self.state
        index = max(super()._committable(), state.commit)
        while decree := self._decrees.get(index + 1):
            decree.voters.update(voter for voter, upto in enumerate(self.copies()) if upto > index)
            if not decree.is_chosen(state.quorum):
                break
            index += 1
        for slot in range(state.commit + 1, index + 1):
            self._decrees.pop(slot, None)
        return index

    def digest(self) -> tuple[object, ...]:
        return (super().digest(), sorted((slot, sorted(each.voters)) for slot, each in self._decrees.items()))
