# cython: infer_types=True, boundscheck=False, wraparound=False, cdivision=True
"""`conflicts.py` and its tables as one extension, so that the calls between them are calls of C."""

from epaxos._ext.raw cimport U64, Octets, Void, Words, octets, prefetch, ssize, u64, unnamed, words

include "tables/vectors.py"
include "tables/touch.py"
include "tables/hash_table.py"
include "tables/rows.py"
include "conflicts.py"
