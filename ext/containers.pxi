# The usual forms of frequent writes to hashes, sets, lists, sorted sets and streams, for `kv.pyx`.
# `epaxos/kv/commands/` defines them, and runs all other forms and every error. None of them charges the budget.

from cpython.dict cimport PyDict_SetItem

from epaxos.kv.keyspace import member_table, stream, stream_ids

cdef enum:
    HSET = 0x20
    SADD = 0x30
    LPUSH = 0x40
    RPUSH = 0x41
    XADD = 0x70
    ZADD = 0x80

cdef enum Outcome:
    NOT_RUN
    UNCHANGED
    CHANGED
    FAILED

cdef object Hash = store.Hash, Set = store.Set, List = store.List, SortedSet = store.SortedSet, Stream = store.Stream
cdef object unpack_args = operations.unpack_args
cdef Py_ssize_t SMALL = member_table.SMALL


cdef object need(state, Table values, Part at, kind):
    """As `Store.need`, but return None for a value of another type."""
    cdef PyObject *there = values.look(at.key, at.key_bytes, at.hash)
    if there != NULL:
        found = <object>there
        if type(found) is not kind:
            return None
        if getattr(found, "moment", 0) == state._moments or state._moment() is None:
            return found
        return state.need(key_of(at), kind)
    if kind is Hash or kind is Set:
        found = kind.__new__(kind)
        found._order = None
    else:
        found = kind()
    found.moment = state._moments
    values.put(at.key, at.key_bytes, at.hash, found)
    return found


cdef Outcome add_to_container(state, Table values, uint8_t op, Part at, uint64_t now_ms, Buffer *out) except FAILED:
    """Run one of the operations above. `now_ms` is the time of XADD."""
    cdef list args = unpack_args(payload_of(at))
    if not args:
        return NOT_RUN
    if op == SADD or (op == HSET and len(args) % 2 == 0):
        found = need(state, values, at, Hash if op == HSET else Set)
        return NOT_RUN if found is None else add_members(found, args, op == HSET, out)
    if op == LPUSH or op == RPUSH:
        found = need(state, values, at, List)
        return NOT_RUN if found is None else push(found, args, op == LPUSH, out)
    if op == ZADD and len(args) == 2 and len(args[0]) < 32 and args[0].replace(b".", b"", 1).isdigit():
        found = need(state, values, at, SortedSet)
        return NOT_RUN if found is None else put_score(found, args[1], float(args[0]), out)
    if op == XADD and len(args) > 1 and len(args) % 2 and args[0] == b"*":
        found = need(state, values, at, Stream)
        if found is not None and found.last_id != stream.MAX_ID:
            return add_entry(found, args[1:], now_ms, out)
    return NOT_RUN


cdef Outcome add_members(found, list args, bint paired, Buffer *out) except FAILED:
    cdef Py_ssize_t before = len(found), i = 0
    cdef bint stays_small = found._order is None and before + len(args) <= SMALL
    while i < len(args):
        value = args[i + 1] if paired else None
        if stays_small:
            PyDict_SetItem(found, args[i], value)
        else:
            found[args[i]] = value
        i += 2 if paired else 1
    say_number(out, c":", len(found) - before)
    return CHANGED if paired or len(found) > before else UNCHANGED


cdef Outcome push(found, list args, bint left, Buffer *out) except FAILED:
    if left:
        found.extendleft(args)
    else:
        found.extend(args)
    say_number(out, c":", len(found))
    return CHANGED


cdef Outcome put_score(found, member, score, Buffer *out) except FAILED:
    before = found.scores.get(member)
    say_number(out, c":", before is None)
    if before == score:
        return UNCHANGED
    found.put(member, score)
    return CHANGED


cdef Outcome add_entry(found, list pairs, now_ms, Buffer *out) except FAILED:
    cdef Buffer fields
    id_ = max(now_ms << stream_ids.PART_BITS, found.last_id + 1)
    buffer_init(&fields)
    try:
        say_number(&fields, c"*", len(pairs))
        for arg in pairs:
            say_bulk(&fields, <PyObject *>arg)
        found.add(id_, PyBytes_FromStringAndSize(<const char *>fields.data, fields.size))
    finally:
        buffer_free(&fields)
    if out != NULL:
        say_bytes(out, stream_ids.reply(id_))
    return CHANGED
