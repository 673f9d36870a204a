# cython: infer_types=True, cdivision=True
"""`scc.py` and its tables as one extension, so that the calls between them are calls of C."""

from epaxos._ext.raw cimport U64, Octets, Void, Words, octets, prefetch, ssize, u64, words

include "watermarks.py"
include "tables/vectors.py"
include "tables/touch.py"
include "tables/hash_table.py"
include "tables/nodes.py"
include "tables/nodes_by_key.py"
include "tables/unexecuted.py"
include "scc.py"
