"""The entry point of Zab: it gives `LeaderProtocol` the handlers of its messages, from `elect`, `lead` and `follow`."""

from epaxos.protocols.interface import LogView, ProtocolConfig, Random
from epaxos.protocols.leader.protocol import LeaderProtocol
from epaxos.protocols.zab.elect import Elect
from epaxos.protocols.zab.follow import Follow
from epaxos.protocols.zab.lead import Lead
from epaxos.protocols.zab.messages import (
    Ack,
    AckEpoch,
    AckNewLeader,
    Commit,
    Diff,
    FollowerInfo,
    NewEpoch,
    NewLeader,
    Notification,
    Proposal,
    Snap,
    Trunc,
)
from epaxos.protocols.zab.state import State


class Zab(LeaderProtocol):
    """ZooKeeper's atomic broadcast at one replica: election, discovery, synchronisation, broadcast."""

    def __init__(self, config: ProtocolConfig, rng: Random, log: LogView) -> None:
        state = State(config, rng, log)
        elect = Elect(state)
        lead = Lead(state)
        follow = Follow(state)
        synchronise = self._at_leader(lead.on_ack_epoch)
        super().__init__(
            state,
            elect,
            lead,
            {
                Notification: elect.on_notification,
                FollowerInfo: elect.on_follower_info,
                NewEpoch: elect.on_new_epoch,
                AckEpoch: lambda peer, m: (synchronise if state.is_leader else elect.on_ack_epoch)(peer, m),
                Diff: elect.from_leader(follow.on_diff),
                Trunc: elect.from_leader(follow.on_trunc),
                Snap: elect.from_leader(follow.on_snap),
                NewLeader: elect.from_leader(follow.on_new_leader),
                Proposal: elect.from_leader(follow.on_proposal),
                Commit: elect.from_leader(follow.on_commit),
                AckNewLeader: self._at_leader(lead.on_ack_new_leader),
                Ack: self._at_leader(lead.on_ack),
            },
        )
