"""The actions of ballot 0, of votes and decisions, of crashes and of garbage collection."""

# ruff: noqa: F821, N803


def rivals(x, y):
    """True if two instances of different lanes conflict. The coordinator orders its own lane (D2)."""
    return conflict(x, y) and coordinator(x) != coordinator(y)


def has_init(x, v):
    """True if the vector covers all of the initDep of x."""
    return all(y in v for y in Instance if y in init(x))


def is_union(v, x, S):
    """True if the vector is the union of the answers of S about x."""
    return v != NOP and all((y in v) == any(names(r, x, y) for r in Replica if r in S) for y in Instance)


def done(r, x):
    """True if the replica knows the decision of x."""
    return any(knows(r, x, v) for v in Value)


def required_agree(x):
    """True if all witnesses of x have answered PreAccept with exactly initDep."""
    return all(answer(r, x, init(x)) for r in Replica if r in required_acceptors(x))


def register(r, x):
    """Add x to the conflict index of the replica."""
    registered[r, x] = True
    name_from_now_on(r, x)


def name_from_now_on(r, x):
    """Make the replica name x in all its later answers about rivals, and in the initDep of its later instances."""
    for y in Instance:
        for v in Value:
            if rivals(x, y) and x not in v:
                misses[r, y, v] = True


def give_answer(r, x, v):
    """Register x, and send PreAcceptOK."""
    register(r, x)
    answered[r, x] = True
    answer[r, x, v] = True
    for y in Instance:
        if y in v:
            names[r, x, y] = True


def raise_ballot(r, x, b):
    """Promise to ignore all ballots below b."""
    for a in Ballot:
        if a < b:
            above[r, x, a] = True


def propose(x, b, v):
    """Send Accept."""
    proposed[x, b, v] = True
    offered[x, v] = True


def decide(r, x, v):
    """Decide x at the replica."""
    knows[r, x, v] = True
    decided[x, v] = True
    offered[x, v] = True
    if not chosen(x):
        choice[x] = v
    chosen[x] = True


# ------------------------------------------------------------------------------------------------------------- ballot 0


def send_preaccept(x):
    """Send PreAccept."""
    assert all(
        y in init(x) for y in Instance if submitted(y) and conflict(x, y) and coordinator(y) == coordinator(x)
    ), "D2: own lane"
    assert implies(immediate(x), not misses(coordinator(x), x, init(x))), "I5: initDep names what is registered"
    submitted[x] = True


@action
def submit(x: Instance):
    """The coordinator logs a new instance and sends PreAccept. It registers an immediate one at once (L1).

    PreAccept may leave before the record is durable (E1). All else that the coordinator says waits for the record.
    """
    assert not lost(x), "E2: a lost slot is not used again"
    assert not above(coordinator(x), x, ZERO), "S19: the slot is unspent"
    send_preaccept(x)
    if immediate(x):
        give_answer(coordinator(x), x, init(x))


@action
def submit_and_lose(x: Instance):
    """The coordinator sends PreAccept, and a crash loses its record (E1).

    Its next incarnation has neither an answer nor a registration, so Validate does not find x there. It names the slot
    all the same (E3), in its own lane too (D2).
    """
    send_preaccept(x)
    lost[x] = True
    if immediate(x):
        name_from_now_on(coordinator(x), x)  # E3


@action
def preaccept(r: Replica, x: Instance, v: Value):
    """A replica answers PreAccept. The answer may cover more than it must. A hold only delays this action."""
    assert submitted(x), "PreAccept was sent"
    assert not answered(r, x), "I2: one answer"
    assert not above(r, x, ZERO), "L2: no ballot joined"
    assert v != NOP and has_init(x, v), "I4: the answer has initDep"
    assert not misses(r, x, v), "I5: the answer names what is registered"
    give_answer(r, x, v)


@action
def register_silently(r: Replica, x: Instance):
    """A replica outside the order quorum registers x. The record is not synced, so a crash may lose it."""
    assert submitted(x), "PreAccept was sent"
    unsynced[r, x] = True


@action
def decide_fast(x: Instance, S: Set):
    """The coordinator reveals a decision of the fast path (F2). One that a crash loses before has not happened."""
    assert immediate(x), "L5: only if immediate"
    assert fast(S), "a fast quorum"
    assert all(answer(r, x, init(x)) for r in Replica if r in S), "all agree with initDep"
    assert implies(names_core(x), backed(S)), "K5: f members agree"
    assert not above(coordinator(x), x, ZERO), "I11: no ballot joined"
    assert not went_slow(x), "I6: not after Accept"
    went_fast[x] = True
    decide(coordinator(x), x, init(x))


@action
def go_slow(x: Instance, S: Set, v: Value):
    """The coordinator proposes the union of the answers at ballot 0."""
    assert immediate(x), "L4: only if immediate"
    assert slow(S) and all(answered(r, x) for r in Replica if r in S), "a slow quorum has answered"
    assert is_union(v, x, S), "the union"
    assert not went_slow(x), "I6: once"
    assert not went_fast(x), "I6: not after a fast decision"
    went_slow[x] = True
    propose(x, ZERO, v)


@action
def form_union(x: Instance, v: Value):
    """Any replica forms the value of ballot 0 of a scheduled instance, any number of times (L4)."""
    assert not immediate(x), "L4: only if scheduled"
    assert all(answered(r, x) for r in Replica if r in order_quorum(x)), "L4: all answers"
    assert is_union(v, x, order_quorum(x)), "L4: the union"
    assert not (unanimous(x) and any(all(answer(r, x, u) for r in Replica if r in core) for u in Value)), (
        "K1: they differ"
    )
    propose(x, ZERO, v)


@action
def decide_unanimous(r: Replica, x: Instance, v: Value):
    """Any replica decides x by the equal answers of the core (K1)."""
    assert unanimous(x), "K0: only if unanimous"
    assert all(answer(m, x, v) for m in Replica if m in core), "K1: equal answers of all members"
    decide(r, x, v)


# -------------------------------------------------------------------------------------------------- votes and decisions


@action
def cast_vote(r: Replica, x: Instance, b: Ballot, v: Value):
    """A replica votes for a proposal."""
    assert proposed(x, b, v), "it was proposed"
    assert not above(r, x, b), "I1: no higher ballot joined"
    assert not done(r, x), "R0: a decision is told instead"
    raise_ballot(r, x, b)
    vote[r, x, b, v] = True


@action
def decide_by_votes(r: Replica, x: Instance, b: Ballot, v: Value, S: Set):
    """Any replica decides x by the votes of a slow quorum."""
    assert slow(S), "a slow quorum"
    assert all(vote(m, x, b, v) for m in Replica if m in S), "one ballot and one value"
    decide(r, x, v)


@action
def learn(r: Replica, x: Instance, v: Value):
    """A replica adopts a decision from a Commit or a snapshot."""
    assert decided(x, v), "R0: Commit was sent"
    knows[r, x, v] = True


@action
def upgrade(r: Replica):
    """A replica begins to use cluster version 4. Each does so at a time of its own, and for good."""
    upgraded[r] = True


@action
def lose_decision(r: Replica, x: Instance):
    """A crash loses a decision that was not synced."""
    assert implies(went_fast(x) and r == coordinator(x), required_agree(x)), (
        "F2: a fast decision is durable or has its required acceptors"
    )
    assert implies(went_fast(x) and r == coordinator(x), upgraded(r)), "F2: only from cluster version 4 on"
    assert not (collected(x) and r in holders(x)), "D8: a snapshot is durable"
    for v in Value:
        knows[r, x, v] = False


@action
def lose_registration(r: Replica, x: Instance):
    """A crash loses a registration that was not synced."""
    unsynced[r, x] = False


@action
def collect(x: Instance, S: Set):
    """Garbage collection may drop x from now on. Answers to PreAccept still name x, by the low watermark (D6)."""
    assert majority(S) and all(done(r, x) for r in Replica if r in S), "D8: a majority holds it"
    if not collected(x):
        holders[x] = S
    collected[x] = True
