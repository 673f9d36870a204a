"""The check of a dependency vector, before its slots become C integers."""

import cython

from epaxos.ids import MAX_SLOT, Vector

if not cython.compiled:
    from epaxos._ext.raw import ssize


@cython.cfunc
def is_vector(vector: Vector, n: ssize) -> cython.bint:
    """True if `vector` has `n` slots, all in range."""
    if len(vector) != n:
        return False
    for slot in vector:  # noqa: SIM110  # a generator is slow in compiled code
        if not 0 <= slot <= MAX_SLOT:
            return False
    return True
