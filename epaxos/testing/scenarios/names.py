"""The names in scenario files: letters for replicas, names for ids, and messages as one line each.

The kinds of a message's fields (`messages.py`) define how it is written, so it is the same for every protocol.
"""

import dataclasses
import re
import shlex
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any, Final

from epaxos import messages
from epaxos.command import READ, Batch, Command, Payload, is_barrier
from epaxos.engine.epochs.configuration import stop_of
from epaxos.engine.epochs.position import PACKED_CHECKPOINT, is_switch, switch_of
from epaxos.engine.sessions.stamps import Opening, Stamp, ended_in, stamp_of
from epaxos.ids import MAX_SLOT, UNNAMED, InstanceId, ReplicaId, Vector
from epaxos.kv.commands.operations import unpack_args
from epaxos.kv.keyspace.codes import INCREMENT, Op
from epaxos.kv.machine import OPERATIONS
from epaxos.messages import Message
from epaxos.packing import unpack_commands
from epaxos.protocols.interface import Timer
from epaxos.testing.byhand import LETTERS

NAME: Final = re.compile(r"[a-z][a-z0-9_]*")
"""The form of an id's name."""
ID: Final = re.compile(r"([A-Z])\.([1-9][0-9]*)")
"""The form of an id without a name: lane and slot."""


class Namer:
    """The names that a scenario gives, as `epaxos.protocols.view.Words`."""

    def __init__(self, *, lanes: bool, letters: Sequence[str] = LETTERS) -> None:
        """`lanes` is that of the protocol's view. `letters` are those of the epoch's voters."""
        self.lanes = lanes
        self._letters = letters
        self.names: dict[str, InstanceId] = {}
        self._of: dict[InstanceId, str] = {}

    def give(self, name: str, id_: InstanceId) -> None:
        """Give an id a name."""
        self.names[name] = id_
        self._of[id_] = name

    # -- to text

    def replica(self, replica: ReplicaId) -> str:
        """Return the letter of a replica."""
        return self._letters[replica]

    def replicas(self, replicas: Iterable[ReplicaId]) -> str:
        """Return the letters of replicas, in order."""
        return " ".join(self._letters[replica] for replica in sorted(replicas))

    def id(self, id_: InstanceId) -> str:
        """Return the name of an id, or its lane and slot."""
        if not self.lanes:
            return str(id_.slot)
        return self._of.get(id_) or f"{self._letters[id_.lane]}.{id_.slot}"

    def vector(self, vector: Vector) -> str:
        """Return the newest id of every lane in the vector. Older ones of that lane are in it, too."""
        ids = (InstanceId(0, slot, lane) for lane, slot in enumerate(vector) if slot)
        return "{" + " ".join(map(self.id, ids)) + "}"

    def payload(self, payload: Payload | None) -> str:
        """Return the commands, or NOP."""
        if not isinstance(payload, Batch):
            return "nothing" if payload is None else "NOP"
        return packed_text(payload.packed)

    def timer(self, timer: Timer) -> str:
        """Return the words of a timer's name."""
        parts = timer if isinstance(timer, tuple) and not isinstance(timer, InstanceId) else (timer,)
        return " ".join(self.id(part) if isinstance(part, InstanceId) else str(part) for part in parts)

    def message(self, message: Message, only: Container[str] | None = None) -> str:
        """Return the class of a message, and all fields or `only` some. Those with their neutral value are left out."""
        words = [type(message).__name__]
        fields = {field.name: field for field in dataclasses.fields(message)}
        if {"epoch", "lane", "first", "last"} <= fields.keys():
            lane, first, last = (getattr(message, name) for name in ("lane", "first", "last"))
            words.append(self._span(lane, first, last))
            for name in ("epoch", "lane", "first", "last"):
                del fields[name]
        for name, field in fields.items():
            value = getattr(message, name)
            if value != field.default and (only is None or name in only):
                words += self._field(name, field.metadata["kind"], value)
        return " ".join(words)

    def _field(self, name: str, kind: messages.Kind, value: Any) -> list[str]:
        if kind is messages.ID:
            return [self.id(value)]
        if kind is messages.PAYLOAD:
            return [] if value is None else [self.payload(value)]
        if kind is messages.BOOL:
            return [name] if value else []
        if kind is messages.EPOCH or name == "checksum":
            return []
        return [f"{name}={self._text(kind, value)}"]

    def _text(self, kind: messages.Kind, value: Any) -> str:
        known: dict[str, Callable[[Any], str]] = {
            messages.VECTOR.name: self.vector,
            messages.LANE.name: self.replica,
            messages.PHASE.name: lambda phase: messages.PHASES[phase],
            messages.KIND.name: lambda kind: messages.KINDS[kind],
            messages.QUORUM.name: lambda bits: "".join(each for at, each in enumerate(LETTERS) if bits >> at & 1),
            messages.DATA.name: lambda data: f"{len(data)}-bytes",
            messages.RANGES.name: lambda ranges: ",".join(self._span(*each) for each in ranges),
            messages.INVALID.name: lambda found: "{" + " ".join(map(self._invalidator, found)) + "}",
        }
        return known.get(kind.name, str)(value)

    def _span(self, lane: int, first: int, last: int) -> str:
        begin = self.id(InstanceId(0, first, lane))
        if first == last:
            return begin
        return f"{begin}.." if last == MAX_SLOT else f"{begin}..{self.id(InstanceId(0, last, lane))}"

    def _invalidator(self, found: messages.Invalidator) -> str:
        return self.id(found.id) + ("", "(committed)", "(scheduled)", "(ahead)")[found.standing]


def packed_text(packed: bytes) -> str:
    """Return the commands of a run."""
    if packed == PACKED_CHECKPOINT:
        return "CHECKPOINT"
    if is_switch(batch := Batch.of(UNNAMED, packed, 1)):
        return f"SWITCH {switch_of(batch)}"
    if (following := stop_of(batch)) is not None:
        return f"STOP {following.protocol} {','.join(following.names)}"
    if is_barrier(packed):
        ended = (f" {each.session}" for each in ended_in(unpack_commands(packed)[0][0].payload))
        return f"BARRIER{''.join(ended)}"
    return "; ".join(map(command_text, unpack_commands(packed)))


def command_text(command: Command) -> str:
    """Return a command as people type it, with quotes where a shell needs them."""
    stamp = stamp_of(command)
    if isinstance(stamp, Opening):
        return f"OPEN {stamp.session}{' fifo' * stamp.fifo}"
    if isinstance(stamp, Stamp):
        return f"{_plain_text(command[:-1])} session={stamp.session} number={stamp.number} floor={stamp.low_watermark}"
    return _plain_text(command)


def _plain_text(command: Command) -> str:
    first = command[0]
    words = [OPERATIONS[first.op].name if first.op in OPERATIONS else f"0x{first.op:02x}"]
    for entry in command:
        words.append(_quoted(entry.key))
        if first.op == Op.INCRBY:
            words.append(str(INCREMENT.unpack(entry.payload)[0]))
        elif first.op in OPERATIONS and not OPERATIONS[first.op].raw:
            words += map(_quoted, unpack_args(entry.payload) or ())
        elif entry.payload and not entry.flags & READ:
            words.append(_quoted(entry.payload))
    return " ".join(words)


def _quoted(word: bytes) -> str:
    return shlex.quote(word.decode(errors="backslashreplace"))
