"""The actions of a recovery. Q is the set of replicas whose answers it reads."""

# ruff: noqa: F821, N803, SIM102


def unused(x, b):
    """True if nothing is proposed yet at a ballot above 0. Its one owner proposes once."""
    return b != ZERO and not any(proposed(x, b, v) for v in Value)


def heard(Q, x, b):
    """True if Q is a slow quorum that has answered Recover at the ballot."""
    return slow(Q) and all(reply(r, x, b) for r in Replica if r in Q)


def no_votes(Q, x, b):
    """True if no RecoverOK of Q reports a vote."""
    return not any(reply_vote(r, x, b, a, v) for r in Replica if r in Q for a in Ballot for v in Value)


def disagree(T, Q, x, b):
    """True if T is a part of Q in which no replica answered PreAccept with exactly initDep."""
    return all(r in Q and not reply_answer(r, x, b, init(x)) for r in Replica if r in T)


def members_gave(v, Q, x, b):
    """True if all members of the core in Q answered PreAccept with the vector."""
    return all(reply_answer(r, x, b, v) for r in Replica if r in Q and r in core)


# ------------------------------------------------------------------------------------------------------------- evidence


@action
def join(r: Replica, x: Instance, b: Ballot):
    """A replica answers Recover. The slot may be unused, and the message may be a duplicate."""
    assert b != ZERO and not above(r, x, b), "I1: no higher ballot joined"
    assert not any(vote(r, x, b, v) for v in Value), "S44: no vote at this ballot"
    assert not done(r, x), "R0: a decision is told instead"
    assert not (upgraded(r) and outdated(x, b)), "F2: an earlier release gets no answer"
    raise_ballot(r, x, b)
    reply[r, x, b] = True
    for v in Value:
        if answer(r, x, v):
            reply_answer[r, x, b, v] = True
        for a in Ballot:
            if vote(r, x, a, v):
                reply_vote[r, x, b, a, v] = True


@action
def repeat_vote(x: Instance, b: Ballot, Q: Set, a: Ballot, v: Value):
    """A recovery proposes the newest vote again (R1). The vote may come from a late answer outside Q (W4, K6)."""
    assert unused(x, b), "I6: once"
    assert heard(Q, x, b), "a slow quorum has joined"
    assert any(reply_vote(r, x, b, a, v) for r in Replica), "R1: it is a vote"
    assert not any(reply_vote(r, x, b, c, w) for r in Replica if r in Q for c in Ballot if a < c for w in Value), (
        "R1: newest"
    )
    propose(x, b, v)


def give_up(x, b, Q):
    """Propose NOP, after a slow quorum has reported no vote."""
    assert unused(x, b), "I6: once"
    assert heard(Q, x, b), "a slow quorum has joined"
    assert no_votes(Q, x, b), "R1 comes first"
    propose(x, b, NOP)


@action
def nop_coordinator(x: Instance, b: Ballot, Q: Set):
    """A recovery proposes NOP because the coordinator has joined, and a witness has not agreed (R2, F3).

    Both may be outside Q (W4). An earlier release does not look at the witnesses.
    """
    assert not unanimous(x), "K2: never R2"
    assert reply(coordinator(x), x, b), "R2: the coordinator has joined"
    assert implies(
        immediate(x) and not outdated(x, b),
        any(reply(r, x, b) and not reply_answer(r, x, b, init(x)) for r in Replica if r in required_acceptors(x)),
    ), "F3: a required acceptor disagrees"
    give_up(x, b, Q)


@action
def nop_too_few(x: Instance, b: Ballot, Q: Set, T: Set):
    """A recovery proposes NOP because more than e replicas disagree, so that k is below |Q| - e (R3)."""
    assert immediate(x), "K2: never R3"
    assert disagree(T, Q, x, b) and over_e(T), "R3: more than e disagree"
    give_up(x, b, Q)


@action
def nop_too_few_members(x: Instance, b: Ballot, Q: Set, T: Set):
    """A recovery proposes NOP because too few members of the core can have agreed (K5)."""
    assert immediate(x) and names_core(x), "K5: it names the core"
    assert disagree(T, Q, x, b) and starving(T), "K5: fewer than f members are left"
    give_up(x, b, Q)


@action
def nop_voted(x: Instance, b: Ballot, Q: Set):
    """A recovery proposes NOP for a voted instance without a vote (L5)."""
    assert not immediate(x) and not unanimous(x), "L5: only if voted"
    give_up(x, b, Q)


@action
def nop_members_differ(x: Instance, b: Ballot, Q: Set):
    """A recovery proposes NOP because the answers of the core differ (K2, K6)."""
    assert unanimous(x), "K2: only if unanimous"
    assert not any(members_gave(v, Q, x, b) for v in Value), "K2: the members differ"
    give_up(x, b, Q)


# ----------------------------------------------------------------------------------------------------------- validation


@action
def pick_own_answer(m: Replica, x: Instance, b: Ballot, v: Value):
    """A member sends Validate for its own answer with Recover, before any replica has joined the ballot (K7)."""
    assert not any(candidate(x, b, w) for w in Value), "one candidate"
    assert unanimous(x), "K7: only if unanimous"
    assert m in core, "K7: only a member"
    assert answer(m, x, v), "K7: its own answer"
    candidate[x, b, v] = True


@action
def pick_candidate(x: Instance, b: Ballot, Q: Set, v: Value):
    """A recovery sends Validate for the value that may have been decided without votes (R3, K2).

    It may have sent Validate for the same value before (K7). The answers to that one count.
    """
    assert not has_quorum(x, b), "one Q"
    assert all(w == v for w in Value if candidate(x, b, w)), "one candidate"
    assert heard(Q, x, b), "a slow quorum has joined"
    assert no_votes(Q, x, b), "R1 comes first"
    assert unanimous(x) or (v == init(x) and any(reply_answer(r, x, b, v) for r in Replica if r in Q)), "R3: initDep"
    assert implies(unanimous(x), members_gave(v, Q, x, b)), "K2: the members agree"
    candidate[x, b, v] = True
    has_quorum[x, b] = True
    quorum[x, b] = Q


def decided_against(r, x, y):
    """True if the replica knows that y is decided as a command without x."""
    return any(knows(r, y, w) and w != NOP and x not in w for w in Value)


def undecided_against(r, x, y):
    """True if y is registered and undecided at the replica, and its initDep lacks x."""
    return (registered(r, y) or unsynced(r, y)) and not done(r, y) and x not in init(y)


def ignored(r, x, y):
    """True if both instances are unanimous, and each candidate of y at the replica covers x (K3)."""
    return unanimous(x) and unanimous(y) and all(x in w for w in Value if tried(r, y, w))


def ahead(x, y):
    """True if the undecided competitor y rules out the unanimous x (K3, K4)."""
    return unanimous(x) and (unanimous(y) or (immediate(y) and coordinator(y) in core))


def note_candidate(r, x, v):
    """Register the candidate, and log a unanimous one in `tried`."""
    register(r, x)  # R4
    if unanimous(x):
        tried[r, x, v] = True  # K3


def begin_validation(r, x, b, v):
    """Send the ValidateOK that the recovery reads."""
    assert candidate(x, b, v), "Validate was sent"
    assert not validated(r, x, b), "one answer of each counts"
    validated[r, x, b] = True


def look_at(r, x, b, v, y):
    """Report y if it is a competitor of the candidate."""
    if conflict(x, y) and y not in v:
        if decided_against(r, x, y) or (undecided_against(r, x, y) and not ignored(r, x, y)):
            reported[r, x, b, y] = True
            if done(r, y) or ahead(x, y):
                decisive[r, x, b, y] = True


@action
def validate(r: Replica, x: Instance, b: Ballot, v: Value):
    """A replica reports the competitors of the candidate, and registers it (R4).

    A partial answer (W6) is this action too. The recovery then reads fewer competitors than are reported, which only
    leaves it fewer reasons for a NOP. `keep` counts all of them.
    """
    begin_validation(r, x, b, v)
    for y in Instance:
        look_at(r, x, b, v, y)
    note_candidate(r, x, v)


@action
def validate_behind(r: Replica, x: Instance, b: Ballot, v: Value, c: Instance, w: Value):
    """A replica validates after it has garbage-collected all up to the low watermark of the checkpoint c."""
    assert not done(r, x), "R0: a decision is told instead"
    assert checkpoint(c) and knows(r, c, w) and w != NOP, "D8: c is a decided checkpoint"
    assert all(done(r, y) for y in Instance if y in w), "D8: c has executed here"
    assert all(collected(y) for y in Instance if y in watermark(c)), "D8: a majority holds the rest"
    assert c not in watermark(c), "D7: c itself stays"
    begin_validation(r, x, b, v)
    for y in Instance:
        if y in watermark(c):
            skipped[r, x, b, y] = True
        if y not in watermark(c):
            look_at(r, x, b, v, y)
    note_candidate(r, x, v)


@action
def validate_unheard(r: Replica, x: Instance, b: Ballot, v: Value):
    """A replica validates, and the recovery does not read this answer."""
    assert candidate(x, b, v), "Validate was sent"
    note_candidate(r, x, v)


def competitor(x, b, y):
    """True if a member of Q has reported y."""
    return any(reported(r, x, b, y) for r in Replica if r in quorum(x, b))


@action
def keep(x: Instance, b: Ballot, v: Value):
    """A recovery proposes its candidate (V1, W2)."""
    assert unused(x, b), "I6: once"
    assert candidate(x, b, v), "it is the candidate"
    assert has_quorum(x, b), "K7: the verdict needs Q"
    assert all(validated(r, x, b) for r in Replica if r in quorum(x, b)), "R4: all of Q have validated"
    assert all(any(decided(y, w) and (w == NOP or x in w) for w in Value) for y in Instance if competitor(x, b, y)), (
        "W2: all competitors yield"
    )
    kept[x, b] = True
    propose(x, b, v)


def drop_candidate(x, b, y):
    """Propose NOP because of the competitor y."""
    assert unused(x, b), "I6: once"
    assert has_quorum(x, b) and competitor(x, b, y), "it is a competitor in Q"
    propose(x, b, NOP)


@action
def nop_decisive(x: Instance, b: Ballot, y: Instance):
    """A recovery proposes NOP because a competitor is reported as decided or ahead (V2, K3, K4)."""
    assert any(decisive(r, x, b, y) for r in Replica), "V2: decided or ahead"
    drop_candidate(x, b, y)


@action
def nop_coordinator_away(x: Instance, b: Ballot, y: Instance, T: Set):
    """A recovery proposes NOP because exactly e replicas disagree, and y's coordinator is outside Q (V3)."""
    assert immediate(x), "K4: never V3"
    assert immediate(y), "L6: an immediate competitor"
    assert disagree(T, quorum(x, b), x, b) and just_e(T), "V3: e disagree"
    assert coordinator(y) not in quorum(x, b), "V3: its coordinator is outside Q"
    drop_candidate(x, b, y)


@action
def nop_decided_later(x: Instance, b: Ballot, y: Instance):
    """A waiting recovery proposes NOP because a competitor is decided without x (W1)."""
    assert any(decided(y, w) and w != NOP and x not in w for w in Value), "W1: decided without x"
    drop_candidate(x, b, y)


@action
def tell_waiting(x: Instance, b: Ballot, A: Set):
    """A waiting recovery announces how many replicas agree with its candidate (V4)."""
    assert immediate(x), "K4: no Waiting"
    assert all(r in quorum(x, b) and reply_answer(r, x, b, init(x)) for r in Replica if r in A), "V4: k agree"
    assert coordinator(x) not in A, "F4: k leaves the coordinator out"
    waiting[x, A] = True


@action
def nop_outweighed(x: Instance, b: Ballot, y: Instance, A: Set):
    """A waiting recovery proposes NOP because the recovery of a competitor has more evidence (W3)."""
    assert immediate(x), "K4: never W3"
    assert waiting(y, A), "W3: it waits"
    assert heavy(A), "W3: k above n - f - e"
    drop_candidate(x, b, y)
