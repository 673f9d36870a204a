"""The constants of the specification, and all that the proof assumes about them.

Each constant is arbitrary, and never changes. `sizes` are the assumptions on quorum sizes. They are checked against
`epaxos/quorums.py` for every size of a cluster.
"""

# ruff: noqa: F821, N803, SIM109

NOP = fixed(gives=Value)
ZERO = fixed(gives=Ballot)
core = fixed(gives=Set)
coordinator = fixed(Instance, gives=Replica)
conflict = fixed(Instance, Instance)
init = fixed(Instance, gives=Value)  # initDep; `submit` says what it must cover
immediate = fixed(Instance)
unanimous = fixed(Instance)  # an instance that is neither is voted
order_quorum = fixed(Instance, gives=Set)  # the order quorum of a scheduled instance
names_core = fixed(Instance)  # K5: the immediate instance of an outsider
required_acceptors = fixed(Instance, gives=Set)  # F1: any set is safe; the choice only makes recoveries end
outdated = fixed(Instance, Ballot)  # a release that does not know F3 owns this ballot
checkpoint = fixed(Instance)
watermark = fixed(Instance, gives=Value)  # the low watermark of a checkpoint

slow = fixed(Set)  # |S| >= n - f
fast = fixed(Set)  # |S| >= n - e
majority = fixed(Set)  # |S| > n / 2
over_e = fixed(Set)  # |S| > e
just_e = fixed(Set)  # |S| == e
heavy = fixed(Set)  # |S| > n - f - e
backed = fixed(Set)  # S has at least f members of the core
starving = fixed(Set)  # fewer than f members of the core are outside S


def meet(S, T):
    """True if two sets share a replica."""
    return any(r in S and r in T for r in Replica)


@sizes
def slow_quorums_meet(S: Set, T: Set):
    """Any two slow quorums share a replica."""
    return implies(slow(S) and slow(T), meet(S, T))


@sizes
def fast_is_slow(S: Set):
    """A fast quorum is a slow quorum."""
    return implies(fast(S), slow(S))


@sizes
def majority_is_slow(S: Set):
    """The majority that garbage collection waits for is a slow quorum (D8)."""
    return implies(majority(S), slow(S))


@sizes
def fast_meets_over_e(S: Set, T: Set):
    """A fast quorum has one of any e + 1 replicas."""
    return implies(fast(S) and over_e(T), meet(S, T))


@sizes
def fast_meets_e_and_one(S: Set, T: Set):
    """A fast quorum that lacks e given replicas has all others (V3)."""
    return implies(fast(S) and just_e(T), meet(S, T) or all(r in S or r in T for r in Replica))


@sizes
def fast_meets_heavy_and_one(S: Set, T: Set):
    """A fast quorum that lacks more than n - f - e given replicas has all others (W3)."""
    return implies(fast(S) and heavy(T), meet(S, T) or all(r in S or r in T for r in Replica))


@sizes
def backed_meets_starving(S: Set, T: Set):
    """A set with f members of the core meets a set that leaves fewer than f members out (K5)."""
    return implies(backed(S) and starving(T), meet(S, T))


@axiom
def ballots_are_ordered(a: Ballot, b: Ballot, c: Ballot):
    """Ballots have a total order, which begins with 0."""
    return not a < a and not a < ZERO and implies(a < b and b < c, a < c) and (a < b or a == b or b < a)


@axiom
def conflicts_are_mutual(x: Instance, y: Instance):
    """Conflict is symmetric, and no instance conflicts with itself."""
    return not conflict(x, x) and conflict(x, y) == conflict(y, x)


@axiom
def kinds(x: Instance):
    """There is one core (K0). The core and every order quorum are slow quorums."""
    return (
        slow(core)
        and slow(order_quorum(x))
        and init(x) != NOP
        and implies(unanimous(x), not immediate(x) and order_quorum(x) == core)
    )


@axiom
def checkpoints_conflict(c: Instance, x: Instance):
    """A checkpoint conflicts with every other instance."""
    return implies(checkpoint(c) and x != c, conflict(c, x))


@axiom(only_for="one_proposal")
def vectors_differ_somewhere(v: Value, w: Value):
    """Two vectors that cover the same instances are equal."""
    return v == w or v == NOP or w == NOP or any((y in v) != (y in w) for y in Instance)
