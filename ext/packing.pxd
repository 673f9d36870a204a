"""What other compiled modules call in `packing.py`."""

from epaxos._ext.raw cimport Octets, ssize, u64

cdef u64 siphash(Octets secret, Octets source, ssize at, ssize size) noexcept
