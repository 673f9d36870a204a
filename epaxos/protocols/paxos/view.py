"""Shows the state of a Paxos replica as text: its promise, its role, and a row for each vote."""

from typing import ClassVar

from epaxos.command import Payload
from epaxos.messages import Message
from epaxos.protocols.interface import LogView
from epaxos.protocols.leader.ballots import TERM_KEY, load_number
from epaxos.protocols.leader.entries import load_entry
from epaxos.protocols.leader.member import Member, Role
from epaxos.protocols.leader.view import Holds, LeaderView, Leads
from epaxos.protocols.paxos.messages import Accept, Accepted, Chosen
from epaxos.protocols.paxos.state import Slots, State
from epaxos.protocols.view import Words


class PaxosView(LeaderView):
    """The view of Multi-Paxos."""

    TERM = State.TERM
    ROLES: ClassVar = {Role.FOLLOWER: "acceptor", Role.CANDIDATE: "proposer", Role.LEADER: "leader"}
    LOG = Slots

    def note(self, message: Message) -> Leads | Holds | None:
        if isinstance(message, Accepted):
            return Holds(message.ballot, message.upto)
        return Leads(message.ballot, message.commit, {}) if isinstance(message, Accept | Chosen) else None

    def stored_term(self, log: LogView) -> int:
        return load_number(log, TERM_KEY)

    def promises(self, state: Member, words: Words) -> str:
        return str(state.term)

    def stored_promises(self, log: LogView, words: Words) -> str:
        return str(self.stored_term(log))

    def stored_entry(self, log: LogView, index: int) -> tuple[int, Payload] | None:
        """Return the stored vote with term 0, since each new leader votes for the same entry under its own ballot."""
        vote = load_entry(log, index)
        return None if vote is None else (0, vote.payload)
