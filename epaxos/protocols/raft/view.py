"""The state of a Raft replica for people: its term, its role, and its log, one row an entry."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from epaxos.command import Batch
from epaxos.ids import InstanceId, ReplicaId
from epaxos.messages import Message
from epaxos.protocols.interface import LogView, Protocol
from epaxos.protocols.leader.member import index_id
from epaxos.protocols.leader.view import Holds, Leads
from epaxos.protocols.raft.base import load_base
from epaxos.protocols.raft.log import Log, load_entry
from epaxos.protocols.raft.messages import AppendEntries, AppendOK
from epaxos.protocols.raft.protocol import Raft
from epaxos.protocols.raft.state import Role, load_term
from epaxos.protocols.view import Action, Cell, Row, Words


def _raft(protocol: Protocol) -> Raft:
    assert isinstance(protocol, Raft)
    return protocol


_MESSAGES: Final = (
    *("RequestVote", "Vote", "AppendEntries", "AppendOK"),
    *("Forward", "ReadIndex", "ReadIndexOK", "TimeoutNow"),
)


class RaftView:
    """`epaxos.protocols.leader.view.LeaderView` for Raft."""

    lanes: Final = False
    actions: Final[Mapping[str, Action]] = {}
    """None: a scenario begins an election with the timer of that name."""

    def rows(self, protocol: Protocol, words: Words) -> list[Row]:
        """Return the term and role, the commit index, and the log."""
        state = _raft(protocol).state
        role = state.role.value
        if state.role is Role.FOLLOWER:
            role += f" of {_name(state.leader, words)}"
        return [
            Row("term", f"{_term(state.term, state.vote, words)} {role}"),
            Row("commit", str(state.commit)),
            *_entries(state.log, words),
        ]

    def place(self, key: bytes) -> InstanceId | None:
        """Return the id of an entry record."""
        return index_id(int.from_bytes(key[1:], "big")) if key[:1] == b"l" else None

    def stored(self, log: LogView, n: int, words: Words) -> list[Row]:
        """Return the term and the log."""
        return [Row("term", _term(*load_term(log), words)), *_entries(Log(log, load_base(log)), words)]

    cells: Final = frozenset(Cell(role.value, message) for role in Role for message in _MESSAGES)

    def phase(self, protocol: Protocol, message: Message) -> str:
        """Return the role of the replica."""
        return _raft(protocol).state.role.value

    def carried(self, protocol: Protocol) -> Iterator[tuple[InstanceId, Batch]]:
        """Yield nothing: another batch may replace the one at an index."""
        return iter(())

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

    stored_entry = staticmethod(load_entry)

    def snapshot_index(self, log: LogView) -> int:
        return load_base(log).behind


def _term(term: int, vote: ReplicaId | None, words: Words) -> str:
    return f"{term} vote={_name(vote, words)}"


def _name(replica: ReplicaId | None, words: Words) -> str:
    return "none" if replica is None else words.replica(replica)


def _entries(log: Log, words: Words) -> list[Row]:
    base = [Row("base", f"{log.base} term={log.term(log.base)}")] if log.base else []
    found = [(index, log.entry(index)) for index in range(log.base + 1, log.last + 1)]
    return base + [Row(f"log {index}", f"term={term} {words.payload(payload)}") for index, (term, payload) in found]
