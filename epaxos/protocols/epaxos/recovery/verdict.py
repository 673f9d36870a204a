"""The verdicts of recovery, as functions of the answers. docs/explanation/protocol.md says why they are safe.

`recoverer` calls them, and they change no state. A verdict is the (payload, dependencies) to propose, or None if its
rules do not apply or the recovery must wait.

A verdict can be wrong in two ways. It may give up an instance that was decided without votes: a write that a client was
told of then exists at some replicas only. Or it may keep a candidate beside a conflicting decision, with no dependency
in either direction: replicas then run the two in different orders, and two increments return the same number. So each
NOP needs a proof that nothing was decided, and each kept candidate a proof that every competitor depends on it. Only
for a garbage-collected write can a NOP be proposed in error, and then a majority refuses to vote (`garbage`).

Q is the set of replicas whose answers the recovery has read. A slow quorum lacks f replicas, and a fast quorum e; among
five, both are 2. A *fast* decision is made by a fast quorum that agrees with `initDep`, the coordinator's proposal. The
*candidate* is the value that may have been decided so. A *competitor* is a conflicting instance with no dependency on
it in either direction.

Only an *immediate* instance has that fast path. A *scheduled* one is acknowledged at an appointed time by one majority,
and is of one of two kinds. A *voted* one is decided by votes alone. A *unanimous* one is also decided by equal
acknowledgements of the *fixed quorum*, a majority that stays the same for an epoch.
"""

from __future__ import annotations

from epaxos.command import NOP, Batch, Payload
from epaxos.ids import InstanceId, ReplicaId, Vector, covers
from epaxos.protocols.epaxos.instance import Phase, Recovery
from epaxos.protocols.epaxos.kinds import IMMEDIATE, UNANIMOUS, VOTED, members
from epaxos.protocols.epaxos.messages import RecoverOK
from epaxos.protocols.epaxos.required_acceptors import is_never_fast
from epaxos.protocols.epaxos.state import State

Verdict = tuple[Payload, Vector]


def from_evidence(state: State, id_: InstanceId, replies: dict[ReplicaId, RecoverOK]) -> Verdict | None:
    """Apply R1, R2 and L5. R0 needs no code here: a replica that knows the decision answers with it.

    A value that votes have decided has a vote in every slow quorum, and all later ballots have repeated it. So the
    newest vote is the only one that may be decided. The ballot that a voter has promised since does not count. Say that
    D voted for a NOP at ballot 4, alone, that x was decided at ballot 5, and that D has promised ballot 9. By its
    promise, D's NOP would win.

    Without a vote in Q, no lower ballot can gather a quorum of votes any more, since all of Q have promised this one.
    So a voted instance was not decided, and becomes a NOP (L5). So does an immediate one if its coordinator is in Q,
    and the answers show that it has told no client of a fast decision (R2).
    """
    voted = [reply for reply in replies.values() if reply.phase == Phase.ACC]
    if voted:  # R1: repeat the newest vote by `abal`, never by the ballot just promised (S1)
        return _vote_of(max(voted, key=lambda reply: reply.abal))
    kind = max(reply.kind for reply in replies.values())
    if kind == VOTED:  # L5: only votes decide it
        return NOP, state.zero
    if kind == UNANIMOUS:  # K2: any replica may have decided it, so the coordinator's answer shows nothing
        return None
    if is_never_fast(state, id_, replies):  # R2
        return NOP, state.zero
    return None


def _vote_of(reply: RecoverOK) -> Verdict:
    payload = NOP if reply.nop else reply.payload
    assert payload is not None, f"{reply.id}: a vote without its payload"
    return payload, reply.dep


def candidate(state: State, replies: dict[ReplicaId, RecoverOK]) -> tuple[Batch, Vector, int] | None:
    """Apply R3, K2 and K5: return the value that may have been decided fast, and how many answers agree with it.

    A fast quorum lacks only e replicas. So after a fast decision all but e of the answers have exactly `initDep`, and
    with fewer a NOP is safe (R3). Say that A of five decides x with B and C, and dies. A recovery that hears C, D and E
    finds one agreeing answer among three, and must take x for decided. Only if none agrees is a NOP safe.

    A coordinator outside the fixed quorum also needs f agreeing replicas of that quorum (K5). If it is A, B and C, and
    both A and B disagree, nothing was decided. A replica that has not answered may have agreed, so it counts in favour.
    """
    fixed = members(max(reply.oq for reply in replies.values()))
    answers = [replies[member] for member in fixed if member in replies]
    if any(reply.kind != IMMEDIATE for reply in replies.values()):
        return _unanimous(answers)
    against = sum(r.phase != Phase.PRE or r.dep != r.init_dep for r in answers)
    if fixed and len(fixed) - against < state.quorums.f:  # K5
        return None
    agree = [r for r in replies.values() if r.phase == Phase.PRE and r.dep == r.init_dep]
    if not agree or len(agree) < len(replies) - state.quorums.e:
        return None
    payload = agree[0].payload
    assert payload is not None, f"{agree[0].id}: pre-accepted without its payload"
    return payload, agree[0].init_dep, len(agree)


def _unanimous(answers: list[RecoverOK]) -> tuple[Batch, Vector, int] | None:
    """Apply K2 to the replicas of the fixed quorum in Q. Q has at least one, since both are majorities.

    A decision needs the same answer from every quorum member. One that has promised a ballot without answering never
    answers.
    """
    first = answers[0]
    if any(reply.phase != Phase.PRE or reply.dep != first.dep for reply in answers):
        return None
    assert first.payload is not None, f"{first.id}: answered without its payload"
    return first.payload, first.dep, len(answers)


def from_competitors(state: State, id_: InstanceId, recovery: Recovery) -> Verdict | None:
    """Apply V1 … V4, W1 … W4 and W6 to the competitors of the candidate.

    In the examples, five replicas recover A's command x, Q is C, D and E, and the competitor is B's command y.

    - Without a competitor, x is kept (V1). Each conflicting command is in its dependencies, or depends on it, or will
      meet it at a replica in Q. That follows only if all lists of competitors are whole (W6).
    - If y is decided without x, x is dropped (V2, W1). Had x been decided fast without y, some replica would have seen
      both, and ordered them. Keeping x would leave the two unordered.
    - If only C agrees with x, its fast quorum can only have been A, B and C. But B cannot have agreed: had it seen x
      first, y would depend on x, and otherwise it would have named y. So x is dropped (V3). This does not hold if y is
      scheduled, since B then registers its own y only at the appointed time, and may agree with x before (L6).
    - V3 and W3 count on a fast quorum. The fixed quorum that decides a unanimous candidate is a mere majority, so they
      could drop an acknowledged write. Neither applies to such a candidate (K4).
    - If C and D agree with x, its fast quorum may have been A, C and D. Either verdict could be wrong, so the recovery
      waits for y. It keeps x once y is a NOP or depends on x (W2).
    """
    assert recovery.candidate is not None
    keep: Verdict | None
    keep, give_up = (recovery.candidate.payload, recovery.candidate.dep), (NOP, state.zero)
    if recovery.is_partial:  # W6: a competitor that was not named may be decided without it
        keep = None
    if not recovery.against:  # V1
        return keep
    if any(recovery.against.values()):  # V2
        return give_up
    if recovery.candidate.kind == UNANIMOUS:  # K4: only W1 and W2
        decided = [other for other in recovery.against if other in state.decided]
        if not all(yields(state, id_, other) for other in decided):
            return give_up
        return keep if len(decided) == len(recovery.against) else _from_late_unanimous_answers(state, id_, recovery)
    immediate = recovery.against.keys() - recovery.scheduled  # L6
    minimal = recovery.k == len(recovery.quorum) - state.quorums.e
    if minimal and any(other.lane not in recovery.quorum for other in immediate):  # V3
        return give_up
    if any(beats(state, id_, other) for other in recovery.against):  # W1, W3
        return give_up
    if all(yields(state, id_, other) for other in recovery.against):  # W2
        return keep
    return _from_late_answers(state, id_, recovery)


def _from_late_unanimous_answers(state: State, id_: InstanceId, recovery: Recovery) -> Verdict | None:
    """Judge a unanimous candidate again, with the answers that came after those of Q (K6).

    Such a decision needs equal answers of the whole fixed quorum, so one quorum member that differs rules it out,
    however late.
    """
    found = from_evidence(state, id_, recovery.replies)
    if found is None and candidate(state, recovery.replies) is None:
        return NOP, state.zero
    return found


def beats(state: State, id_: InstanceId, other: InstanceId) -> bool:
    """True if a competitor rules the candidate out, by its decision (W1) or by its evidence (W3).

    Say that the recoveries of x (`id_`) and y wait for each other, among five replicas. That of y announces that k = 2
    replicas, C and D, agreed with y without x. Its coordinator B had not seen x either. Each of the three would have
    named y in an answer about x, so only two can have agreed with x, and x was not decided fast (S5).

    In general the quorum sizes make the bound at least e − 1, so above it more than e replicas are missing from a fast
    quorum. Without this rule, the two recoveries could wait for ever.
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
    """True if a competitor is decided as a NOP or with `id_` in its dependencies (W2)."""
    instance = state.get(other)
    return instance is not None and instance.phase is Phase.COM and (instance.nop or covers(instance.dep, id_))


def _from_late_answers(state: State, id_: InstanceId, recovery: Recovery) -> Verdict | None:
    """Apply W4: a replica outside Q has answered at this ballot after all.

    Its vote at a lower ballot may be repeated: the proposer of that value has shown it to be safe. An answer to an
    older ballot would promise nothing about later votes, so `recoverer` drops those.
    """
    for peer, reply in recovery.replies.items():
        if peer in recovery.quorum:
            continue
        if reply.phase == Phase.ACC:
            return _vote_of(reply)
    return (NOP, state.zero) if is_never_fast(state, id_, recovery.replies) else None
