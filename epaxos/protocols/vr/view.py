"""Shows the state of a VR replica as text: its view, its status, and a row for each operation."""

from typing import ClassVar

from epaxos.messages import Message
from epaxos.protocols.leader.member import Role
from epaxos.protocols.leader.synced_log import HistoryView
from epaxos.protocols.leader.view import Holds, Leads
from epaxos.protocols.vr.messages import Commit, NewState, Prepare, PrepareOK, StartView
from epaxos.protocols.vr.state import State


class VrView(HistoryView):
    """The view of Viewstamped Replication."""

    TERM = State.TERM
    SYNCED = "normal"
    ROLES: ClassVar = {
        Role.FOLLOWER: "backup",
        Role.RECOVERING: "recovering",
        Role.CANDIDATE: "view-change",
        Role.LEADER: "primary",
    }

    def note(self, message: Message) -> Leads | Holds | None:
        match message:
            case PrepareOK():
                return Holds(message.view, message.op)
            case Prepare():
                return Leads(message.view, message.commit, {message.op: message.view})
            case Commit():
                return Leads(message.view, message.commit, {})
            case NewState():
                return Leads(message.view, message.commit, {message.op: message.op_view})
            case StartView():
                return Leads(message.view, 0, {message.op: message.op_view})
        return None
