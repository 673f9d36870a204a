"""The rules by which a recovery chooses its value. docs/explanation/protocol.md says why they are safe.

`recoverer` calls these functions, and they change no state. A *verdict* is the (payload, dependencies) to propose. A
function returns None if its rules do not apply, or if the recovery must wait.

A verdict can be wrong in two ways. It may drop an instance that was decided without votes: an acknowledged write then
exists at only some replicas. Or it may keep a candidate although a conflicting instance is decided, and neither depends
on the other: replicas then run the two in different orders, and two increments return the same number. So a NOP needs
proof that nothing was decided, and a kept candidate needs proof that every competitor depends on it. A NOP can be
proposed in error only for a garbage-collected write, and a majority then refuses to vote (`garbage`).

Q is the set of replicas whose answers the recovery has read. A slow quorum is all replicas but f, and a fast quorum is
all but e. Among five replicas, f = e = 2. A *fast* decision is made by a fast quorum that agrees with `initDep`, the
coordinator's proposal. The *candidate* is the value that may have been decided that way. A *competitor* is a
conflicting instance that neither depends on the candidate nor is among its dependencies.

Only an *immediate* instance has that fast path. A *scheduled* instance is acknowledged at an agreed time by one
majority, and is either voted or unanimous. A *voted* instance is decided by votes alone. A *unanimous* instance can
also be decided by equal acknowledgements from the *fixed quorum*, a majority that stays the same for an epoch.
"""

from epaxos.command import NOP, Batch, Payload
from epaxos.ids import InstanceId, ReplicaId, Vector, covers
from epaxos.protocols.epaxos.instance import Phase, Recovery
from epaxos.protocols.epaxos.kinds import IMMEDIATE, UNANIMOUS, VOTED, members
from epaxos.protocols.epaxos.messages import RecoverOK
from epaxos.protocols.epaxos.required_acceptors import is_never_fast
from epaxos.protocols.epaxos.state import State

Verdict = tuple[Payload, Vector]


def from_evidence(state: State, id_: InstanceId, replies: dict[ReplicaId, RecoverOK]) -> Verdict | None:
    """Return the value that the answers to Recover dictate: the newest vote, or a NOP. None if they leave it open.

    A known decision needs no code here (R0): a replica that knows the decision answers with a Commit.

    If votes have decided a value, every majority has a replica that voted for it, and all later ballots have repeated
    that value. So the newest vote is the only value that may have been decided (R1). Votes are compared by the ballot
    at which they were cast, and not by the voter's later promise. Say that D voted for a NOP at ballot 4, alone, that x
    was decided at ballot 5, and that D has promised ballot 9. Compared by promise, D's NOP would win.

    If no answer has a vote, no lower ballot can gather a majority of votes any more, since all these replicas have
    promised the new ballot. So an instance that only votes can decide was not decided, and becomes a NOP (L5). An
    immediate instance becomes a NOP too if its coordinator has answered, and the answers show that it has not told a
    client of a fast decision (R2).
    """
    voted = [reply for reply in replies.values() if reply.phase == Phase.ACC]
    if voted:  # R1: repeat the vote with the highest `abal`, the ballot at which it was cast (S1)
        return _vote_of(max(voted, key=lambda reply: reply.abal))
    kind = max(reply.kind for reply in replies.values())
    if kind == VOTED:  # L5: only votes can decide an instance of this kind, and the answers show no votes
        return NOP, state.zero
    if kind == UNANIMOUS:  # K2: any replica can decide this instance, so its coordinator's "undecided" proves nothing
        return None
    if is_never_fast(state, id_, replies):  # R2: the answers prove that no fast decision has reached a client
        return NOP, state.zero
    return None


def _vote_of(reply: RecoverOK) -> Verdict:
    payload = NOP if reply.nop else reply.payload
    assert payload is not None, f"{reply.id}: a vote without its payload"
    return payload, reply.dep


def candidate(state: State, replies: dict[ReplicaId, RecoverOK]) -> tuple[Batch, Vector, int] | None:
    """Return the value that may have been decided without votes, and how many answers agree with it (R3, K2, K5).

    None means that there was no such decision, so a NOP is safe. A fast quorum lacks only e replicas. So after a fast
    decision, all but e of the answers have exactly `initDep` (R3). Say that A of five decides x with B and C, and dies.
    A recovery that hears C, D and E finds one agreeing answer among three, and must assume that x was decided. Here a
    NOP is safe only if no answer agrees.

    The *fixed quorum* is the majority that decides hot-key batches. A coordinator outside it also needs f agreeing
    members of that quorum (K5). If the fixed quorum is A, B and C, and both A and B disagree, nothing was decided. A
    member that has not answered may have agreed, so it counts as agreeing.
    """
    fixed = members(max(reply.oq for reply in replies.values()))
    answers = [replies[member] for member in fixed if member in replies]
    if any(reply.kind != IMMEDIATE for reply in replies.values()):
        return _unanimous(answers)
    against = sum(r.phase != Phase.PRE or r.dep != r.init_dep for r in answers)
    # Too few members of the fixed quorum can have agreed for the coordinator to decide on the fast path (K5).
    if fixed and len(fixed) - against < state.quorums.f:
        return None
    agree = [r for r in replies.values() if r.phase == Phase.PRE and r.dep == r.init_dep]
    if not agree or len(agree) < len(replies) - state.quorums.e:
        return None
    payload = agree[0].payload
    assert payload is not None, f"{agree[0].id}: pre-accepted without its payload"
    return payload, agree[0].init_dep, len(agree)


def _unanimous(answers: list[RecoverOK]) -> tuple[Batch, Vector, int] | None:
    """Return the value that equal acknowledgements of the fixed quorum may have decided, or None if they differ.

    `answers` come from the fixed quorum's members. There is at least one, since two majorities overlap. A decision
    needs the same acknowledgement from every member, and a member that promised a ballot before acknowledging will
    never acknowledge (K2).
    """
    first = answers[0]
    if any(reply.phase != Phase.PRE or reply.dep != first.dep for reply in answers):
        return None
    assert first.payload is not None, f"{first.id}: answered without its payload"
    return first.payload, first.dep, len(answers)


def from_competitors(state: State, id_: InstanceId, recovery: Recovery) -> Verdict | None:
    """Choose whether a recovery keeps its candidate, drops it, or waits (V1 … V4, W1 … W4, W6).

    The *candidate* is the value that may have been decided without votes. The choice depends on its *competitors*: the
    conflicting instances that are not ordered against it.

    In the examples, five replicas recover A's command x. The recovery's quorum Q is C, D and E, and the competitor is
    B's command y, which conflicts with x.

    - Without a competitor, x is kept (V1). Each conflicting command is among the dependencies of x, or depends on x, or
      will meet x at a replica in Q. That follows only if every replica reported all its competitors (W6).
    - If y is decided without depending on x, x is dropped (V2, W1). Had x been decided fast without y, some replica
      would have seen both commands, and ordered them. Keeping x would leave the two unordered.
    - If only C agrees with x, its fast quorum can only have been A, B and C. But B cannot have agreed: had it seen x
      first, y would depend on x, and otherwise it would have named y. So x is dropped (V3). This does not hold if y is
      scheduled, since B then registers its own y only at the agreed time, and may agree with x before that (L6).
    - V3 and W3 rely on the size of a fast quorum. The fixed quorum that decides a unanimous candidate is only a
      majority, so these rules could drop an acknowledged write. They are not applied to such a candidate (K4).
    - If C and D agree with x, its fast quorum may have been A, C and D. Either verdict could be wrong, so the recovery
      waits for y. It keeps x once y is a NOP or depends on x (W2).
    """
    assert recovery.candidate is not None and recovery.candidate.payload is not None
    keep: Verdict | None = (recovery.candidate.payload, recovery.candidate.dep)
    give_up = (NOP, state.zero)
    # Some conflicting instances went unreported, and any of them may prove that the recovered command was not decided.
    # So never keep the command (W6).
    if recovery.is_partial:
        keep = None
    if not recovery.against:  # V1: no replica knows a conflicting instance that is unordered against `id_`
        return keep
    if any(recovery.against.values()):  # V2: a conflicting instance proves that `id_` was not decided
        return give_up
    # The rules that count agreeing replicas assume a fast quorum, so they do not hold for a unanimous instance (K4).
    # Only the decisions of the conflicting instances count (W1, W2).
    if recovery.candidate.kind == UNANIMOUS:
        decided = [other for other in recovery.against if other in state.decided]
        if not all(yields(state, id_, other) for other in decided):
            return give_up
        return keep if len(decided) == len(recovery.against) else _from_late_unanimous_answers(state, id_, recovery)
    # The next rule (V3) assumes that the coordinator of a conflicting instance cannot have agreed with the recovered
    # command. That is not so if its instance is scheduled for an agreed time, so leave such instances out (L6).
    immediate = recovery.against.keys() - recovery.scheduled
    minimal = recovery.k == len(recovery.quorum) - state.quorums.e
    # So few replicas of the quorum agreed that a fast decision would have needed every replica outside it. One of those
    # coordinates a conflicting instance, and so cannot have agreed. Propose a NOP (V3).
    if minimal and any(other.lane not in recovery.quorum for other in immediate):
        return give_up
    # A conflicting instance that does not depend on `id_` has won against it (`beats`). So `id_` was not decided on
    # the fast path (W1, W3).
    if any(beats(state, id_, other) for other in recovery.against):
        return give_up
    # Every conflicting instance is now decided as a NOP, or with a dependency on `id_` (W2).
    if all(yields(state, id_, other) for other in recovery.against):
        return keep
    return _from_late_answers(state, id_, recovery)


def _from_late_unanimous_answers(state: State, id_: InstanceId, recovery: Recovery) -> Verdict | None:
    """Look for a value to propose for a unanimous instance, using also the late answers to Recover (K6).

    A unanimous decision needs equal acknowledgements from the whole fixed quorum. So a single member that differs rules
    it out, however late its answer arrives.
    """
    found = from_evidence(state, id_, recovery.replies)
    if found is None and candidate(state, recovery.replies) is None:
        return NOP, state.zero
    return found


def beats(state: State, id_: InstanceId, other: InstanceId) -> bool:
    """True if the conflicting instance `other` proves that `id_` was not decided fast, so that it becomes a NOP.

    The proof is either a decision of `other` that does not depend on `id_` (W1), or the number of replicas that agreed
    with `other` (W3).

    Say that the recoveries of x (`id_`) and y (`other`) wait for each other, among five replicas. The recovery of y
    announces that k = 2 replicas, C and D, agreed with y without x. The coordinator of y, B, had not seen x either.
    Each of the three would have named y in an answer about x. So only two replicas can have agreed with x, and x was
    not decided fast (S5).

    In general k must exceed n − f − e. The quorum sizes are chosen so that n − f − e is at least e − 1, so k is at
    least e. With y's coordinator, more than e replicas then disagree with x, and a fast quorum may lack only e. Without
    this rule, the two recoveries could wait for ever.
    """
    instance = state.get(other)
    if instance is not None and instance.phase is Phase.COM:
        return not instance.nop and not covers(instance.dep, id_)
    fact = state.facts.get(other)
    if fact is None:
        return False
    k, dep = fact
    return not covers(dep, id_) and k > state.n - state.quorums.f - state.quorums.e


def yields(state: State, id_: InstanceId, other: InstanceId) -> bool:
    """True if the conflicting `other` no longer blocks `id_`: it is decided as a NOP, or depends on `id_` (W2)."""
    instance = state.get(other)
    return instance is not None and instance.phase is Phase.COM and (instance.nop or covers(instance.dep, id_))


def _from_late_answers(state: State, id_: InstanceId, recovery: Recovery) -> Verdict | None:
    """Look for a value to propose in the answers to Recover that came after the recovery's quorum was chosen (W4).

    A vote in such an answer may be repeated, since the proposer of that value has shown it to be safe. Only answers to
    the current ballot are here. `recoverer` drops answers to older ballots, which promise nothing about later votes.
    """
    for peer, reply in recovery.replies.items():
        if peer in recovery.quorum:
            continue
        if reply.phase == Phase.ACC:
            return _vote_of(reply)
    return (NOP, state.zero) if is_never_fast(state, id_, recovery.replies) else None
