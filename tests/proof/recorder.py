"""Records what the protocol that ships does, by wrapping its functions for the time of one run.

The specification takes an action as atomic and durable. The code takes a step in memory, and saves it later. The two
agree if nothing reveals a step before its record is durable, because a step that a crash loses has then not happened.
The recorder notes what each message waits for. At each restart it reads from the log which steps were lost.

Two steps may be revealed before they are durable, and the specification has actions for their loss: a submission whose
slot is reserved, and a fast decision that is witnessed. A Proposal has no record at all, so no crash takes it back.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any, Final
from unittest.mock import patch

import cbor2

from epaxos import command
from epaxos.command import Batch, Payload
from epaxos.engine.snapshot.checkpoints import Checkpoints
from epaxos.ids import EPOCH, Ballot, Frontier, InstanceId, ReplicaId, Vector
from epaxos.messages import Message
from epaxos.protocols.epaxos import accept_round, acceptor, reservation
from epaxos.protocols.epaxos.coordinator import Coordinator
from epaxos.protocols.epaxos.garbage import GarbageCollector
from epaxos.protocols.epaxos.hot_keys import scheduled
from epaxos.protocols.epaxos.instance import Instance, Phase, Recovery, Stage, encode_record, record_key
from epaxos.protocols.epaxos.kinds import Plan
from epaxos.protocols.epaxos.messages import Commit, PreAccept, Proposal, RecoverOK, Validate, ValidateOK, Waiting
from epaxos.protocols.epaxos.recovery import recoverer, validate
from epaxos.protocols.epaxos.recovery.recoverer import Recoverer
from epaxos.protocols.epaxos.state import State
from epaxos.protocols.interface import NEVER, NEWEST, Decide, Order, Save
from tests.proof.events import Call, Collection, Event, Output, Promise, Record, Start, Step, Submission, Validation
from tests.proof.interpreter import NOP, Value

Real = Callable[..., Any]
"""The function that a wrapper replaces."""
_UPGRADED: Final = 4
"""The cluster version that no release without F3 knows."""


@dataclass
class _Incarnation:
    """The time from one start of a replica to the next."""

    state: State
    revocable: list[tuple[int, Event]] = field(default_factory=list)
    """The events that have not happened if a crash loses the save with the given mark."""
    unsynced: list[tuple[int, Step]] = field(default_factory=list)
    """The steps that a crash takes if it loses the save with the given mark."""
    votes: dict[tuple[InstanceId, Ballot], int] = field(default_factory=dict)
    """The mark of each vote of this replica."""
    saves: dict[InstanceId, list[tuple[int, bytes]]] = field(default_factory=dict)
    """The mark and the record of each save of an instance."""
    urgent: int = 0
    """The `write_seq` of the newest urgent save."""
    told: Instance | None = None
    """The instance whose decision a Commit has just brought."""
    fast: Instance | None = None
    """The instance that the coordinator is about to decide on the fast path."""
    withheld: dict[InstanceId, Step] = field(default_factory=dict)
    """The step of each fast decision that is not revealed."""
    limits: list[tuple[int, int]] = field(default_factory=list)
    """The mark and the slot of each limit that was saved."""


@contextmanager
def recording() -> Iterator[Record]:
    """Record the one cluster that runs in this block. It must not change its epoch."""
    recorder = _Recorder()
    with ExitStack() as stack:
        for owner, name, wrapper in _WRAPPED:
            stack.enter_context(patch.object(owner, name, _wrapped(recorder, wrapper, getattr(owner, name))))
        yield recorder.record


def _wrapped(recorder: _Recorder, wrapper: Real, real: Real) -> Real:
    return lambda *args, **keywords: wrapper(recorder, real, *args, **keywords)


def _agreeing(recovery: Recovery) -> frozenset[ReplicaId]:
    """Return the replicas of Q that have answered PreAccept with exactly initDep."""
    replies = {peer: recovery.replies[peer] for peer in recovery.quorum or recovery.replies}
    return frozenset(peer for peer, one in replies.items() if one.phase == Phase.PRE and one.dep == one.init_dep)


class _Recorder:
    """The wrappers. Each takes the real function, and then its arguments."""

    def __init__(self) -> None:
        self.record = Record()
        self._incarnations: dict[ReplicaId, _Incarnation] = {}
        self._validations: list[Validation] = []
        self._announced: dict[InstanceId, set[frozenset[ReplicaId]]] = {}
        """The replicas that each Waiting about an instance has counted."""

    def _value(self, dep: Vector, *, is_nop: bool = False) -> Value:
        value = NOP if is_nop else frozenset(_ids(dep))
        self.record.values.add(value)
        return value

    def _add(self, event: Event, at: int | None = None) -> None:
        """Add an event at the end, or at the given place. It depends on all urgent saves before it."""
        self.record.events.insert(len(self.record.events) if at is None else at, event)
        incarnation = self._incarnations[event.replica]
        incarnation.revocable.append((max(event.mark, incarnation.urgent), event))

    def _step(self, state: State, id_: InstanceId, mark: int, *calls: Call) -> None:
        self._add(Step(replica=state.me, id=id_, mark=mark, calls=list(calls)))

    # -- durability

    def _may_lose(self, state: State, id_: InstanceId, action: str) -> None:
        """Take note that the newest save is not synced. A crash that loses it is this action."""
        step = Step(replica=state.me, id=id_, calls=[(action, state.me, id_)])
        self._incarnations[state.me].unsynced.append((state.write_seq, step))

    def _saved(self, state: State, instance: Instance) -> int:
        """Return the mark from which on the present state of an instance is durable, or NEVER if no save has it."""
        saves = self._incarnations[state.me].saves
        mark, record = saves[instance.id][-1] if instance.id in saves else (0, _logged(state, instance.id))
        return mark if record == encode_record(instance) else NEVER

    def _output(self, state: State, id_: InstanceId, what: Message | Decide, after: int, value: Value) -> None:
        incarnation = self._incarnations[state.me]
        durable = max(state.durable, incarnation.urgent if after == NEWEST else after)
        is_settled = isinstance(what, Commit) and id_ not in incarnation.withheld
        output = Output(replica=state.me, id=id_, what=what, value=value, durable=durable, is_settled=is_settled)
        if isinstance(what, Proposal):  # it has left, whatever a crash loses
            self.record.events.append(output)
        else:
            self._add(output)

    def save(self, real: Real, state: State, instance: Instance, *, urgent: bool = True) -> int:
        mark: int = real(state, instance, urgent=urgent)
        incarnation = self._incarnations[state.me]
        incarnation.saves.setdefault(instance.id, []).append((mark, encode_record(instance)))
        effect = state.effects[-1]
        if isinstance(effect, Save) and effect.urgent:
            incarnation.urgent = mark
        return mark

    def send(
        self, real: Real, state: State, peers: tuple[ReplicaId, ...], message: Message, after: int = NEWEST, **how: bool
    ) -> None:
        real(state, peers, message, after, **how)
        id_ = getattr(message, "id", None)
        if not peers or id_ is None:
            return
        is_nop = getattr(message, "nop", False) or getattr(message, "payload", None) is command.NOP
        dep = message.init_dep if isinstance(message, PreAccept | Validate) else getattr(message, "dep", ())
        self._output(state, id_, message, after, self._value(dep, is_nop=is_nop))

    def restore(self, real: Real, state: State, executed: Frontier) -> list[Instance]:
        """Begin an incarnation. The replica knows the decisions in its log, and those in a snapshot that it fetched."""
        self.record.n = state.n
        self.record.events.append(Start(state.me))
        earlier, self._incarnations[state.me] = self._incarnations.get(state.me), _Incarnation(state)
        if earlier is not None:
            self._crash(earlier, state)
        rest: list[Instance] = real(state, executed)
        self._collect(state, state.collected)
        for id_ in _ids(tuple(state.highest)):
            if id_.slot > state.collected[id_.lane] and id_ in state.decided:
                decision = state.decision(id_)
                self._step(state, id_, 0, ("learn", state.me, id_, self._value(decision.dep, is_nop=decision.nop)))
        for instance in rest:
            if instance.phase is not Phase.COM:
                self._add(Promise(replica=state.me, id=instance.id, ballot=instance.bal))
        return rest

    def _crash(self, earlier: _Incarnation, state: State) -> None:
        """Take back the steps whose saves are not in the log. Saves reach the disk in their order."""
        kept = earlier.state.durable
        for id_, saves in earlier.saves.items():
            logged = _logged(state, id_)
            kept = max(kept, next((mark for mark, record in saves if record == logged), 0))
        kept = max(
            [kept, *(mark for mark, limit in earlier.limits if limit == reservation.stored_high_water_mark(state.log))]
        )
        for mark, event in earlier.revocable:
            if isinstance(event, Submission) and event.reserved <= kept < mark:
                event.action = "submit_and_lose"
            else:
                event.is_lost = mark > kept
        self.record.events += [step for mark, step in earlier.unsynced if mark > kept]

    # -- ballot 0

    def submit(
        self, real: Real, coordinator: Coordinator, batch: Batch, deadline_us: int, plan: Plan, *, to_all: bool = False
    ) -> None:
        at = len(self.record.events)
        real(coordinator, batch, deadline_us, plan, to_all=to_all)
        state = coordinator.state
        instance = state.live[InstanceId(EPOCH, coordinator.next_slot - 1, state.me)]
        assert instance.leading is not None
        plan = instance.leading.plan  # R11 may have replaced it
        held = state.held.get(instance.id)
        init_dep = self._value((held.message if held else instance.leading.unsent or instance).init_dep or ())
        mark = self._saved(state, instance)
        limits = self._incarnations[state.me].limits
        reserved = next((saved for saved, limit in limits if limit >= instance.id.slot), NEVER)
        event = Submission(
            replica=state.me, id=instance.id, mark=mark, batch=batch, init_dep=init_dep, plan=plan, reserved=reserved
        )
        self._add(event, at)

    def extend(self, real: Real, reserving: reservation.Reservation, slot: int, ahead: int) -> None:
        real(reserving, slot, ahead)
        state = reserving.state
        save = state.effects[-1]
        assert isinstance(save, Save)
        _, limit = cbor2.loads(dict(save.puts)[reservation.KEY])
        self._incarnations[state.me].limits.append((save.write_seq, limit))

    def on_preaccept(self, real: Real, state: State, peer: ReplicaId, message: PreAccept) -> None:
        self._registration(state, state.touch(message.id), lambda: real(state, peer, message))

    def register(self, real: Real, state: State, instance: Instance) -> None:
        self._registration(state, instance, lambda: real(state, instance))

    def _registration(self, state: State, instance: Instance, run: Callable[[], None]) -> None:
        at, init_dep, ack_dep = len(self.record.events), instance.init_dep, instance.ack_dep
        run()
        me, id_ = state.me, instance.id
        if instance.ack_dep is not None and instance.ack_dep != ack_dep:
            call: Call = "preaccept", me, id_, self._value(instance.ack_dep)
            self._add(Step(replica=me, id=id_, mark=self._saved(state, instance), calls=[call]), at)
        elif instance.init_dep != init_dep:
            self._step(state, id_, 0, ("register_silently", me, id_))
            self._may_lose(state, id_, "lose_registration")

    def unasked(self, real: Real, state: State, instance: Instance, batch: Batch, dep: Vector) -> None:
        self._step(state, instance.id, state.write_seq + 1, ("form_union", instance.id, self._value(dep)))
        real(state, instance, batch, dep)

    # -- votes and decisions

    def propose(
        self, real: Real, state: State, instance: Instance, ballot: Ballot, payload: Payload, dep: Vector, *rest: object
    ) -> None:
        value = self._value(dep, is_nop=payload is command.NOP)
        if ballot:
            assert instance.recovery is not None
            calls = self._verdicts(state, instance.id, instance.recovery, value)
        else:
            assert instance.leading is not None
            calls = [("go_slow", instance.id, frozenset(instance.leading.acks), value)]
        self._step(state, instance.id, state.write_seq + 1, *calls)  # the proposer's own vote saves it
        real(state, instance, ballot, payload, dep, *rest)

    def propose_early(self, real: Real, state: State, instance: Instance, dep: Vector, *rest: object) -> None:
        """The coordinator's own answer counts only if the first save of the instance is durable."""
        assert instance.leading is not None
        submitted, _ = self._incarnations[state.me].saves[instance.id][0]
        uncounted = {state.me} if submitted > state.durable else set()
        call = "go_slow", instance.id, frozenset(instance.leading.acks.keys() - uncounted), self._value(dep)
        self.record.events.append(Step(replica=state.me, id=instance.id, calls=[call]))
        real(state, instance, dep, *rest)

    def vote(self, real: Real, state: State, instance: Instance, ballot: Ballot, payload: Payload, dep: Vector) -> None:
        real(state, instance, ballot, payload, dep)
        call = "cast_vote", state.me, instance.id, ballot, self._value(dep, is_nop=payload is command.NOP)
        mark = self._incarnations[state.me].votes[instance.id, ballot] = self._saved(state, instance)
        self._step(state, instance.id, mark, call)

    def on_commit(self, real: Real, state: State, message: Commit) -> Instance | None:
        told: Instance | None = real(state, message)
        self._incarnations[state.me].told = told
        return told

    def decide_fast(self, real: Real, coordinator: Coordinator, instance: Instance, *rest: object) -> None:
        self._incarnations[coordinator.state.me].fast = instance
        real(coordinator, instance, *rest)

    def commit(
        self, real: Real, state: State, instance: Instance, payload: Payload, dep: Vector, *, withheld: bool = False
    ) -> None:
        incarnation = self._incarnations[state.me]
        fast = incarnation.fast is instance
        value = self._value(dep, is_nop=payload is command.NOP)
        calls = self._decisions(state, instance, value, is_fast=fast)
        real(state, instance, payload, dep, withheld=withheld)
        if not fast:  # the replica acts on it at once, so no crash revokes it
            self.record.events.append(Step(replica=state.me, id=instance.id, calls=calls))
            self._may_lose(state, instance.id, "lose_decision")
            return
        step = Step(replica=state.me, id=instance.id, mark=self._saved(state, instance), calls=calls)
        incarnation.withheld[instance.id] = step
        self._add(step)
        if not withheld:
            self._revealed(state, instance)

    def reveal(self, real: Real, state: State, instance: Instance) -> None:
        effects = len(state.effects)
        real(state, instance)
        if len(state.effects) > effects:
            self._revealed(state, instance)

    def _revealed(self, state: State, instance: Instance) -> None:
        """Take note of the `Decide` of a fast decision. Unless that is durable, the specification must let it be lost.

        It is lost and learned again at once, so that a wrong step shows without a crash.
        """
        me, id_, value, incarnation = state.me, instance.id, self._value(instance.dep), self._incarnations[state.me]
        step, decide = incarnation.withheld.pop(id_), state.effects[-1]
        assert isinstance(decide, Decide)
        if step.mark > state.durable:
            incarnation.revocable = [(mark, event) for mark, event in incarnation.revocable if event is not step]
            incarnation.unsynced.append((step.mark, Step(replica=me, id=id_, calls=[("lose_decision", me, id_)])))
            step.mark = 0
            calls: list[Call] = [("upgrade", me)] if state.now.version >= _UPGRADED else []
            calls += ("lose_decision", me, id_), ("learn", me, id_, value)
            self.record.events += [Step(replica=me, id=id_, calls=[call]) for call in calls]
        self._output(state, id_, decide, decide.after, value)

    def _decisions(self, state: State, instance: Instance, value: Value, *, is_fast: bool) -> list[Call]:
        """Return the actions that may justify a decision. The replica's own vote counts only if it is durable."""
        me, id_, incarnation = state.me, instance.id, self._incarnations[state.me]
        if is_fast:
            assert instance.leading is not None
            acks = instance.leading.acks
            return [("decide_fast", id_, frozenset(peer for peer in acks if self._value(acks[peer]) == value))]
        if incarnation.told is instance:
            return [("learn", me, id_, value)]
        calls: list[Call] = [("decide_unanimous", me, id_, value)]
        for (ballot, _, _), voters in instance.votes.items():
            uncounted = {me} if incarnation.votes.get((id_, ballot), 0) > state.durable else set()
            calls.append(("decide_by_votes", me, id_, ballot, value, frozenset(voters - uncounted)))
        return calls

    # -- recovery

    def evidence(self, real: Real, state: State, instance: Instance) -> RecoverOK:
        self._step(state, instance.id, self._saved(state, instance), ("join", state.me, instance.id, instance.bal))
        answer: RecoverOK = real(state, instance)
        return answer

    def validate(self, real: Real, state: State, instance: Instance, candidate: Validate) -> ValidateOK:
        answer: ValidateOK = real(state, instance, candidate)
        id_, ballot, value = instance.id, candidate.ballot, self._value(candidate.dep)
        mark = self._saved(state, instance)
        if instance.recovery is not None and instance.recovery.candidate is candidate:
            self._step(state, id_, mark, ("pick_candidate", id_, ballot, instance.recovery.quorum, value))
        elif instance.recovery is not None and instance.recovery.ballot == ballot:
            self._step(state, id_, mark, ("pick_own_answer", state.me, id_, ballot, value))
        collected = self._value(state.collected)
        event = Validation(
            replica=state.me, id=id_, mark=mark, ballot=ballot, candidate=value, collected=collected, answer=answer
        )
        self._validations.append(event)
        self._add(event)
        return answer

    def weigh(self, real: Real, recoverer: Recoverer, instance: Instance) -> None:
        recovery = instance.recovery
        assert recovery is not None
        before = recovery.stage
        real(recoverer, instance)
        if before is Stage.VALIDATION and recovery.stage is not before:
            for event in self._validations:
                event.is_read |= any(event.answer is answer for answer in recovery.validated.values())

    def announce(self, real: Real, state: State, message: Waiting) -> None:
        recovery = state.live[message.id].recovery
        assert recovery is not None
        agreeing = _agreeing(recovery) - {message.id.lane}
        self._announced.setdefault(message.id, set()).add(agreeing)
        call = "tell_waiting", message.id, recovery.ballot, agreeing
        self._step(state, message.id, 0, call)
        real(state, message)

    def _verdicts(self, state: State, x: InstanceId, recovery: Recovery, value: Value) -> list[Call]:
        """Return the actions that may justify the proposal of a recovery, in the order in which the code tries them."""
        b, answers = recovery.ballot, frozenset(recovery.replies)
        quorum = recovery.quorum or answers
        votes = [one.abal for one in recovery.replies.values() if one.phase == Phase.ACC]
        repetitions: list[Call] = [("repeat_vote", x, b, quorum, abal, value) for abal in votes]
        if value != NOP:
            return [("keep", x, b, value), *repetitions]
        disagreeing, against = quorum - _agreeing(recovery), recovery.against
        return [
            *(("nop_decisive", x, b, y) for y in against),
            *(("nop_coordinator_away", x, b, y, disagreeing) for y in against),
            *(("nop_decided_later", x, b, y) for y in against if y in state.decided),
            *(("nop_outweighed", x, b, y, some) for y in against if y in state.facts for some in self._announced[y]),
            *repetitions,
            ("nop_voted", x, b, quorum),
            ("nop_members_differ", x, b, answers),
            ("nop_coordinator", x, b, quorum),
            ("nop_too_few", x, b, quorum, disagreeing),
            ("nop_too_few_members", x, b, quorum, disagreeing),
        ]

    # -- garbage collection

    def recall_floor(self, real: Real, checkpoints: Checkpoints) -> Order:
        low_watermark: Order = real(checkpoints)
        id_ = checkpoints._applier.checkpoint
        assert id_ is not None and isinstance(low_watermark, tuple)
        self.record.watermarks[id_] = self._value(low_watermark)
        return low_watermark

    def garbage_collect(self, real: Real, collector: GarbageCollector, low_watermark: Vector) -> None:
        self._collect(collector.state, low_watermark)
        real(collector, low_watermark)

    def _collect(self, state: State, low_watermark: Vector) -> None:
        self.record.events += [Collection(replica=state.me, id=id_) for id_ in _ids(low_watermark)]


def _ids(dep: Vector) -> list[InstanceId]:
    return [InstanceId(EPOCH, slot, lane) for lane, last in enumerate(dep) for slot in range(1, last + 1)]


def _logged(state: State, id_: InstanceId) -> bytes | None:
    return state.log.get(record_key(b"i", id_))


_WRAPPED: Final[tuple[tuple[object, str, Real], ...]] = (
    (State, "save", _Recorder.save),
    (State, "send", _Recorder.send),
    (State, "restore", _Recorder.restore),
    (State, "commit", _Recorder.commit),
    (State, "reveal", _Recorder.reveal),
    (Coordinator, "_submit", _Recorder.submit),
    (Coordinator, "_decide_fast", _Recorder.decide_fast),
    (reservation.Reservation, "_extend", _Recorder.extend),
    (acceptor, "on_preaccept", _Recorder.on_preaccept),
    (acceptor, "on_commit", _Recorder.on_commit),
    (acceptor, "evidence", _Recorder.evidence),
    (scheduled, "_register", _Recorder.register),
    (accept_round, "unasked", _Recorder.unasked),
    (accept_round, "propose", _Recorder.propose),
    (accept_round, "propose_early", _Recorder.propose_early),
    (accept_round, "_vote", _Recorder.vote),
    (validate, "validate", _Recorder.validate),
    (recoverer, "evidence", _Recorder.evidence),
    (recoverer, "validate", _Recorder.validate),
    (recoverer, "on_waiting", _Recorder.announce),  # `protocol` has its own name for the messages of other replicas
    (Recoverer, "_weigh", _Recorder.weigh),
    (Checkpoints, "_recall_low_watermark", _Recorder.recall_floor),
    (GarbageCollector, "garbage_collect", _Recorder.garbage_collect),
)
"""The owner and the name of each wrapped function, with its wrapper."""
