"""Shows the state of an EPaxos replica as text, with one row for each instance. See `protocols/view.py`."""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, ClassVar, Final

from epaxos.command import Batch
from epaxos.ids import InstanceId
from epaxos.messages import KINDS, Message
from epaxos.protocols.epaxos.instance import Instance, Phase, Recovery, Stage, decode_record, record_id
from epaxos.protocols.epaxos.kinds import members
from epaxos.protocols.epaxos.messages import CommitQuery, Recover
from epaxos.protocols.epaxos.protocol import EPaxos
from epaxos.protocols.interface import LogView, Protocol
from epaxos.protocols.view import Action, Cell, Row, View, Words


def _epaxos(protocol: Protocol) -> EPaxos:
    assert isinstance(protocol, EPaxos)
    return protocol


def _recover(protocol: Protocol, id_: InstanceId, *, early: bool = False) -> None:
    epaxos = _epaxos(protocol)
    if id_ in epaxos.state.decided:
        raise ValueError("that replica knows the decision, so it does not recover the id")
    epaxos.recovery.start([epaxos.state.touch(id_)], early=early)


def _evidence_timed_out(protocol: Protocol, id_: InstanceId) -> None:
    epaxos = _epaxos(protocol)
    instance = epaxos.state.live.get(id_)
    if instance is not None and instance.recovery is not None:
        epaxos.recovery.evidence_timed_out(id_, instance.recovery.ballot)


_PHASES: Final = ("unknown", "init", "pre", "acc", "com", "executed")
"""The phases in which a message can find an instance.

`executed` instances have left memory. `com` ones are decided and wait for others or for the disk.
"""
_NAMES: Final = {phase: phase.name.lower() for phase in Phase}
_MESSAGES: Final = (
    *("PreAccept", "PreAcceptOK", "Accept", "Proposal", "AcceptOK", "Commit", "Recover", "RecoverOK"),
    *("Validate", "ValidateOK", "ValidatePart", "Waiting", "Nack", "CommitQuery"),
)


_OF_LANES: Final = (
    *("HighestSlots", "HighestSlotsOK", "Survey", "SurveyOK", "ReadDeps", "ReadDepsOK"),
    *("CheckpointSoon", "StillSending"),
)
"""The messages that are about no instance."""
_ANY: Final = "any"
"""The phase that is counted for a message about no instance."""

_IMPOSSIBLE: Final = frozenset(
    Cell("unknown", answer) for answer in ("RecoverOK", "ValidateOK", "ValidatePart", "Nack")
)
"""The pairs of phase and message that cannot occur.

A replica saves a record of an id before it asks about the id, so no answer finds the id unknown.
"""


def _about(message: Any) -> InstanceId:
    if isinstance(message, Recover):
        return InstanceId(message.epoch, message.first, message.lane)
    if isinstance(message, CommitQuery):
        return InstanceId(message.epoch, message.ranges[0].first, message.ranges[0].lane)
    id_: InstanceId = message.id
    return id_


class EPaxosView(View):
    """`epaxos.protocols.view.View` for EPaxos."""

    lanes = True
    actions: ClassVar[Mapping[str, Action]] = {
        "recover": Action(begin=_recover, time_out=_evidence_timed_out),
        "recover-early": Action(begin=partial(_recover, early=True), time_out=_evidence_timed_out),
    }

    def rows(self, protocol: Protocol, words: Words) -> list[Row]:
        """Return the instances, the Waiting messages and the suspected replicas."""
        state = _epaxos(protocol).state
        rows = [Row(words.id(instance.id), _text(instance, words)) for instance in _known(protocol)]
        for id_, (k, dep) in sorted(state.facts.items()):
            rows.append(Row(f"Waiting({words.id(id_)})", f"k={k} dep={words.vector(dep)}"))
        if state.peers.suspected:
            rows.append(Row("suspects", " ".join(map(words.replica, sorted(state.peers.suspected)))))
        return rows

    def place(self, key: bytes) -> InstanceId | None:
        """Return the id of an instance or batch record."""
        return record_id(key) if key[:1] in (b"i", b"c") else None

    def stored(self, log: LogView, n: int, words: Words) -> list[Row]:
        """Return the instance records."""
        instances = [decode_record(record_id(key), value, n) for key, value in log.scan(b"i", b"j")]
        return [Row(words.id(each.id), _text(each, words)) for each in sorted(instances, key=lambda each: each.id)]

    cells: Final = (
        frozenset(Cell(phase, message) for phase in _PHASES for message in _MESSAGES) - _IMPOSSIBLE
    ) | frozenset(Cell(_ANY, message) for message in _OF_LANES)

    def phase(self, protocol: Protocol, message: Message) -> str:
        """Return the phase of the id that the message is about, or of the first if it names several."""
        if type(message).__name__ in _OF_LANES:
            return _ANY
        state = _epaxos(protocol).state
        id_ = _about(message)
        instance = state.live.get(id_)
        if instance is not None:
            return _NAMES[instance.phase]
        return "executed" if id_ in state.executed else "unknown"

    def carried(self, protocol: Protocol) -> Iterator[tuple[InstanceId, Batch]]:
        """Yield every instance whose payload is known."""
        return ((each.id, each.batch) for each in _known(protocol) if each.batch is not None)


def _known(protocol: Protocol) -> Iterator[Instance]:
    """Yield the known instances in the order of ids, without those of which only the id is known."""
    state = _epaxos(protocol).state
    for id_ in sorted(state.ids_upto(state.highest)):
        instance = state.get(id_)
        if instance is not None and (instance.phase or instance.bal or instance.batch is not None):
            yield instance


def _text(instance: Instance, words: Words) -> str:
    """Return an instance in one line, without the fields that mean nothing in its phase."""
    parts = [instance.phase.name]
    if instance.nop:
        parts.append("NOP")
    if instance.phase is not Phase.COM:
        parts += [f"bal={instance.bal}", f"abal={instance.abal}"]
    if instance.phase is not Phase.INIT:
        parts.append(f"dep={words.vector(instance.dep)}")
    parts.append("unregistered" if instance.init_dep is None else f"init_dep={words.vector(instance.init_dep)}")
    if instance.ack_dep not in (None, instance.dep):
        parts.append(f"ack_dep={words.vector(instance.ack_dep or ())}")
    if instance.oq and instance.phase is not Phase.COM:
        parts.append(f"{KINDS[instance.kind]} oq={''.join(map(words.replica, members(instance.oq)))}")
        if instance.tried:
            parts.append(f"tried={words.vector(instance.tried)}")
    if instance.leading is not None and instance.leading.has_ballot0 and instance.phase is not Phase.COM:
        parts.append("lead0")
    if instance.recovery is not None:
        parts.append(_recovery(instance.recovery, words))
    return " ".join(parts)


def _recovery(recovery: Recovery, words: Words) -> str:
    """Return the ballot, the stage and the replicas whose answers are in."""
    answered = recovery.validated if recovery.stage is Stage.VALIDATION else recovery.replies
    text = f"leads {recovery.ballot}: {recovery.stage.name} {''.join(map(words.replica, sorted(answered)))}"
    if recovery.stage is Stage.COMPETITORS:
        against = " ".join(words.id(id_) for id_ in sorted(recovery.against))
        text += f" k={recovery.k} against {against}" + " and more" * recovery.is_partial
    return f"({text})"
