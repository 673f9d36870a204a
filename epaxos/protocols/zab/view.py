"""Shows the state of a Zab replica as text: its epochs, its phase, and a row for each transaction."""

from typing import ClassVar

from epaxos.messages import Message
from epaxos.protocols.leader.member import Role
from epaxos.protocols.leader.synced_log import HistoryView
from epaxos.protocols.leader.view import Holds, Leads
from epaxos.protocols.zab.messages import Ack, AckNewLeader, Commit, Diff, Proposal
from epaxos.protocols.zab.state import State


class ZabView(HistoryView):
    """The view of Zab."""

    TERM = State.TERM
    SYNCED = "current"
    ROLES: ClassVar = {
        Role.FOLLOWER: "follower",
        Role.PRECANDIDATE: "looking",
        Role.CANDIDATE: "discovering",
        Role.LEADER: "leader",
    }

    def note(self, message: Message) -> Leads | Holds | None:
        match message:
            case Ack() | AckNewLeader():
                return Holds(message.epoch, message.counter)
            case Proposal():
                return Leads(message.epoch, message.commit, {message.counter: message.zxid_epoch})
            case Commit():
                return Leads(message.epoch, message.commit, {})
            case Diff():
                return Leads(message.epoch, 0, {message.counter: message.zxid_epoch})
        return None
