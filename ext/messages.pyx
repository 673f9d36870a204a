# cython: boundscheck=False, wraparound=False
"""The compiled version of `py_encode` and `py_decode` in `epaxos/messages.py`.

The frequent kinds of fields are checked here, and the others by their `Kind`. Every malformed message goes to the
pure-Python fallback, which has the words for what is wrong.
"""

from cpython.object cimport PyObject
from libc.stdint cimport int64_t

from epaxos import cbor, ids
from epaxos import messages as pure
from epaxos.command import NOP
from epaxos.errors import ProtocolError
from epaxos.packing import check_batch

cdef extern from "Python.h":
    int64_t PyLong_AsLongLongAndOverflow(object value, int *overflow) except? -1
    object PyObject_Vectorcall(object call, PyObject **arguments, size_t count, PyObject *keywords)

cdef enum:
    FIELDS_MAX = 16

    OTHER = 0  # how a field is read
    INTEGER = 1
    ID = 2
    VECTOR = 3
    PAYLOAD = 4

    ABSENT = 0  # as in `messages.PAYLOAD`
    IS_NOP = 1
    IS_BATCH = 2

cdef int64_t MAX_SLOT = ids.MAX_SLOT, MAX_I64 = (1 << 63) - 1
cdef object InstanceId = ids.InstanceId, dumps = cbor.dumps, loads = cbor.loads
cdef object new_tuple = tuple.__new__  # the constructor of a NamedTuple is Python code
cdef dict TABLE = pure.TABLE
cdef dict plans = {}


cdef class Plan:
    """The fields of one class of messages."""

    cdef object code
    cdef tuple names
    cdef tuple loads
    cdef int ways[FIELDS_MAX]
    cdef int64_t lows[FIELDS_MAX]
    cdef int64_t highs[FIELDS_MAX]

    def __init__(self, cls):
        fields = pure.kinds(cls)
        if len(fields) > FIELDS_MAX:
            raise TypeError(f"{cls.__name__} has more than {FIELDS_MAX} fields")
        self.code = cls.code
        self.names = tuple([name for name, _ in fields])
        self.loads = tuple([kind.load for _, kind in fields])
        for at, (_, kind) in enumerate(fields):
            self.ways[at] = {pure.ID: ID, pure.VECTOR: VECTOR, pure.PAYLOAD: PAYLOAD}.get(kind, OTHER)
            if self.ways[at] == OTHER and isinstance(kind.load, pure.Integer):
                self.ways[at], self.lows[at], self.highs[at] = INTEGER, kind.load.low, min(kind.load.high, MAX_I64)


cdef inline Plan plan_of(cls):
    plan = plans.get(cls)
    if plan is None:
        plan = plans[cls] = Plan(cls)
    return <Plan>plan


def encode(message):
    """See `messages.py_encode`."""
    cdef Plan plan = plan_of(type(message))
    cdef list array = [plan.code]
    cdef Py_ssize_t at
    raw = b""
    for at in range(len(plan.names)):
        value = getattr(message, plan.names[at])
        if plan.ways[at] != PAYLOAD:
            array.append(value)
        elif value is None or value is NOP:
            array.append(ABSENT if value is None else IS_NOP)
        else:
            array.append(IS_BATCH)
            raw = value.data
    return dumps(array), raw


cdef inline bint within(value, int64_t low, int64_t high) except -1:
    cdef int overflow = 0
    return type(value) is int and low <= PyLong_AsLongLongAndOverflow(value, &overflow) <= high and not overflow


cdef bint is_id(value, Py_ssize_t n) except -1:
    if type(value) is not list or len(<list>value) != 3:
        return False
    epoch, slot, lane = <list>value
    return within(epoch, 0, 0xFFFFFFFFU) and within(slot, 1, MAX_SLOT) and within(lane, 0, n - 1)


cdef bint is_vector(value, Py_ssize_t n) except -1:
    if type(value) is not list or len(<list>value) != n:
        return False
    for slot in <list>value:
        if not within(slot, 0, MAX_SLOT):
            return False
    return True


cdef object build(cls, list array, bytes raw, Py_ssize_t n):
    """Return the message, whose fields replace the items of `array`. None or ProtocolError: it is malformed."""
    cdef Plan plan = plan_of(cls)
    cdef PyObject *values[FIELDS_MAX]
    cdef Py_ssize_t at
    cdef bint used = False
    if len(array) != len(plan.names) + 1:
        return None
    for at in range(len(plan.names)):
        value = array[at + 1]
        if plan.ways[at] == ID and is_id(value, n):
            value = new_tuple(InstanceId, value)
        elif plan.ways[at] == VECTOR and is_vector(value, n):
            value = tuple(<list>value)
        elif plan.ways[at] == PAYLOAD and within(value, IS_BATCH, IS_BATCH):
            value, used = check_batch(raw), True
        elif plan.ways[at] == PAYLOAD:
            value = pure.no_batch(cls, plan.loads[at](value, n))
        elif plan.ways[at] != INTEGER or not within(value, plan.lows[at], plan.highs[at]):
            value = plan.loads[at](value, n)
        array[at + 1] = value
        values[at] = <PyObject *>value
    if raw and not used:
        return None
    return PyObject_Vectorcall(cls, values, 0, <PyObject *>plan.names if plan.names else NULL)


def decode(bytes header not None, bytes raw not None, Py_ssize_t n):
    """See `messages.py_decode`."""
    array = loads(header)
    message = None
    if n and type(array) is list and array and type(array[0]) is int and array[0] in TABLE:
        try:
            message = build(TABLE[array[0]], array, raw, n)
        except ProtocolError:
            message = None
    return pure.py_decode(header, raw, n) if message is None else message
