"""The entry point of Raft: it gives `LeaderProtocol` the message handlers of `elect`, `lead` and `follow`."""

from epaxos.ids import ReplicaId
from epaxos.protocols.interface import LogView, ProtocolConfig, Random
from epaxos.protocols.leader.protocol import LeaderProtocol
from epaxos.protocols.raft import follow
from epaxos.protocols.raft.elect import Elect
from epaxos.protocols.raft.lead import Lead
from epaxos.protocols.raft.messages import AppendEntries, AppendOK, RequestVote, Vote
from epaxos.protocols.raft.state import State


class Raft(LeaderProtocol):
    """Raft at one replica, after Ongaro's dissertation: PreVote, CheckQuorum, transfer, pipelining, ReadIndex."""

    state: State
    elect: Elect

    def __init__(self, config: ProtocolConfig, rng: Random, log: LogView) -> None:
        state = State(config, rng, log)
        elect = Elect(state)
        lead = Lead(state)
        super().__init__(
            state,
            elect,
            lead,
            {
                RequestVote: elect.on_request_vote,
                Vote: lambda peer, m: self._maybe_elected(elect.on_vote(peer, m)),
                AppendEntries: self._append_entries,
                AppendOK: self._at_leader(lead.on_append_ok),
            },
        )

    def _append_entries(self, peer: ReplicaId, message: AppendEntries) -> None:
        if self.elect.on_leader(peer, message):
            follow.on_append(self.state, peer, message)
        else:
            follow.refuse_term(self.state, peer, message)
