"""The entry point of Multi-Paxos: it gives `LeaderProtocol` the handlers of its messages.

The rules are in `elect` (phase 1), and in `lead` and `follow` (phase 2). Read `synod` first.
"""

from collections.abc import Mapping

from epaxos.protocols.interface import LogView, ProtocolConfig, Random
from epaxos.protocols.leader.protocol import LeaderProtocol
from epaxos.protocols.paxos.elect import Elect
from epaxos.protocols.paxos.follow import Follow
from epaxos.protocols.paxos.lead import Lead
from epaxos.protocols.paxos.messages import Accept, Accepted, Chosen, Missing, Preempted, Prepare, Promise
from epaxos.protocols.paxos.state import State


class Paxos(LeaderProtocol):
    """Multi-Paxos at one replica, which is proposer, acceptor and learner."""

    state: State

    def __init__(self, config: ProtocolConfig, rng: Random, log: LogView) -> None:
        state = State(config, rng, log)
        lead = Lead(state)
        follow = Follow(state)
        elect = Elect(state, lead)
        super().__init__(
            state,
            elect,
            lead,
            {
                Prepare: elect.on_prepare,
                Promise: elect.on_promise,
                Preempted: elect.on_preempted,
                Accept: elect.from_leader(follow.on_accept),
                Chosen: elect.from_leader(follow.on_chosen),
                Accepted: self._at_leader(lead.on_accepted),
                Missing: self._at_leader(lambda peer, m: lead.resend(peer, m.upto)),
            },
        )

    def why_not_ready(self) -> str:
        """With flexible quorums, say why a majority may not be enough."""
        text = super().why_not_ready()
        state = self.state
        if text and state.election_quorum > state.quorum:
            return f"{text}, and an election needs {state.election_quorum} voters"
        return text

    def status(self) -> Mapping[str, object]:
        """Return the status. Its field `known` omits votes of lower ballots, which stay stored until replaced."""
        state = self.state
        sizes = {"commit_quorum": state.quorum, "election_quorum": state.election_quorum}
        return {**super().status(), "known": state.log.matched, **sizes}
