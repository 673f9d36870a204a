# The expiry times of keys in a `Table`: the compiled version of `epaxos/kv/keyspace/expires.py`. Text of `kv.pyx`,
# which includes it.


cdef class Expires:
    """Key -> its expiry time in milliseconds since 1970. Only keys of the table have one, and it goes with the key."""

    cdef Table table

    def __init__(self, Table table not None):
        self.table = table

    cdef int64_t cell(self, bytes key) except -2:
        """The number of the key's cell, or -1."""
        cdef const char *text = PyBytes_AS_STRING(key)
        cdef Py_ssize_t size = PyBytes_GET_SIZE(key)
        return <int64_t><uint32_t>self.table.place(text, size, self.table.hash_of(text, size))[0] - 1

    def __len__(self):
        return self.table.expiring

    def get(self, bytes key not None, default=None):
        """See `dict.get`."""
        cdef int64_t i = self.cell(key)
        cdef uint64_t expires_at_ms = NO_EXPIRY if i < 0 else self.table.expiry_of(i)
        return default if expires_at_ms == NO_EXPIRY else expires_at_ms

    def __setitem__(self, bytes key not None, uint64_t expires_at_ms):
        cdef int64_t i = self.cell(key)
        if i < 0:
            raise KeyError(key)
        self.table.set_expiry(i, expires_at_ms)

    def pop(self, bytes key not None, default):
        """See `dict.pop`."""
        found = self.get(key, default)
        if found is not default:
            self.table.set_expiry(self.cell(key), NO_EXPIRY)
        return found

    def clear(self):
        """See `dict.clear`."""
        while self.table.seconds:
            self.table.set_expiry(self.table.rings[self.table.seconds[len(self.table.seconds) - 1]], NO_EXPIRY)

    def update(self, expires):
        """See `dict.update`."""
        for key, expires_at_ms in expires.items():
            self[key] = expires_at_ms

    def items(self):
        """See `dict.items`."""
        cdef uint32_t i
        cdef list found = []
        if self.table.expiring:
            for i in range(self.table.used):
                if self.table.expiry_of(i) != NO_EXPIRY:
                    found.append((<object>self.table.cells[i].key, self.table.expiry_of(i)))
        return found

    def freeze(self):
        """Return nothing: a view of the table has the expiry times too."""
        return ()

    def due(self, int64_t now_ms, int64_t me, int64_t n, Py_ssize_t most, without=()):
        """See `expires.Expires.due`."""
        cdef list found = []
        cdef int64_t second, expired_ms
        cdef uint32_t first, i
        for second in self.table.seconds:
            expired_ms = now_ms - (second + 1) * 1000
            if expired_ms < 0:
                break
            if expired_ms < ((me - second) % n + n) % n * GRACE_MS:
                continue
            first = i = self.table.rings[second]
            while len(found) < most:
                key = <object>self.table.cells[i].key
                if key not in without:
                    found.append(key)
                i = self.table.expires[i].after
                if i == first:
                    break
        return found
