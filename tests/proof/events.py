"""The record of one run of the code: what `recorder` writes and `replay` reads."""

from dataclasses import dataclass, field
from typing import Any

from epaxos.command import Batch
from epaxos.ids import InstanceId, ReplicaId
from epaxos.messages import Message
from epaxos.protocols.epaxos.kinds import Plan
from epaxos.protocols.epaxos.messages import ValidateOK
from epaxos.protocols.interface import Decide
from tests.proof.interpreter import NOP, Value

Call = tuple[Any, ...]
"""The name of an action, and its arguments."""


@dataclass(kw_only=True)
class Event:
    """Something that one replica did about one instance."""

    replica: ReplicaId
    id: InstanceId
    mark: int = 0
    """The mark of the save that holds the event, or 0. Later messages about the instance must wait for it."""
    is_lost: bool = False
    """True if a crash has lost that save or an earlier one, so that the event has not happened."""


@dataclass(kw_only=True)
class Step(Event):
    """An action."""

    calls: list[Call]
    """The specification must allow one of these. The code does not say which rule it has applied."""


@dataclass(kw_only=True)
class Submission(Event):
    """The action `submit` or `submit_and_lose`, with the constants of the new instance."""

    batch: Batch
    init_dep: Value
    plan: Plan
    reserved: int
    """The mark of the first limit that covers the slot, or NEVER."""
    action: str = "submit"


@dataclass(kw_only=True)
class Validation(Event):
    """One of the three actions that answer Validate."""

    ballot: int
    candidate: Value
    collected: Value
    """The instances that the replica has garbage-collected."""
    answer: ValidateOK
    is_read: bool = False
    """True if the recovery has based its verdict on this answer."""


@dataclass(kw_only=True)
class Collection(Event):
    """The replica garbage-collects the instance. It has executed the instance, or installed a snapshot with it."""


@dataclass(kw_only=True)
class Output(Event):
    """A message or a fast decision leaves the protocol. It must state a fact of the specification."""

    what: Message | Decide
    value: Value
    """Its dependencies or NOP. In PreAccept and Validate this is initDep."""
    durable: int
    """The mark that is durable when the gate lets it pass."""
    is_settled: bool = False
    """True for a Commit whose decision is not withheld. No crash revokes that, so it need not wait for any save."""


@dataclass(kw_only=True)
class Promise(Event):
    """A restarted replica finds this joined ballot in its log. It must be the highest that the replica has joined."""

    ballot: int


@dataclass
class Start:
    """A replica starts. Its marks begin at 0 again."""

    replica: ReplicaId


@dataclass
class Record:
    """All events of one run, in their order."""

    n: int = 0
    events: list[Event | Start] = field(default_factory=list)
    values: set[Value] = field(default_factory=lambda: {NOP, frozenset()})
    watermarks: dict[InstanceId, Value] = field(default_factory=dict)
    """The low watermark of each checkpoint that has executed."""
