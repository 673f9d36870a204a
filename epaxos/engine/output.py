"""The turn in progress: its time, and all that leaves the engine in it."""

from __future__ import annotations

from collections.abc import Mapping

from epaxos.engine.apply.applied_log import GROUP_BITS
from epaxos.engine.gate import Gate
from epaxos.engine.turn import Turn
from epaxos.ids import PeerId
from epaxos.messages import Message
from epaxos.protocols.interface import Note, Now


class Output:
    """Shared by the parts of one engine, which sets `now` and `turn` at the start of each turn."""

    __slots__ = ("gate", "now", "turn")

    def __init__(self, gate: Gate) -> None:
        self.gate = gate
        self.now = Now(0, 0)
        self.turn = Turn()

    def send(self, peers: tuple[PeerId, ...], message: Message) -> None:
        """Send a message if all replicas know its type."""
        if message.since <= self.now.version:
            self.turn.sends.append((peers, message))

    def note(self, note: Note) -> None:
        """Report an event."""
        self.turn.notes.append(note)

    def save(self, records: Mapping[bytes, bytes | None]) -> None:
        """Write records of the engine, atomically with the others of this turn."""
        self.gate.records.update(records)

    @property
    def durable(self) -> int:
        """The number of the last SCC whose applied record is durable."""
        return self.gate.delivered >> GROUP_BITS
