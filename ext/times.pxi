# The times and expiry times of the keys in a `Table`: the compiled versions of `times.py` and `expires.py` in
# `epaxos/kv/keyspace/`. Text of `kv.pyx`, which includes it.


cdef class Column:
    """Key -> milliseconds since 1970, as a dictionary. A number goes with its key in the table."""

    cdef Table table
    cdef uint64_t none  # the number of a cell that has none

    cdef object number(self, uint32_t i):
        """The number of a cell, or None."""

    cdef int put(self, uint32_t i, uint64_t time_ms) except -1:
        """Set the number of a cell."""

    cdef int64_t cell(self, bytes key) except -2:
        """The number of the key's cell, or -1."""
        cdef const char *text = PyBytes_AS_STRING(key)
        cdef Py_ssize_t size = PyBytes_GET_SIZE(key)
        return <int64_t><uint32_t>self.table.place(text, size, self.table.hash_of(text, size))[0] - 1

    def get(self, bytes key not None, default=None):
        """See `dict.get`."""
        cdef int64_t i = self.cell(key)
        found = None if i < 0 else self.number(i)
        return default if found is None else found

    def __setitem__(self, bytes key not None, uint64_t time_ms):
        cdef int64_t i = self.cell(key)
        if i < 0:
            raise KeyError(key)
        self.put(i, time_ms)

    def pop(self, bytes key not None, default):
        """See `dict.pop`."""
        found = self.get(key)
        if found is None:
            return default
        self.put(self.cell(key), self.none)
        return found

    def update(self, dict numbers not None):
        """See `dict.update`."""
        for key, time_ms in numbers.items():
            self[key] = time_ms

    def items(self):
        """See `dict.items`."""
        cdef uint32_t i
        cdef list found = []
        for i in range(self.table.used if len(self) else 0):
            time_ms = self.number(i)
            if time_ms is not None:
                found.append((<object>self.table.cells[i].key, time_ms))
        return found

    def blank(self, Table values not None):
        """See `PyTable.blank`."""
        return type(self)(values)

    def replace(self, Column other not None):
        """Do nothing: the numbers have come with the values."""

    def clear(self):
        """See `dict.clear`."""
        cdef uint32_t i
        for i in range(self.table.used if len(self) else 0):
            self.put(i, self.none)

    def freeze(self):
        """Return nothing: a view of the table has the numbers too."""
        return ()


cdef class Times(Column):
    """The time of each key that has one."""

    def __init__(self, Table table not None):
        self.table = table

    cdef object number(self, uint32_t i):
        return <object>self.table.time_of(i) if self.table.time_of(i) else None

    cdef int put(self, uint32_t i, uint64_t time_ms) except -1:
        return self.table.set_time(i, time_ms)

    def __len__(self):
        return self.table.timed

    @property
    def latest_ms(self):
        """See `times.Times`."""
        return self.table.latest_ms

    def items(self):
        """See `dict.items`."""
        return [(key, KeyTime(time_ms)) for key, time_ms in Column.items(self)]


cdef class Expires(Column):
    """The expiry time of each key that has one."""

    def __init__(self, Table table not None):
        self.table = table
        self.none = NO_EXPIRY

    cdef object number(self, uint32_t i):
        return None if self.table.expiry_of(i) == NO_EXPIRY else <object>self.table.expiry_of(i)

    cdef int put(self, uint32_t i, uint64_t time_ms) except -1:
        return self.table.set_expiry(i, time_ms)

    def __len__(self):
        return self.table.expiring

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
