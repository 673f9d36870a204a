"""Replays the record of a run as actions of the specification.

No guard may refuse a step, every message must state a fact of the specification, and the run must satisfy the axioms.
This is a test of the runs that it is given, and no proof.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

from epaxos.command import HEADER
from epaxos.engine.epochs.position import is_checkpoint
from epaxos.ids import InstanceId, ReplicaId
from epaxos.packing import conflicting
from epaxos.protocols.epaxos.instance import Phase
from epaxos.protocols.epaxos.kinds import IMMEDIATE, UNANIMOUS, VOTED, Plan, members
from epaxos.protocols.epaxos.messages import (
    Accept,
    AcceptOK,
    Commit,
    PreAccept,
    PreAcceptOK,
    Proposal,
    RecoverOK,
    Validate,
    ValidatePart,
    Waiting,
)
from epaxos.protocols.epaxos.recovery.validate import DECISIVE
from epaxos.protocols.epaxos.required_acceptors import required_acceptors
from tests.proof.events import Call, Collection, Event, Output, Promise, Record, Start, Step, Submission, Validation
from tests.proof.interpreter import NOP, Interpreter, Refused, Value
from tests.proof.sizes import violated_sizes


def replay(record: Record) -> Counter[str]:
    """Return how often the run takes each action. Raises Refused if the specification does not allow the run."""
    _check_durability(record)
    events = [event for event in record.events if isinstance(event, Event) and not event.is_lost]
    spec = _first_state(record, events)
    if violated := violated_sizes(record.n) + spec.violated("axiom"):
        raise Refused(f"the proof assumes {', '.join(violated)}")
    return _Replay(spec, events, record.watermarks).run()


def _check_durability(record: Record) -> None:
    """Raise Refused if something about an instance leaves a replica before its steps on that instance are durable.

    A PreAccept may rest on a durable limit instead (E1). A Proposal needs only that limit, or its submission (E6).
    """
    needed: dict[ReplicaId, Counter[InstanceId]] = {}
    submissions: dict[InstanceId, Submission] = {}
    for event in record.events:
        if isinstance(event, Submission):
            submissions[event.id] = event
        if isinstance(event, Start):
            needed[event.replica] = Counter()
        elif not isinstance(event, Output):
            needed[event.replica][event.id] = max(needed[event.replica][event.id], event.mark)
        elif event.durable < needed[event.replica][event.id] and not _may_leave_early(event, submissions):
            what = type(event.what).__name__
            raise Refused(f"replica {event.replica}, {event.id}: {what} leaves before its step is durable (I14)")


def _may_leave_early(event: Output, submissions: Mapping[InstanceId, Submission]) -> bool:
    match event.what:
        case PreAccept():
            return event.durable >= submissions[event.id].reserved
        case Proposal():
            return event.durable >= min(submissions[event.id].reserved, submissions[event.id].mark)
    return event.is_settled


def _first_state(record: Record, events: list[Event]) -> Interpreter:
    """Return the specification with the constants of a run. An unused slot is immediate, and conflicts with all."""
    submissions: dict[InstanceId, Submission] = {}
    for event in events:
        if isinstance(event, Submission) and submissions.setdefault(event.id, event) is not event:
            raise Refused(f"replica {event.replica}, {event.id}: the slot is used twice (I3)")
    ids = sorted({event.id for event in events}.union(*(_covered(value) for value in record.values)))
    data = {x: one.batch.data for x, one in submissions.items()}
    apart = {(x, y) for x in data for y in data if not conflicting(data[x], data[y], HEADER.size, HEADER.size)}
    plans = {x: submissions[x].plan if x in submissions else Plan() for x in ids}
    cores = {plan.oq for plan in plans.values() if plan.kind != VOTED and plan.oq}
    if len(cores) > 1:
        raise Refused("the proof assumes one core (K0)")
    core = frozenset(members(cores.pop()) if cores else range(record.n // 2 + 1))
    calls = (call for event in events if isinstance(event, Step) for call in event.calls)
    given = {
        "Instance": ids,
        "Value": record.values,
        "Ballot": {0, *(call[3] for call in calls if call[0] in ("join", "cast_vote"))},
        "coordinator": lambda x: x.lane,
        "conflict": lambda x, y: x != y and (x, y) not in apart,
        "init": lambda x: submissions[x].init_dep if x in submissions else frozenset(),
        "checkpoint": lambda x: x in submissions and is_checkpoint(submissions[x].batch),
        "watermark": record.watermarks.get,
        "immediate": lambda x: plans[x].kind == IMMEDIATE,
        "unanimous": lambda x: plans[x].kind == UNANIMOUS,
        "names_core": lambda x: plans[x].kind == IMMEDIATE and bool(plans[x].oq),
        "required_acceptors": lambda x: frozenset(required_acceptors(record.n, x.lane, plans[x].oq)),
        "outdated": lambda x, b: False,
        "order_quorum": lambda x: frozenset(members(plans[x].oq)) or core,
    }
    return Interpreter(record.n, core, given)


def _covered(value: Value) -> list[InstanceId]:
    return [one for one in value if isinstance(one, InstanceId)]


class _Replay:
    """The events of one run that no crash has revoked, and the state of the specification after those taken so far."""

    def __init__(self, spec: Interpreter, events: list[Event], watermarks: Mapping[InstanceId, Value]) -> None:
        self._spec = spec
        self._events = events
        self._watermarks = watermarks
        self._taken: Counter[str] = Counter()

    def run(self) -> Counter[str]:
        for at, event in enumerate(self._events):
            try:
                self._take(at, event)
            except Refused as refusal:
                raise Refused(f"replica {event.replica}, {event.id}: {refusal}") from None
        return self._taken

    def _take(self, at: int, event: Event) -> None:
        match event:
            case Step():
                self._do(*event.calls)
            case Submission():
                self._do((event.action, event.id))
            case Validation():
                self._validate(event)
            case Collection():
                self._collect(event, self._events[at:])
            case Promise(ballot=ballot) if self._spec["above"](event.replica, event.id, ballot):
                raise Refused(f"the log has ballot {ballot}, and the replica had joined a higher one (I1)")
            case Output() if not self._is_fact(event):
                raise Refused(f"{event.what} is not true in the specification")

    def _do(self, *calls: Call) -> None:
        """Take the first of the actions that the specification allows."""
        refusals = []
        for action, *args in calls:
            try:
                self._spec.do(action, *args)
            except Refused as refusal:
                refusals.append(str(refusal))
            else:
                self._taken[action] += 1
                return
        raise Refused("; ".join(dict.fromkeys(refusals)) or "no action fits")

    def _collect(self, event: Collection, later: Iterable[Event]) -> None:
        """Garbage-collect an instance. Its holders are the replicas that know the decision and never lose it."""
        spec, x = self._spec, event.id
        if not spec["collected"](x):
            calls = [call for one in later if isinstance(one, Step) and one.id == x for call in one.calls]
            holders = (r for r in spec["Replica"] if spec["done"](r, x) and ("lose_decision", r, x) not in calls)
            self._do(("collect", x, frozenset(holders)))
        if not spec["done"](event.replica, x):
            self._do(("learn", event.replica, x, spec["choice"](x)))

    def _validate(self, event: Validation) -> None:
        args = event.replica, event.id, event.ballot, event.candidate
        if not event.is_read:
            self._do(("validate_unheard", *args))
            return
        if event.collected:
            checkpoints = [c for c, watermark in self._watermarks.items() if watermark == event.collected]
            self._do(*(("validate_behind", *args, c, self._spec["choice"](c)) for c in checkpoints))
        else:
            self._do(("validate", *args))
        self._compare(event)

    def _compare(self, event: Validation) -> None:
        """Raise Refused unless an answer names all competitors. A decisive or partial one (W6) may name fewer."""
        spec, key = self._spec, (event.replica, event.id, event.ballot)
        named = {one.id: one.standing in DECISIVE for one in event.answer.invalid}
        reported = {y: spec["decisive"](*key, y) for y in spec["Instance"] if spec["reported"](*key, y)}
        is_partial = isinstance(event.answer, ValidatePart)
        if not (named.items() <= reported.items() if is_partial or any(named.values()) else named == reported):
            raise Refused(f"the answer to Validate names {named}, and the specification reports {reported}")
        self._taken[ValidatePart.__name__] += is_partial

    def _is_fact(self, event: Output) -> bool:
        spec, r, x, v = self._spec, event.replica, event.id, event.value
        match event.what:
            case PreAccept() | Validate():
                return bool(spec["submitted"](x) and spec["init"](x) == v)
            case PreAcceptOK():
                return bool(spec["answer"](r, x, v))
            case Proposal(ballot=ballot):
                return bool(spec["proposed"](x, ballot, v))
            case Accept(ballot=ballot) | AcceptOK(ballot=ballot):  # an Accept counts as the vote of its sender
                return bool(spec["vote"](r, x, ballot, v))
            case Commit():
                return bool(spec["decided"](x, v))
            case RecoverOK() as reply:
                return self._is_evidence(r, reply, v)
            case Waiting(k=k):
                return any(y == x and len(agreeing) == k for y, agreeing in spec["waiting"])
        return True

    def _is_evidence(self, r: ReplicaId, reply: RecoverOK, v: Value) -> bool:
        """True if a RecoverOK has the newest vote of its sender, or else its answer to PreAccept if there is one."""
        spec, x = self._spec, reply.id
        votes = {a: w for a in spec["Ballot"] for w in spec["Value"] if spec["reply_vote"](r, x, reply.ballot, a, w)}
        if votes:
            return bool(reply.phase == Phase.ACC and reply.abal == max(votes) and v == votes[reply.abal])
        if spec["answered"](r, x):
            return bool(reply.phase == Phase.PRE and v != NOP and spec["reply_answer"](r, x, reply.ballot, v))
        return reply.phase == Phase.INIT
