"""Shows the state of a Raft replica as text: its term, its role, and a row for each entry. See `protocols/view.py`."""

from typing import ClassVar

from epaxos.messages import Message
from epaxos.protocols.interface import LogView
from epaxos.protocols.leader.member import Member, Role
from epaxos.protocols.leader.view import Holds, LeaderView, Leads, name
from epaxos.protocols.raft.messages import AppendEntries, AppendOK
from epaxos.protocols.raft.state import State, load_term
from epaxos.protocols.view import Words


class RaftView(LeaderView):
    """The view of Raft."""

    TERM = State.TERM
    ROLES: ClassVar = {role: role.value for role in (Role.FOLLOWER, Role.PRECANDIDATE, Role.CANDIDATE, Role.LEADER)}

    def note(self, message: Message) -> Leads | Holds | None:
        if isinstance(message, AppendOK):
            return Holds(message.term, message.index if message.ok else message.hint, message.ok)
        if not isinstance(message, AppendEntries):
            return None
        entries = {message.prev_index: message.prev_term}
        if message.payload is not None:
            entries[message.prev_index + 1] = message.entry_term
        return Leads(message.term, message.commit, entries)

    def stored_term(self, log: LogView) -> int:
        return load_term(log)[0]

    def promises(self, state: Member, words: Words) -> str:
        assert isinstance(state, State)
        return f"{state.term} vote={name(state.vote, words)}"

    def stored_promises(self, log: LogView, words: Words) -> str:
        term, vote = load_term(log)
        return f"{term} vote={name(vote, words)}"
