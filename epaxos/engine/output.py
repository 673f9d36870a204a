"""The turn in progress: its time, and the messages, events and records that the engine's parts add to it."""

from collections.abc import Mapping

from epaxos.engine.apply.applied_log import SCC_BITS
from epaxos.engine.gate import Gate
from epaxos.engine.turn import Turn
from epaxos.ids import PeerId
from epaxos.messages import Message
from epaxos.protocols.interface import Note, Now


class Output:
    """The parts' shared handle on the turn in progress. `Engine.turn` sets `now` and `turn` at its start."""

    __slots__ = ("gate", "now", "turn")

    def __init__(self, gate: Gate) -> None:
        self.gate = gate
        self.now = Now(0, 0)
        self.turn = Turn()

    def send(self, peers: tuple[PeerId, ...], message: Message) -> None:
        """Send a message in this turn, without waiting for the disk. It is dropped if the cluster version lacks it.

        Some member may then run an older release, which does not know the message. Since no sync is awaited, the
        message must reveal nothing that a crash could take back.
        """
        if message.since <= self.now.version:
            self.turn.sends.append((peers, message))

    def note(self, note: Note) -> None:
        """Add an event for the event log."""
        self.turn.notes.append(note)

    def want_memory(self, size_bytes: int) -> None:
        """Ask the driver to measure the free memory: see `Turn.wanted_bytes`."""
        self.turn.wanted_bytes = max(self.turn.wanted_bytes, size_bytes)

    def save(self, records: Mapping[bytes, bytes | None]) -> None:
        """Add records to the next write batch, atomically with the others of this turn. None deletes a key.

        The records may wait for `limits.lazy_us`, unless `Gate.make_urgent` is called.
        """
        self.gate.records.update(records)

    @property
    def durable(self) -> int:
        """The number of the last SCC whose execution is on the disk. An SCC is a group of batches that run together."""
        return self.gate.delivered >> SCC_BITS
