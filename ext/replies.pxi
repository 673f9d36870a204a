# Replies in RESP2, for `kv.pyx`. Without a buffer nothing is written.


cdef inline int say(Buffer *out, const char *text, size_t size) except -1:
    return 0 if out == NULL else buffer_append(out, text, size)


cdef inline int say_bytes(Buffer *out, bytes text) except -1:
    return say(out, PyBytes_AS_STRING(text), PyBytes_GET_SIZE(text))


cdef int say_number(Buffer *out, char kind, int64_t value) except -1:
    """`kind`, the number, and the end of the line."""
    cdef char line[DIGITS + 3]
    cdef int size
    if out == NULL:
        return 0
    line[0] = kind
    size = 1 + write_i64(line + 1, value)
    line[size] = c"\r"
    line[size + 1] = c"\n"
    return buffer_append(out, line, size + 2)


cdef inline bint is_not_bytes(PyObject *value) noexcept:
    """True if there is a value, and it is a container or a `MutableString`."""
    return value != NULL and not PyBytes_CheckExact(<object>value)


cdef int say_bulk(Buffer *out, PyObject *value) except -1:
    """A string, or nothing."""
    cdef Py_ssize_t size
    cdef unsigned char *to
    if out == NULL:
        return 0
    if value == NULL:
        return buffer_append(out, b"$-1\r\n", 5)
    size = PyBytes_GET_SIZE(<bytes>value)
    say_number(out, c"$", size)
    to = buffer_extend(out, size + 2)
    memcpy(to, PyBytes_AS_STRING(<bytes>value), size)
    to[size] = c"\r"
    to[size + 1] = c"\n"
    return 0
