"""The interface through which scenarios, `epaxos inspect` and the simulator show the state of a protocol.

The scenario runner knows no protocol. It asks the view that the registry names for rows of text before and after each
event, and prints the rows that changed.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import ClassVar, NamedTuple, Protocol as Interface

from epaxos.command import Batch, Payload
from epaxos.ids import InstanceId, ReplicaId, Vector
from epaxos.messages import Message
from epaxos.protocols.interface import LogView, Protocol


class Words(Interface):
    """The names under which a scenario prints replicas, ids and payloads."""

    def replica(self, replica: ReplicaId) -> str:
        """Return the letter of a replica."""

    def id(self, id_: InstanceId) -> str:
        """Return the name that the scenario gave to an id, or its lane's letter and its slot."""

    def vector(self, vector: Vector) -> str:
        """Return the ids of a vector, in braces."""

    def payload(self, payload: Payload | None) -> str:
        """Return the commands of a payload, or NOP."""


class Row(NamedTuple):
    """One line of a replica's printed state."""

    about: str
    """The subject of the row, unique for a replica."""
    text: str


class Action(NamedTuple):
    """An action on an id that the protocol takes sooner or later by itself, and that a scenario can force."""

    begin: Callable[[Protocol, InstanceId], None]
    """Begin the action. Raises ValueError if no rule allows it now."""
    time_out: Callable[[Protocol, InstanceId], None]
    """Stop waiting for missing answers, as a timer of the protocol would do later."""


class Cell(NamedTuple):
    """A pair of a message type and the phase that the receiver is in when the message arrives.

    The simulator measures its coverage by counting which of these pairs occur.
    """

    phase: str
    message: str
    """The name of the message's class."""

    def __str__(self) -> str:
        return f"{self.phase} {self.message}"


class View:
    """Shows one protocol's state as rows of text, and names the transitions whose coverage the simulator counts.

    This base class shows nothing. That is enough to begin simulating a protocol that has a single log.
    """

    lanes: ClassVar[bool] = False
    """True if each coordinator has a lane of its own, in which an id keeps its payload for ever. Otherwise all replicas
    share one log, and an id is a place in it."""
    actions: ClassVar[Mapping[str, Action]] = {}
    """The actions, by the verb that a scenario uses."""

    def place(self, key: bytes) -> InstanceId | None:
        """Return the id that the record under this key is about, or None.

        A checkpoint can repair a damaged record only if the record is about an id.
        """
        return None

    def rows(self, protocol: Protocol, words: Words) -> list[Row]:
        """Return the state of a replica as rows, in a stable order."""
        return []

    def stored(self, log: LogView, n: int, words: Words) -> list[Row]:
        """Return rows for the part of the state that is on the replica's disk, with the same subjects as in `rows`."""
        return []

    @property
    def cells(self) -> frozenset[Cell]:
        """Every (phase, message type) pair that can occur in a run with faults. Many runs should cover them all."""
        return frozenset()

    def phase(self, protocol: Protocol, message: Message) -> str:
        """Return the phase that the replica is in just before it handles this message."""
        return "any"

    def carried(self, protocol: Protocol) -> Iterator[tuple[InstanceId, Batch]]:
        """Yield (id, batch) for every batch that this replica knows. Yields nothing if `lanes` is False."""
        return iter(())
