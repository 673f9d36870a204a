# cython: boundscheck=False, wraparound=False
"""The compiled version of `epaxos.runtime.accel.py_quick`: a constructor in C for dataclasses and named tuples.

The generated constructors are Python functions, and a call with keywords builds a dictionary for them. This one stores
the arguments. It leaves every wrong call to the generated one, which has the words for the error.

The fields of a named tuple become slots, which the interpreter reads without a lookup. Unlike the usual descriptors,
they trust its length: never make one with `tuple.__new__` from items that were not counted.
"""

from cpython.object cimport PyObject, PyTypeObject
from cpython.ref cimport Py_INCREF
from cpython.tuple cimport PyTuple_SET_ITEM

from epaxos._ext.raw cimport blank_tuple

import dataclasses

cdef extern from *:
    """
    #include <structmember.h>
    #define epaxos_slot_offset(descriptor) (((PyMemberDescrObject *)(descriptor))->d_member->offset)
    #define epaxos_set_constructor(cls, call) (((PyTypeObject *)(cls))->tp_vectorcall = (vectorcallfunc)(call))
    /* A descriptor that reads an item of a named tuple as a slot. Its class must live for ever. */
    static PyObject *epaxos_item_slot(PyObject *cls, const char *name, Py_ssize_t at) {
        PyMemberDef *member = PyMem_Calloc(1, sizeof(PyMemberDef));
        if (member == NULL) return PyErr_NoMemory();
        member->name = name;
        member->type = T_OBJECT_EX;
        member->offset = offsetof(PyTupleObject, ob_item) + at * sizeof(PyObject *);
        member->flags = READONLY;
        return PyDescr_NewMember((PyTypeObject *)cls, member);
    }
    """
    Py_ssize_t slot_offset "epaxos_slot_offset"(object descriptor)
    void set_constructor "epaxos_set_constructor"(object cls, void *call)
    object item_slot "epaxos_item_slot"(object cls, const char *name, Py_ssize_t at)
    const char *PyUnicode_AsUTF8(object text) except NULL
    object PyType_GenericAlloc(PyTypeObject *cls, Py_ssize_t items)
    Py_ssize_t PyVectorcall_NARGS(size_t count)

cdef enum:
    FIELDS_MAX = 16

cdef object MISSING = dataclasses.MISSING
cdef dict layouts = {}


cdef class Layout:
    """The fields of one class."""

    cdef tuple names
    cdef tuple defaults
    cdef tuple factories
    cdef Py_ssize_t positional
    cdef Py_ssize_t offsets[FIELDS_MAX]
    cdef bint is_tuple
    cdef bint has_post_init

    def __init__(self, cls):
        self.is_tuple = issubclass(cls, tuple)
        if self.is_tuple:
            self.names = cls._fields
            self.defaults = tuple([cls._field_defaults.get(name, MISSING) for name in self.names])
            self.factories = (MISSING,) * len(self.names)
            self.positional = len(self.names)
        else:
            fields = sorted(dataclasses.fields(cls), key=lambda field: field.kw_only)
            self.names = tuple([field.name for field in fields])
            self.defaults = tuple([field.default for field in fields])
            self.factories = tuple([field.default_factory for field in fields])
            self.positional = sum([not field.kw_only for field in fields])
            self.has_post_init = hasattr(cls, "__post_init__")
        if len(self.names) > FIELDS_MAX:
            raise TypeError(f"{cls.__name__} has more than {FIELDS_MAX} fields")
        for at, name in enumerate(() if self.is_tuple else self.names):
            slot = getattr(cls, name, None)
            if type(slot).__name__ != "member_descriptor":
                raise TypeError(f"{cls.__name__}.{name} is not a slot")
            self.offsets[at] = slot_offset(slot)

    cdef bint match(self, PyObject **given, PyObject **arguments, Py_ssize_t count, tuple keywords) noexcept:
        """Find the argument of each field, or NULL for its default. False for a call that does not fit."""
        cdef Py_ssize_t fields = len(self.names), at, keyword
        if count > self.positional:
            return False
        for at in range(fields):
            given[at] = arguments[at] if at < count else NULL
        for keyword in range(0 if keywords is None else len(keywords)):
            at = count
            while at < fields and self.names[at] is not keywords[keyword]:  # names in code are interned
                at += 1
            if at == fields:
                return False
            given[at] = arguments[count + keyword]
        for at in range(count, fields):
            if given[at] == NULL and self.defaults[at] is MISSING and self.factories[at] is MISSING:
                return False
        return True

    cdef inline object value(self, PyObject **given, Py_ssize_t at):
        if given[at] != NULL:
            return <object>given[at]
        return self.factories[at]() if self.defaults[at] is MISSING else self.defaults[at]


cdef object construct(object cls, PyObject **arguments, size_t flagged_count, PyObject *keywords):
    cdef Layout layout = <Layout>layouts[cls]
    cdef PyObject *given[FIELDS_MAX]
    cdef Py_ssize_t count = PyVectorcall_NARGS(flagged_count), at
    cdef tuple names = None if keywords == NULL else <tuple>keywords
    if not layout.match(given, arguments, count, names):
        return construct_slowly(cls, arguments, count, names or ())
    made = blank_tuple(cls, len(layout.names)) if layout.is_tuple else PyType_GenericAlloc(<PyTypeObject *>cls, 0)
    for at in range(len(layout.names)):
        value = layout.value(given, at)
        Py_INCREF(value)
        if layout.is_tuple:
            PyTuple_SET_ITEM(made, at, value)
        else:
            (<PyObject **>(<char *><PyObject *>made + layout.offsets[at]))[0] = <PyObject *>value
    if layout.has_post_init:
        made.__post_init__()
    return made


cdef object construct_slowly(object cls, PyObject **arguments, Py_ssize_t count, tuple names):
    named = {names[at]: <object>arguments[count + at] for at in range(len(names))}
    return type.__call__(cls, *[<object>arguments[at] for at in range(count)], **named)


def quick(cls):
    """See `epaxos.runtime.accel.py_quick`."""
    layouts[cls] = Layout(cls)
    set_constructor(cls, <void *>construct)  # a subclass does not inherit it
    for at, name in enumerate(cls._fields if issubclass(cls, tuple) else ()):
        setattr(cls, name, item_slot(cls, PyUnicode_AsUTF8(name), at))
    return cls
