"""Shows the state of a protocol with a leader as rows of text. See `protocols/view.py`.

It also translates each protocol's messages into `Leads` and `Holds`, so that one invariant can check all of them.
"""

import abc
from collections.abc import Iterator, Mapping
from typing import ClassVar, NamedTuple

from epaxos.command import Payload
from epaxos.ids import InstanceId, ReplicaId
from epaxos.messages import TABLE, Message
from epaxos.protocols.interface import LogView, Protocol, index_id
from epaxos.protocols.leader.entries import Entries, Log, load_base, load_entry
from epaxos.protocols.leader.member import Member, Role
from epaxos.protocols.leader.messages import Forward
from epaxos.protocols.leader.protocol import LeaderProtocol
from epaxos.protocols.view import Cell, Row, View, Words


class Leads(NamedTuple):
    """The sender leads `term`, and has committed up to the index `commits`."""

    term: int
    commits: int
    entries: Mapping[int, int]
    """The term that first proposed each entry, by index, as far as the message shows the sender's log."""


class Holds(NamedTuple):
    """The sender tells the leader of `term` that its disk holds the log up to `upto`."""

    term: int
    upto: int
    is_certain: bool = True
    """False for a hint: these entries may differ from the leader's, and may be replaced."""


class LeaderView(View, abc.ABC):
    """The `View` of a protocol with a leader. The simulator also reads `term`, `durable` and `copies` of its status."""

    TERM: ClassVar[str]
    ROLES: ClassVar[Mapping[Role, str]]
    """The protocol's roles, and its words for them."""
    LOG: ClassVar[type[Entries]] = Log

    @abc.abstractmethod
    def note(self, message: Message) -> Leads | Holds | None:
        """Return the claim that a message makes about its sender, or None if it makes none."""

    @abc.abstractmethod
    def stored_term(self, log: LogView) -> int:
        """Return the highest term on a disk."""

    @abc.abstractmethod
    def promises(self, state: Member, words: Words) -> str:
        """Return, as text, the term and what is saved with it, such as the vote in Raft."""

    @abc.abstractmethod
    def stored_promises(self, log: LogView, words: Words) -> str:
        """Return the text of `promises` for the records on a disk."""

    def rows(self, protocol: Protocol, words: Words) -> list[Row]:
        """Return the term and role, the commit index, and the log."""
        state = _state(protocol)
        role = self.ROLES[state.role]
        if state.role is Role.FOLLOWER:
            role += f" of {name(state.leader, words)}"
        term = Row(self.TERM, f"{self.promises(state, words)} {role}")
        return [term, Row("commit", str(state.commit)), *self._entries(state.log, words)]

    def stored(self, log: LogView, n: int, words: Words) -> list[Row]:
        """Return the term and the log."""
        return [Row(self.TERM, self.stored_promises(log, words)), *self._entries(self.LOG(log, load_base(log)), words)]

    def _entries(self, log: Entries, words: Words) -> Iterator[Row]:
        if log.base:
            yield Row("base", f"{log.base} {self.TERM}={log.term(log.base)}")
        for index in range(log.base + 1, log.last + 1):
            if entry := log.get(index):
                yield Row(f"log {index}", f"{self.TERM}={entry.term} {words.payload(entry.payload)}")

    def place(self, key: bytes) -> InstanceId | None:
        """Return the id of an entry record."""
        return index_id(int.from_bytes(key[1:], "big")) if key[:1] == b"l" else None

    @property
    def cells(self) -> frozenset[Cell]:
        """Every pair of a role and a message, for the messages of the protocol's own folder and of `leader/`."""
        homes = (f"{self.__module__.rpartition('.')[0]}.messages", Forward.__module__)
        names = [kind.__name__ for kind in TABLE.values() if kind.__module__ in homes]
        return frozenset(Cell(role, message) for role in self.ROLES.values() for message in names)

    def phase(self, protocol: Protocol, message: Message) -> str:
        """Return the role of the replica."""
        return self.ROLES[_state(protocol).role]

    def stored_entry(self, log: LogView, index: int) -> tuple[int, Payload] | None:
        """Return the term that first proposed an entry on a disk, and its payload."""
        return load_entry(log, index)

    def snapshot_index(self, log: LogView) -> int:
        """Return the index up to which the log on a disk is compacted."""
        return load_base(log).behind


def name(replica: ReplicaId | None, words: Words) -> str:
    """Return the letter of a replica, or "none"."""
    return "none" if replica is None else words.replica(replica)


def _state(protocol: Protocol) -> Member:
    assert isinstance(protocol, LeaderProtocol)
    return protocol.state
