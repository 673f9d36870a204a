"""A second, separate specification: slots that a crash can free, and an executor that skips what does not conflict.

The first one assumes that an id has one payload (I3). That is not so before the slot is on its owner's disk, and the
owner's executor already knows the batch then. Commit and recovery are one step here, by the first one's theorems. Any
id may become a NOP, since a read can tell a replica of a slot that no disk has.
"""

# ruff: noqa: F821

owner = fixed(Instance, gives=Replica)
before = fixed(Instance, Instance)  # a lower slot of the same lane
conflict = fixed(Batch, Batch)

holds = state(Instance, Batch)  # the present incarnation of the owner has submitted this batch
logged = state(Instance, Batch)  # its record is durable
kept = state(Instance)  # the owner's disk has a record or a limit at or above this slot
inherited = state(Instance)  # it had that when the present incarnation began
sent = state(Instance, Batch)  # PreAccept
learned = state(Replica, Instance, Batch)  # the executor knows these keys
covered = state(Instance)  # an initDep or an answer to PreAccept covers this slot
nop = state(Instance)  # the decision is NOP ...
command = state(Instance, Batch)  # ... or this batch
skipped = state(Batch, Instance)  # some replica has executed the batch, without waiting for this id under its vector
taken_for = state(Instance, Batch)  # only for the proof: some replica has skipped the id as this batch


@axiom
def lanes_are_ordered(x: Instance, y: Instance, z: Instance):
    """The slots of a lane are in an order."""
    return implies(before(x, y), owner(x) == owner(y) and implies(before(y, z), before(x, z)))


def up_to(y, x):
    """True if a vector that names x covers y (D1)."""
    return y == x or before(y, x)


def is_decided(x):
    """True if x has a decision."""
    return nop(x) or any(command(x, c) for c in Batch)


def keep(x):
    """The next incarnation continues above x."""
    for y in Instance:
        if up_to(y, x):
            kept[y] = True


def cover(x):
    """Send a vector that names x."""
    for y in Instance:
        if up_to(y, x):
            covered[y] = True


@action
def submit(x: Instance, c: Batch):
    """The owner gives a slot to a batch, and tells its executor at once."""
    assert not any(holds(x, d) for d in Batch), "one batch in an incarnation"
    assert not inherited(x), "E2: a restart continues above all records and the limit"
    holds[x, c] = True
    learned[owner(x), x, c] = True


@action
def sync(x: Instance, c: Batch):
    """The record of a submission becomes durable."""
    assert holds(x, c), "it was submitted"
    logged[x, c] = True
    keep(x)


@action
def reserve(x: Instance):
    """A limit becomes durable, or any other record of a slot of this replica."""
    keep(x)


@action
def send(x: Instance, c: Batch):
    """PreAccept leaves."""
    assert holds(x, c), "it was submitted"
    assert kept(x), "E1: a record or a limit is durable"
    sent[x, c] = True


@action
def learn(r: Replica, x: Instance, c: Batch):
    """An executor learns a batch, from a message or from the log."""
    assert sent(x, c) or logged(x, c), "it has left its owner's memory"
    learned[r, x, c] = True


@action
def name_conflict(x: Instance, c: Batch):
    """A vector names a conflict that some replica has heard of."""
    assert sent(x, c), "PreAccept was sent"
    cover(x)


@action
def name_own(x: Instance):
    """A vector names a slot of its sender: a conflict, or a reserved slot (E3)."""
    assert kept(x), "I14: the vector waits for the disk"
    cover(x)


@action
def name_decided(x: Instance):
    """A vector names a NOP (E4), or a low watermark (D6)."""
    assert is_decided(x), "it is decided"
    assert all(is_decided(y) for y in Instance if before(y, x)), "E4: all lower slots are decided"
    cover(x)


@action
def decide_nop(x: Instance):
    """A recovery ends in NOP."""
    assert not is_decided(x), "I7: one decision"
    nop[x] = True


@action
def decide_command(x: Instance, c: Batch):
    """A batch is decided. Its vector is a union of vectors that were sent."""
    assert sent(x, c), "I10: it was submitted"
    assert not is_decided(x), "I7: one decision"
    command[x, c] = True


@action
def skip(r: Replica, d: Batch, x: Instance, c: Batch):
    """A replica executes d, and does not wait for the undecided id x under its vector (D4)."""
    assert covered(x), "x is under a decided vector"
    assert learned(r, x, c), "D4: its keys are known"
    assert not conflict(c, d), "D4: it does not conflict"
    skipped[d, x] = True
    taken_for[x, c] = True


@action
def crash(r: Replica):
    """A replica loses its memory, and restarts."""
    for x in Instance:
        if owner(x) == r and kept(x):
            inherited[x] = True
        for c in Batch:
            learned[r, x, c] = False
            if owner(x) == r:
                holds[x, c] = False


def is_out(x, c):
    """True if a crash of the owner does not undo that x has this batch."""
    return sent(x, c) or logged(x, c) or (taken_for(x, c) and not nop(x))


@invariant
def kept_downwards(x: Instance, y: Instance):
    """A restart continues above the highest slot, so all lower ones are spent too."""
    return implies(kept(x) and before(y, x), kept(y))


@invariant("kept_downwards", "out_is_kept", "decided_was_sent")
def spent_slots(x: Instance):
    """No vector covers a slot that its owner can still give to another command (I22)."""
    return implies(covered(x), kept(x) or nop(x))


@invariant
def decided_was_sent(x: Instance, c: Batch):
    """A decision is NOP or a batch that was sent, never both."""
    return implies(command(x, c), sent(x, c) and not nop(x))


@invariant
def learned_is_bound(r: Replica, x: Instance, c: Batch):
    """Only the owner's executor knows a batch that a crash can take back."""
    return implies(learned(r, x, c), sent(x, c) or logged(x, c) or (r == owner(x) and holds(x, c)))


@invariant("spent_slots", "learned_is_bound")
def out_is_kept(x: Instance, c: Batch):
    """The slot of such a batch is never free again."""
    return implies(is_out(x, c), kept(x) and (holds(x, c) or inherited(x)))


@invariant("out_is_kept", "learned_is_bound")
def one_batch(x: Instance, c: Batch, d: Batch):
    """An id has one batch, apart from those that a crash has lost before they mattered (I3)."""
    return implies((holds(x, c) or is_out(x, c)) and (holds(x, d) or is_out(x, d)), c == d)


@invariant
def skipped_as(d: Batch, x: Instance):
    """An id is skipped as some batch that does not conflict."""
    return implies(skipped(d, x), any(taken_for(x, c) and not conflict(c, d) for c in Batch))


@theorem("one_batch", "decided_was_sent", "skipped_as")
def no_edge_is_skipped(d: Batch, x: Instance, c: Batch):
    """No command executes past an id under its vector that is later decided as a conflicting command (D4, I13)."""
    return implies(skipped(d, x) and command(x, c), not conflict(c, d))
