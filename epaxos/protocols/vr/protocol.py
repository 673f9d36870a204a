"""The entry point of VR: it gives `LeaderProtocol` the handlers of its messages, from `elect`, `lead` and `follow`."""

from epaxos.protocols.interface import LogView, ProtocolConfig, Random, Start
from epaxos.protocols.leader.protocol import LeaderProtocol
from epaxos.protocols.vr.elect import Elect
from epaxos.protocols.vr.follow import Follow
from epaxos.protocols.vr.lead import Lead
from epaxos.protocols.vr.messages import (
    Commit,
    DoViewChange,
    GetLog,
    GetState,
    NewLog,
    NewState,
    NewStateOK,
    Prepare,
    PrepareOK,
    Recovery,
    RecoveryResponse,
    StartView,
    StartViewChange,
)
from epaxos.protocols.vr.state import State


class Vr(LeaderProtocol):
    """VR at one replica, after Liskov and Cowling, "Viewstamped Replication Revisited", with a durable log."""

    elect: Elect

    def __init__(self, config: ProtocolConfig, rng: Random, log: LogView) -> None:
        state = State(config, rng, log)
        elect = Elect(state)
        lead = Lead(state)
        follow = Follow(state)
        super().__init__(
            state,
            elect,
            lead,
            {
                StartViewChange: elect.on_start_view_change,
                DoViewChange: elect.on_do_view_change,
                GetLog: elect.on_get_log,
                NewLog: elect.on_new_log,
                Recovery: elect.on_recovery,
                RecoveryResponse: elect.on_recovery_response,
                StartView: elect.from_leader(follow.on_start_view),
                Prepare: elect.from_leader(follow.on_operation),
                NewState: elect.from_leader(follow.on_operation),
                Commit: elect.from_leader(follow.on_commit),
                PrepareOK: self._at_leader(lead.on_prepare_ok),
                NewStateOK: self._at_leader(lead.on_new_state_ok),
                GetState: self._at_leader(lambda peer, m: lead.resend(peer, m.op)),
            },
        )

    def _start(self, event: Start) -> None:
        self.elect.nonce = event.incarnation
        super()._start(event)
