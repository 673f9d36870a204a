"""The theorems. Each holds in every state that the actions can reach."""

# ruff: noqa: F821


@theorem
def agreement(x: Instance, v: Value, w: Value):
    """All decisions of an instance are equal (I7)."""
    return implies(decided(x, v) and decided(x, w), v == w)


def is_command(x):
    """True if x is decided, and not as NOP."""
    return any(decided(x, v) and v != NOP for v in Value)


def sees(v, y):
    """True if the vector covers y. If y is garbage-collected, a checkpoint may stand in for it."""
    return y in v or (
        collected(y) and any(c in v and checkpoint(c) and is_command(c) and y in watermark(c) for c in Instance)
    )


@theorem
def visibility(x: Instance, v: Value, y: Instance, w: Value):
    """Of two decided commands that conflict, at least one depends on the other (I9)."""
    return implies(conflict(x, y) and decided(x, v) and decided(y, w), v == NOP or w == NOP or sees(v, y) or sees(w, x))


@theorem
def validity(x: Instance, v: Value):
    """A decided command was submitted, and has its initDep (I4, I10)."""
    return implies(decided(x, v) and v != NOP, submitted(x) and has_init(x, v))
