"""The inductive invariant. The solver checks all of it, so a reader need not trust this file.

An `invariant` holds at first and after every action. A `lemma` follows from invariants within one state. The arguments
of each decorator name the other invariants and lemmas that its proof may assume.
"""

# ruff: noqa: F821, N803, SIM300

# ------------------------------------------------------------------------------------------------ answers and the index


@invariant()
def index_is_complete(r: Replica, x: Instance, y: Instance, v: Value):
    """The conflict index has every registered rival."""
    return implies(registered(r, y) and rivals(x, y) and y not in v, misses(r, x, v))


@invariant()
def index_is_exact(r: Replica, x: Instance, v: Value):
    """A replica must name registered and lost rivals only. So a guard `not misses` forbids no more than it says."""
    return implies(
        misses(r, x, v),
        any((registered(r, y) or (lost(y) and r == coordinator(y))) and rivals(x, y) and y not in v for y in Instance),
    )


@invariant()
def own_lane(x: Instance, y: Instance):
    """Of two conflicting instances of one lane, one is in the initDep of the other (D2)."""
    return implies(submitted(x) and submitted(y) and conflict(x, y), rivals(x, y) or y in init(x) or x in init(y))


@invariant()
def answers(r: Replica, x: Instance, y: Instance, v: Value, w: Value):
    """A replica has one answer to PreAccept, which covers initDep (I2, I4)."""
    return (
        implies(answer(r, x, v), answered(r, x) and v != NOP and names(r, x, y) == (y in v))
        and implies(answer(r, x, v) and answer(r, x, w), v == w)
        and implies(answered(r, x), registered(r, x) and submitted(x) and implies(y in init(x), names(r, x, y)))
        and implies(names(r, x, y), answered(r, x))
        and implies(submitted(x) and immediate(x), answer(coordinator(x), x, init(x)) or lost(x))
        and implies(answered(coordinator(x), x) and immediate(x), submitted(x))
    )


@invariant("answers", "index_is_complete")
def second_answer_names_the_first(r: Replica, x: Instance, y: Instance):
    """Of a replica's answers about two rivals, one names the other instance (I5)."""
    return implies(answered(r, x) and answered(r, y) and rivals(x, y), names(r, x, y) or names(r, y, x))


@invariant("answers", "index_is_complete")
def lost_is_named(x: Instance, y: Instance, v: Value):
    """A coordinator names a lost instance in each answer about a rival that its initDep lacks (E3)."""
    return implies(
        lost(y) and immediate(y) and rivals(x, y),
        (y in v or misses(coordinator(y), x, v))
        and implies(answered(coordinator(y), x), names(coordinator(y), x, y) or x in init(y)),
    )


@invariant("candidates", "answers")
def registrations(r: Replica, x: Instance):
    """Only submitted instances are registered."""
    return implies(registered(r, x) or unsynced(r, x), submitted(x))


# ---------------------------------------------------------------------------------------------------------------- Paxos


@invariant()
def votes(r: Replica, x: Instance, a: Ballot, b: Ballot, v: Value):
    """A vote is for a proposal, and rules out all lower ballots (I1)."""
    return (
        implies(vote(r, x, b, v), proposed(x, b, v) and implies(a < b, above(r, x, a)))
        and implies(proposed(x, b, v) or decided(x, v), offered(x, v))
        and implies(knows(r, x, v), decided(x, v))
    )


@invariant("votes", "answers")
def replies(r: Replica, x: Instance, a: Ballot, b: Ballot, v: Value):
    """A RecoverOK stays the whole truth about lower ballots."""
    return (
        implies(reply(r, x, b), b != ZERO and implies(a < b, above(r, x, a)))
        and reply_vote(r, x, b, a, v) == (reply(r, x, b) and a < b and vote(r, x, a, v))
        and reply_answer(r, x, b, v) == (reply(r, x, b) and answer(r, x, v))
    )


def remembered(x, b):
    """True if the coordinator knows its fast decision, and so has sent no RecoverOK at the ballot (I11)."""
    return knows(coordinator(x), x, init(x)) and not reply(coordinator(x), x, b)


def recoverable(x, b):
    """True if the witnesses hold the fast decision, and no recovery without F3 hears from the coordinator (F2)."""
    return required_agree(x) and upgraded(coordinator(x)) and not (outdated(x, b) and reply(coordinator(x), x, b))


@invariant("replies", "answers")
def ballot_zero(x: Instance, b: Ballot, v: Value):
    """A fast decision excludes Accept at ballot 0 (I6). Its coordinator or its witnesses preserve it."""
    return implies(immediate(x) and proposed(x, ZERO, v), went_slow(x)) and implies(
        went_fast(x), not went_slow(x) and (remembered(x, b) or recoverable(x, b))
    )


@invariant("answers")
def unions(x: Instance, v: Value):
    """Ballot 0 of a scheduled instance proposes the union of its order quorum's answers (L4)."""
    return implies(
        not immediate(x) and proposed(x, ZERO, v),
        all(answered(r, x) for r in Replica if r in order_quorum(x)) and is_union(v, x, order_quorum(x)),
    )


@invariant("ballot_zero", "unions")
def one_proposal(x: Instance, b: Ballot, v: Value, w: Value):
    """One value at most is proposed at a ballot (I6)."""
    return implies(proposed(x, b, v) and proposed(x, b, w), v == w)


@invariant("votes", "replies", "one_proposal", "candidates", "reports")
def proposals_are_safe(x: Instance, a: Ballot, b: Ballot, v: Value, w: Value, S: Set):
    """No ballot below that of a proposal can decide another value."""
    return implies(
        proposed(x, b, v) and a < b and w != v and slow(S),
        any(above(r, x, a) and not vote(r, x, a, w) for r in Replica if r in S),
    )


# ----------------------------------------------------------------------------------------------------------- validation


def yields(y, x):
    """True if y is decided as NOP or with x (W2)."""
    return chosen(y) and (choice(y) == NOP or x in choice(y))


def noticed(r, x, b, y):
    """True if the validation of x has reported y, or had a reason not to."""
    return reported(r, x, b, y) or yields(y, x) or skipped(r, x, b, y)


@invariant("replies", "answers", "votes")
def candidates(x: Instance, b: Ballot, v: Value):
    """A ballot has one candidate: the answer of a member, or initDep. Once there is a Q, its answers support that."""
    return implies(
        candidate(x, b, v),
        all(v == w for w in Value if candidate(x, b, w))
        and submitted(x)
        and v != NOP
        and has_init(x, v)
        and (any(answer(m, x, v) for m in Replica if m in core) if unanimous(x) else v == init(x) and has_quorum(x, b))
        and implies(unanimous(x) and has_quorum(x, b), members_gave(v, quorum(x, b), x, b)),
    ) and implies(
        has_quorum(x, b),
        any(candidate(x, b, w) for w in Value) and heard(quorum(x, b), x, b) and no_votes(quorum(x, b), x, b),
    )


@invariant("candidates")
def validations(r: Replica, x: Instance, b: Ballot, v: Value):
    """A replica that has validated a candidate has registered it (R4)."""
    return implies(
        validated(r, x, b),
        registered(r, x)
        and any(candidate(x, b, w) for w in Value)
        and implies(unanimous(x) and candidate(x, b, v), tried(r, x, v)),
    )


@invariant("candidates", "replies")
def tries(r: Replica, x: Instance, v: Value):
    """Each vector in `tried` is the answer of a member of the core (K3)."""
    return implies(tried(r, x, v), any(answer(m, x, v) for m in Replica if m in core))


@invariant("candidates", "registrations", "own_lane", "votes", "offers")
def reports(r: Replica, x: Instance, b: Ballot, y: Instance):
    """A reported instance is a competitor."""
    return implies(
        reported(r, x, b, y),
        validated(r, x, b)
        and rivals(x, y)
        and submitted(y)
        and x not in init(y)
        and any(candidate(x, b, v) and y not in v for v in Value),
    )


@invariant("candidates", "replies")
def waits(x: Instance, A: Set):
    """The replicas that a Waiting counts have answered with initDep (I20)."""
    return implies(
        waiting(x, A),
        immediate(x) and coordinator(x) not in A and all(answer(r, x, init(x)) for r in Replica if r in A),
    )


@invariant("candidates", "validations", "answers", "index_is_complete", "votes", "first_decision")
def validation_finds_answers(r: Replica, x: Instance, b: Ballot, v: Value, y: Instance):
    """A validation notices each rival that the replica has answered without x."""
    return implies(
        validated(r, x, b) and candidate(x, b, v) and rivals(x, y) and y not in v and answered(r, y),
        names(r, y, x) or noticed(r, x, b, y) or (unanimous(x) and unanimous(y)),
    )


@invariant("candidates", "validations", "votes", "first_decision")
def validation_finds_validations(r: Replica, x: Instance, a: Ballot, v: Value, y: Instance, b: Ballot, w: Value):
    """Of two validations of rivals at one replica, one notices the other instance."""
    return implies(
        validated(r, x, a) and candidate(x, a, v) and validated(r, y, b) and candidate(y, b, w) and rivals(x, y),
        y in v or x in w or noticed(r, x, a, y) or noticed(r, y, b, x),
    )


@invariant("candidates", "first_decision")
def keeps(x: Instance, b: Ballot):
    """A candidate is proposed only after all of Q have validated it and all competitors have yielded."""
    return implies(
        kept(x, b),
        has_quorum(x, b)
        and all(validated(r, x, b) for r in Replica if r in quorum(x, b))
        and all(yields(y, x) for y in Instance if competitor(x, b, y)),
    )


@invariant("answers", "candidates", "votes", "replies")
def offers(x: Instance, v: Value):
    """A proposed or decided command was submitted, and has its initDep."""
    return implies(offered(x, v) and v != NOP, submitted(x) and has_init(x, v))


def from_answers(x, v, S):
    """True if the vector covers the answers of the quorum S."""
    return (
        slow(S)
        and implies(unanimous(x), S == core)
        and all(answered(r, x) and all(y in v for y in Instance if names(r, x, y)) for r in Replica if r in S)
    )


@invariant("answers", "votes", "replies")
def origins(x: Instance, v: Value):
    """Each value covers the answers of a quorum, or a quorum has validated it."""
    return implies(
        offered(x, v) and v != NOP,
        any(from_answers(x, v, S) for S in Set) or any(kept(x, b) and candidate(x, b, v) for b in Ballot),
    )


# --------------------------------------------------------------------------------------------------- garbage collection


@invariant("votes", "first_decision")
def holders_know(x: Instance):
    """A slow quorum knows the decision of a garbage-collected instance (D8)."""
    return implies(
        collected(x),
        chosen(x) and slow(holders(x)) and all(knows(r, x, choice(x)) for r in Replica if r in holders(x)),
    )


@invariant()
def skips(r: Replica, x: Instance, b: Ballot, y: Instance):
    """A validation skips garbage-collected instances only."""
    return implies(skipped(r, x, b, y), collected(y) and validated(r, x, b))


def stands_for(c, y):
    """True if c is a decided checkpoint whose low watermark covers y."""
    return checkpoint(c) and chosen(c) and decided(c, choice(c)) and choice(c) != NOP and y in watermark(c)


@invariant("skips", "validations", "candidates", "votes", "first_decision")
def checkpoint_stands_in(r: Replica, x: Instance, b: Ballot, v: Value, y: Instance):
    """A checkpoint stands in for each skipped instance. The candidate covers it, or it is a competitor."""
    return implies(
        skipped(r, x, b, y) and candidate(x, b, v),
        any(stands_for(c, y) and (c in v or (reported(r, x, b, c) and not yields(c, x))) for c in Instance),
    )


# ---------------------------------------------------------------------------------------------- decisions without votes


def can_answer(r, x, v):
    """True if the replica has answered PreAccept with the vector, or still can."""
    return answer(r, x, v) or not (answered(r, x) or above(r, x, ZERO) or misses(r, x, v))


def possible(x, v, S):
    """True if the answers of S have decided x as v without votes, or still can. Once false, it stays false."""
    return (
        v != NOP
        and all(can_answer(r, x, v) for r in Replica if r in S)
        and (
            (unanimous(x) and S == core)
            or (immediate(x) and v == init(x) and fast(S) and implies(names_core(x), backed(S))
            and (went_fast(x) or not (above(coordinator(x), x, ZERO) or went_slow(x))))
        )
    )  # fmt: skip


def at_stake(x, v, S):
    """True if a decision without votes is possible, and x is not garbage-collected (S59)."""
    return possible(x, v, S) and not collected(x)


@lemma("answers", "index_is_complete", "second_answer_names_the_first")
def one_answer_excludes(r: Replica, x: Instance, v: Value, y: Instance):
    """A replica that has answered y without x cannot answer x without y."""
    return implies(rivals(x, y) and answered(r, y) and not names(r, y, x) and can_answer(r, x, v), y in v)


@lemma("answers", "one_answer_excludes", "lost_is_named")
def coordinator_excludes(x: Instance, v: Value, y: Instance):
    """A coordinator that has sent y without x cannot answer x without y. V3, W3 and K4 rest on this."""
    return implies(
        rivals(x, y) and submitted(y) and immediate(y) and x not in init(y) and can_answer(coordinator(y), x, v), y in v
    )


@lemma("candidates", "replies", "answers")
def candidate_is_the_possible(x: Instance, b: Ballot, v: Value, w: Value, S: Set):
    """While a decision without votes is possible, its value is the only candidate."""
    return implies(possible(x, v, S) and candidate(x, b, w), v == w)


@lemma(
    "origins", "keeps", "candidates", "replies", "answers", "validations", "validation_finds_answers",
    "index_is_complete", "one_answer_excludes", "possible_is_the_choice", "skips",
)  # fmt: skip
def rival_value_excludes(x: Instance, v: Value, S: Set, y: Instance, w: Value):
    """Once y has a value without x, x cannot be decided fast without y. V2 and W1 rest on this."""
    return implies(at_stake(x, v, S) and rivals(x, y) and offered(y, w) and w != NOP and x not in w, y in v)


@invariant(
    "candidates", "candidate_is_the_possible", "rival_value_excludes", "one_answer_excludes", "tries", "answers",
    "votes", "offers", "own_lane", "registrations", "coordinator_excludes",
)  # fmt: skip
def decisive_excludes(r: Replica, x: Instance, b: Ballot, y: Instance, v: Value, S: Set):
    """A decisive competitor rules out a decision without votes."""
    return not (decisive(r, x, b, y) and at_stake(x, v, S))


@invariant(
    "candidates", "candidate_is_the_possible", "rival_value_excludes", "one_answer_excludes", "decisive_excludes",
    "answers", "votes", "replies", "ballot_zero", "reports", "waits", "coordinator_excludes",
)  # fmt: skip
def possible_survives(x: Instance, v: Value, S: Set, b: Ballot, w: Value):
    """While a decision without votes is at stake, nothing else is proposed (I8)."""
    return implies(at_stake(x, v, S) and proposed(x, b, w), v == w)


@invariant("possible_survives", "holders_know", "votes", "answers")
def holders_voted_possible(x: Instance, v: Value, S: Set, r: Replica, b: Ballot, w: Value):
    """No holder of the snapshot has voted against a decision without votes (S59)."""
    return implies(possible(x, v, S) and collected(x) and r in holders(x) and vote(r, x, b, w), v == w)


@invariant("possible_survives", "holders_know", "votes", "answers")
def possible_is_the_choice(x: Instance, v: Value, S: Set):
    """While a decision without votes is possible, no other value is decided."""
    return implies(possible(x, v, S) and chosen(x), choice(x) == v)


@invariant("answers", "ballot_zero")
def choices(x: Instance):
    """The first decision has the votes of a slow quorum, or the answers that replace them."""
    return implies(
        chosen(x),
        any(slow(S) and all(vote(r, x, b, choice(x)) for r in Replica if r in S) for S in Set for b in Ballot)
        or (
            implies(immediate(x), went_fast(x))
            and any(possible(x, choice(x), S) and all(answer(r, x, choice(x)) for r in Replica if r in S) for S in Set)
        ),
    )


@invariant(
    "choices", "possible_is_the_choice", "possible_survives", "holders_voted_possible", "holders_know",
    "proposals_are_safe", "one_proposal", "votes", "answers",
)  # fmt: skip
def first_decision(x: Instance, v: Value):
    """Every decision equals the first one."""
    return implies(decided(x, v), chosen(x) and choice(x) == v)


# The proof of each theorem may assume these invariants.
PROOFS = {
    "agreement": ["first_decision"],
    "validity": ["votes", "offers"],
    "visibility": [
        "first_decision", "votes", "offers", "own_lane", "origins", "keeps", "candidates", "replies", "answers",
        "second_answer_names_the_first", "validation_finds_answers", "validation_finds_validations",
        "skips", "checkpoint_stands_in",
    ],
}  # fmt: skip
