# cython: boundscheck=False, wraparound=False, cdivision=True
"""The compiled version of `epaxos/kv/parse/resp.py`; what each refusal means is said there.

Plain commands (by `Shape` in the table of commands) are packed from where they stand: in the bytes that came, or in
those that are held. Everything else, and everything that is wrong, is handed to the Python functions that the
pure-Python fallback uses.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memchr, memcpy, memmove

from buffer cimport Buffer, buffer_append, buffer_extend, buffer_free, buffer_init
from digits cimport parse_i64
from layout cimport CONT, ENTRY, MAX_ENTRIES, PACKED_HEADER, WHOLE, Entry, store_u32
from siphash cimport siphash

from epaxos.kv.commands.registry import ONE
from epaxos.kv.parse import commands
from epaxos.kv.parse import resp as pure
from epaxos.kv.parse.inline import split_inline
from epaxos.kv.parse.items import Packed
from epaxos.kv.parse.table import TABLE

cdef object new_tuple = tuple.__new__  # the constructor of a NamedTuple is Python code

cdef enum:
    LINE_BYTES = 64 * 1024
    MAX_ARGS = 0x7FFFFFFF
    MAX_BULK_BYTES = 1 << 29
    STRANGER_ARGS = 10
    STRANGER_BULK_BYTES = 16 * 1024
    SHORT_LINE_BYTES = 8

    KEY = 1
    KEY_VALUE = 2
    KEYS = 3
    PAIRS = 4
    ARGS = 6

    TYPED = 0x80

    MAX_SPECS = 256
    MAX_CONSTANT = 8

    SETEX = 0x6A
    FORM_BYTES = 10  # `lifetimes.SET_FORM`, and what its first two bytes mean
    FORM_NX = 1
    FORM_XX = 2
    FORM_SET = 0
    FORM_SETEX = 1
    FORM_PSETEX = 2
    FORM_AT = 4


# ----------------------------------------------------------------------------------------- the table of plain commands


cdef struct Spec:
    uint64_t name, name_end  # its first and its last eight letters
    Py_ssize_t name_bytes
    int shape
    int arity
    bint typed
    uint8_t op
    uint8_t flags
    unsigned char constant[MAX_CONSTANT]
    uint32_t constant_bytes


cdef Spec specs[MAX_SPECS]
cdef int spec_count = 0


cdef inline uint64_t name_word(const unsigned char *name, Py_ssize_t size) noexcept nogil:
    """Up to eight letters in lower case as one word. What is not a letter never becomes one."""
    cdef uint64_t word = 0
    memcpy(&word, name, size)
    return word | <uint64_t>0x2020202020202020


cdef inline uint64_t end_word(const unsigned char *name, Py_ssize_t size) noexcept nogil:
    """The last eight letters of a longer name, or 0."""
    return name_word(name + size - 8, 8) if size > 8 else 0


cdef int fill_specs() except -1:
    global spec_count
    cdef bytes name, constant
    for name, spec in sorted(TABLE.items(), key=lambda row: row[0] not in (b"get", b"set", b"incr")):  # search order
        is_plain = spec.shape in (KEY, KEY_VALUE, KEYS, PAIRS) or (spec.shape == ARGS and spec.keys == ONE)
        if not is_plain or spec.subcommands or len(name) > 16 or not name.isalpha():
            continue
        constant = spec.payload
        if spec_count == MAX_SPECS or len(constant) > MAX_CONSTANT:
            raise ValueError(f"the command {spec.name} does not fit the compiled table")
        specs[spec_count].name = name_word(<const unsigned char *>PyBytes_AS_STRING(name), min(len(name), 8))
        specs[spec_count].name_end = end_word(<const unsigned char *>PyBytes_AS_STRING(name), len(name))
        specs[spec_count].name_bytes = len(name)
        specs[spec_count].shape = int(spec.shape)
        specs[spec_count].arity = spec.arity
        specs[spec_count].typed = spec.typed
        specs[spec_count].op = spec.op
        specs[spec_count].flags = spec.entry_flags
        memcpy(specs[spec_count].constant, PyBytes_AS_STRING(constant), len(constant))
        specs[spec_count].constant_bytes = len(constant)
        spec_count += 1
    return 0


fill_specs()


cdef struct Arg:
    # One word of a command, in place.
    const unsigned char *at
    Py_ssize_t size


cdef struct Place:
    # Where a word stands after the beginning of what has not been consumed.
    Py_ssize_t at
    Py_ssize_t size


cdef const Spec *find(const Arg *args, Py_ssize_t count) noexcept nogil:
    """The plain command that these words are, or NULL: then Python knows what they are."""
    cdef uint64_t name = name_word(args[0].at, min(args[0].size, 8)), name_end = end_word(args[0].at, args[0].size)
    cdef int i
    for i in range(spec_count):
        if specs[i].name == name and specs[i].name_end == name_end and specs[i].name_bytes == args[0].size:
            if specs[i].shape == ARGS:
                return &specs[i] if count == specs[i].arity or 0 < -specs[i].arity <= count else NULL
            if specs[i].shape == KEY:
                return &specs[i] if count == 2 else NULL
            if specs[i].shape == KEY_VALUE:
                return &specs[i] if count == 3 else NULL
            if specs[i].shape == KEYS:
                return &specs[i] if count >= 2 else NULL
            return &specs[i] if count >= 3 and count % 2 == 1 else NULL
    return NULL


cdef inline bint says(Arg arg, const char *name, Py_ssize_t size) noexcept nogil:
    """Is this the name, in any case?"""
    return arg.size == size and name_word(arg.at, size) == name_word(<const unsigned char *>name, size)


cdef struct Timed:
    # A SET with an expiry time, in place.
    Arg key
    Arg value
    int64_t number
    uint8_t how
    uint8_t condition


cdef inline uint8_t condition(Arg arg) noexcept nogil:
    return FORM_NX if says(arg, "nx", 2) else FORM_XX if says(arg, "xx", 2) else 0


cdef bint read_timed(const Arg *args, Py_ssize_t count, Timed *timed) noexcept nogil:
    """Is this SETEX, PSETEX, or SET with one expiry option and at most NX or XX, and is its number right?"""
    cdef int64_t unit_ms = 1
    cdef Arg number
    timed.key = args[1]
    timed.condition = 0
    if 5 <= count <= 6 and says(args[0], "set", 3):
        timed.value = args[2]
        args += 3
        if count == 6:
            timed.condition = condition(args[0]) or condition(args[2])
            if not timed.condition:
                return False
            if condition(args[0]):
                args += 1
        if says(args[0], "ex", 2) or says(args[0], "exat", 4):
            unit_ms = 1000
        elif not says(args[0], "px", 2) and not says(args[0], "pxat", 4):
            return False
        timed.how = FORM_SET if args[0].size == 2 else FORM_AT
        number = args[1]
    elif count == 4 and says(args[0], "setex", 5):
        unit_ms = 1000
        timed.how = FORM_SETEX
        timed.value, number = args[3], args[2]
    elif count == 4 and says(args[0], "psetex", 6):
        timed.how = FORM_PSETEX
        timed.value, number = args[3], args[2]
    else:
        return False
    if not parse_i64(<const char *>number.at, number.size, &timed.number) or timed.number <= 0:
        return False
    if timed.number > <int64_t>(<uint64_t>-1 >> 1) // unit_ms:
        return False
    timed.number *= unit_ms
    return True


# --------------------------------------------------------------------------------------------------------- the parser


cdef enum:
    DONE
    MORE
    WRONG


cdef class Parser:
    """The compiled version of `epaxos.kv.parse.resp.PyParser`."""

    cdef bytes secret_bytes
    cdef const unsigned char *secret
    cdef Buffer buffer
    cdef Py_ssize_t at
    cdef Py_ssize_t looked
    cdef Buffer places
    cdef int64_t announced
    cdef bint begun
    cdef object oversized
    cdef int64_t args_left
    cdef int64_t bytes_left

    # During one call of `feed`: what there is, where the command at hand begins in it, and what is allowed.
    cdef const unsigned char *start
    cdef Py_ssize_t size
    cdef Py_ssize_t begin
    cdef object limits
    cdef int64_t key_limit
    cdef int64_t value_limit
    cdef int64_t bulk_limit
    cdef int64_t command_limit
    cdef int64_t packed_limit
    cdef int64_t packed_commands
    cdef bint stranger
    cdef bint subscribed
    cdef bint typed
    cdef list items
    cdef Buffer args
    cdef Buffer table
    cdef Buffer body
    cdef int64_t commands
    cdef bint paused

    def __cinit__(self):
        buffer_init(&self.buffer)
        buffer_init(&self.places)
        buffer_init(&self.args)
        buffer_init(&self.table)
        buffer_init(&self.body)

    def __init__(self, bytes secret not None):
        """See `PyParser.__init__`."""
        if PyBytes_GET_SIZE(secret) != 16:
            raise ValueError(f"the secret has {PyBytes_GET_SIZE(secret)} bytes, not 16")
        self.secret_bytes = secret
        self.secret = <const unsigned char *>PyBytes_AS_STRING(secret)

    def __dealloc__(self):
        buffer_free(&self.buffer)
        buffer_free(&self.places)
        self.forget()

    @property
    def held(self):
        """See `PyParser.held`."""
        return self.buffer.size

    def feed(self, bytes data not None, limits):
        """See `PyParser.feed`."""
        cdef bint direct = self.buffer.size == 0
        if not direct:
            buffer_append(&self.buffer, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))
        self.start = <const unsigned char *>PyBytes_AS_STRING(data) if direct else self.buffer.data
        self.size = PyBytes_GET_SIZE(data) if direct else <Py_ssize_t>self.buffer.size
        self.begin = 0
        self.limit(limits)
        self.items = []
        try:
            self.parse_all()
            self.hold(direct)
            return self.items
        finally:
            self.items = None
            self.forget()

    cdef int limit(self, limits) except -1:
        """What is allowed in this call."""
        if limits is self.limits:
            return 0
        self.limits = limits
        self.key_limit = limits.key_bytes
        self.value_limit = limits.value_bytes
        self.packed_limit = limits.packed_bytes
        self.packed_commands = limits.packed_commands
        self.stranger = limits.stranger
        self.subscribed = limits.subscribed
        self.typed = limits.dialect == 3
        self.bulk_limit = pure.bulk_bytes(limits)
        self.command_limit = pure.command_bytes(limits)
        return 0

    cdef int hold(self, bint direct) except -1:
        """Keep what was not consumed; without any, not even room for it."""
        cdef Py_ssize_t left = self.size - self.begin
        if direct:
            buffer_append(&self.buffer, self.start + self.begin, left)
        elif self.begin:
            memmove(self.buffer.data, self.buffer.data + self.begin, left)
            self.buffer.size = left
        if not left:
            buffer_free(&self.buffer)
            buffer_free(&self.places)
        self.at -= self.begin
        self.looked -= self.begin
        return 0

    cdef void forget(self) noexcept:
        """Give the memory back that one call needs."""
        buffer_free(&self.args)
        buffer_free(&self.table)
        buffer_free(&self.body)
        self.commands = 0

    cdef int parse_all(self) except -1:
        """Parse until the end, a partial command, or a breach of the protocol."""
        cdef int step = DONE
        self.paused = False
        while step == DONE and self.begin < self.size and not self.paused:
            if self.oversized is not None:
                step = self.pass_over()
            else:
                step = self.multibulk() if self.start[self.begin] == c"*" else self.inline()
        return self.flush()

    cdef int wrong(self, item) except -1:
        """The client broke the protocol: this is the last item."""
        self.flush()
        self.items.append(item)
        return WRONG

    cdef void consumed(self, Py_ssize_t at) noexcept:
        """The command at hand ended there."""
        self.begin = self.at = at
        self.begun = False
        self.places.size = 0

    cdef Py_ssize_t end_of_line(self, char mark) noexcept:
        """Where the line at hand ends; negative when that is not there yet."""
        cdef Py_ssize_t limit = min(self.size, self.at + LINE_BYTES + 1), first = max(self.at, self.looked)
        cdef const unsigned char *end = NULL
        cdef Py_ssize_t near = min(limit, first + SHORT_LINE_BYTES)
        while first < near:
            if self.start[first] == <unsigned char>mark:
                self.looked = first
                return first
            first += 1
        if first < limit:
            end = <const unsigned char *>memchr(self.start + first, mark, limit - first)
        self.looked = limit if end == NULL else end - self.start
        return -1 if end == NULL else self.looked

    cdef int inline(self) except -1:
        cdef Py_ssize_t end = self.end_of_line(c"\n"), size
        if end < 0:
            if self.size - self.at > LINE_BYTES:
                return self.wrong(pure.broken(b"too big inline request"))
            return MORE
        size = end - self.at
        if size and self.start[end - 1] == c"\r":
            size -= 1
        args = split_inline(PyBytes_FromStringAndSize(<const char *>self.start + self.at, size))
        if args is None:
            return self.wrong(pure.broken(b"unbalanced quotes in request"))
        self.consumed(end + 1)
        if args:
            self.plan(args)
        return DONE

    cdef int multibulk(self) except -1:
        cdef Py_ssize_t next_
        cdef int64_t size = 0
        cdef Place *place
        cdef int step
        if not self.begun:
            step = self.length(&next_, &self.announced, b"too big mbulk count string", b"invalid multibulk length")
            if step != DONE:
                return step
            if self.announced > MAX_ARGS:
                return self.wrong(pure.broken(b"invalid multibulk length"))
            if self.stranger and self.announced > STRANGER_ARGS:
                return self.wrong(pure.broken(b"unauthenticated multibulk length"))
            self.at = next_
            self.begun = True
        while <int64_t>(self.places.size // sizeof(Place)) < self.announced:
            step = self.bulk(&next_, &size)
            if step != DONE:
                return step
            if size > self.bulk_limit or next_ + size + 2 - self.begin > self.command_limit:
                name, place = b"", <Place *>self.places.data
                if self.places.size:
                    name = PyBytes_FromStringAndSize(<const char *>self.start + self.begin + place.at, place.size)
                self.oversized = pure.oversized(name, size, self.limits)
                self.args_left = self.announced - self.places.size // sizeof(Place) - 1
                self.bytes_left = size + 2
                self.at = next_
                self.places.size = 0
                return self.pass_over()
            if next_ + size + 2 > self.size:
                return MORE
            place = <Place *>buffer_extend(&self.places, sizeof(Place))
            place.at = next_ - self.begin
            place.size = size
            self.at = next_ + size + 2
        self.command()
        return DONE

    cdef int pass_over(self) except -1:
        """See `PyParser._pass_over`."""
        cdef Py_ssize_t next_
        cdef int64_t size = 0, dropped
        cdef int step
        cdef object reply
        while True:
            dropped = min(self.bytes_left, <int64_t>(self.size - self.at))
            self.at += dropped
            self.bytes_left -= dropped
            self.begin = self.at
            if self.bytes_left:
                return MORE
            if not self.args_left:
                reply, self.oversized = self.oversized, None
                self.consumed(self.at)
                self.flush()
                self.items.append(reply)
                return DONE
            step = self.bulk(&next_, &size)
            if step != DONE:
                return step
            self.args_left -= 1
            self.bytes_left = size + 2
            self.at = next_

    cdef int bulk(self, Py_ssize_t *next_, int64_t *size) except -1:
        """See `PyParser._bulk`."""
        cdef int step = self.length(next_, size, b"too big bulk count string", b"invalid bulk length")
        if step != DONE:
            return step
        if size[0] < 0 or size[0] > MAX_BULK_BYTES:
            return self.wrong(pure.broken(b"invalid bulk length"))
        if self.stranger and size[0] > STRANGER_BULK_BYTES:
            return self.wrong(pure.broken(b"unauthenticated bulk length"))
        return DONE

    cdef int length(self, Py_ssize_t *next_, int64_t *value, bytes too_big, bytes invalid) except -1:
        """The length in the line at hand: of the array, or of a bulk string (then its first byte is checked)."""
        cdef Py_ssize_t end = self.end_of_line(c"\r")
        cdef const unsigned char *line = self.start + self.at
        if end < 0:
            if self.size - self.at > LINE_BYTES:
                return self.wrong(pure.broken(too_big))
            return MORE
        if end + 2 > self.size:
            return MORE
        if self.begun and line[0] != c"$":
            return self.wrong(pure.broken(b"expected '$', got '%c'" % line[0]))
        if not parse_i64(<const char *>line + 1, end - self.at - 1, value):
            return self.wrong(pure.broken(invalid))
        next_[0] = end + 2
        return DONE

    # ------------------------------------------------------------------------------------------------------ commands

    cdef int command(self) except -1:
        """The command at hand is complete."""
        cdef Py_ssize_t count = self.places.size // sizeof(Place), i
        cdef const Place *places = <const Place *>self.places.data
        cdef const unsigned char *base = self.start + self.begin
        cdef Arg *args
        cdef const Spec *spec
        cdef Timed timed
        self.consumed(self.at)
        if count == 0:
            return 0
        self.args.size = 0
        args = <Arg *>buffer_extend(&self.args, count * sizeof(Arg))
        for i in range(count):
            args[i] = Arg(base + places[i].at, places[i].size)
        spec = NULL if self.subscribed else find(args, count)
        if spec != NULL and self.pack(spec, args + 1, count - 1):
            return 0
        if not self.subscribed and count > 1 and read_timed(args, count, &timed) and self.pack_timed(&timed):
            return 0
        self.plan([PyBytes_FromStringAndSize(<const char *>args[i].at, args[i].size) for i in range(count)])
        return 0

    cdef int plan(self, list args) except -1:
        """Have Python decide what these words are."""
        cdef object outcome = commands.plan(args, self.limits)
        cdef bytes key, payload
        cdef uint8_t cont = 0
        if type(outcome) is not tuple:
            self.flush()
            self.items.append(outcome)
            self.paused = pure.halts(outcome)
            return 0
        self.room_for(len(outcome), commands.packed_bytes(outcome))
        for op, flags, key, payload in outcome:
            self.entry(
                op,
                <uint8_t>(flags | cont),
                Arg(<const unsigned char *>PyBytes_AS_STRING(key), len(key)),
                Arg(<const unsigned char *>PyBytes_AS_STRING(payload), len(payload)),
            )
            cont = CONT
        return self.count()

    cdef bint pack(self, const Spec *spec, const Arg *args, Py_ssize_t count) except -1:
        """Pack a plain command; False, and nothing done, when it exceeds a bound."""
        cdef bint paired = spec.shape in (KEY_VALUE, PAIRS)
        cdef Py_ssize_t entries = count // 2 if paired else count, i
        cdef int64_t size = PACKED_HEADER + entries * <int64_t>ENTRY
        cdef Arg constant = Arg(&spec.constant[0], spec.constant_bytes)
        cdef Arg key, payload = constant
        if spec.shape == ARGS:
            return self.pack_args(spec.op, spec.flags | (TYPED if spec.typed and self.typed else 0), args, count)
        for i in range(entries):
            key = args[2 * i] if paired else args[i]
            if paired:
                payload = args[2 * i + 1]
            if key.size > self.key_limit or payload.size > self.value_limit:
                return False
            size += key.size + payload.size
        if entries > MAX_ENTRIES or size > self.packed_limit:
            return False
        self.room_for(entries, size - PACKED_HEADER)
        for i in range(entries):
            key = args[2 * i] if paired else args[i]
            if paired:
                payload = args[2 * i + 1]
            self.entry(spec.op, <uint8_t>(spec.flags | CONT if i else spec.flags), key, payload)
        self.count()
        return True

    cdef bint pack_timed(self, const Timed *timed) except -1:
        """Pack a SET with an expiry time, as `encode._ending` does; False, and nothing done, when it exceeds a
        bound."""
        cdef unsigned char form[FORM_BYTES]
        cdef Arg args[3]
        form[0], form[1] = timed.condition, timed.how
        memcpy(&form[2], &timed.number, sizeof(int64_t))
        args[0], args[1], args[2] = timed.key, timed.value, Arg(&form[0], FORM_BYTES)
        return self.pack_args(SETEX, 0, args, 3)

    cdef bint pack_args(self, uint8_t op, uint8_t flags, const Arg *args, Py_ssize_t count) except -1:
        """Pack a key and its arguments; False, and nothing done, when they exceed a bound."""
        cdef int64_t size = 0
        cdef Py_ssize_t i
        for i in range(1, count):
            size += 4 + args[i].size
        if args[0].size > self.key_limit or size > self.value_limit:
            return False
        if PACKED_HEADER + ENTRY + args[0].size + size > self.packed_limit:
            return False
        self.room_for(1, ENTRY + args[0].size + size)
        self.entry(op, flags, args[0], Arg(args[0].at, 0))  # memcpy takes no NULL, even for 0 bytes
        for i in range(1, count):
            store_u32(buffer_extend(&self.body, 4), <uint32_t>args[i].size)
            buffer_append(&self.body, args[i].at, args[i].size)
        self.count()
        return True

    # ---------------------------------------------------------------------------------------------------------- runs

    cdef int room_for(self, int64_t entries, int64_t size) except -1:
        """Close the packed buffer at hand if so many entries, of so many bytes with their bodies, would not fit it."""
        cdef int64_t held = <int64_t>(self.table.size + self.body.size)
        if PACKED_HEADER + held + size > self.packed_limit or <int64_t>self.table.size // ENTRY + entries > MAX_ENTRIES:
            return self.flush()
        return 0

    cdef inline int entry(self, uint8_t op, uint8_t flags, Arg key, Arg payload) except -1:
        cdef Entry *entry = <Entry *>buffer_extend(&self.table, ENTRY)
        entry.key_hash = 0 if flags & WHOLE else siphash(self.secret, key.at, key.size)
        entry.offset = <uint32_t>self.body.size
        entry.key_bytes = <uint16_t>key.size
        entry.op = op
        entry.flags = flags
        cdef unsigned char *to = buffer_extend(&self.body, key.size + payload.size)
        memcpy(to, key.at, key.size)
        memcpy(to + key.size, payload.at, payload.size)
        return 0

    cdef inline int count(self) except -1:
        """One more command is in the packed buffer."""
        self.commands += 1
        return self.flush() if self.commands == self.packed_commands else 0

    cdef int flush(self) except -1:
        """Close the packed buffer at hand."""
        if not self.commands:
            return 0
        cdef bytes packed = PyBytes_FromStringAndSize(NULL, PACKED_HEADER + self.table.size + self.body.size)
        cdef unsigned char *to = <unsigned char *>PyBytes_AS_STRING(packed)
        store_u32(to, <uint32_t>(self.table.size // ENTRY))
        store_u32(to + 4, <uint32_t>self.body.size)
        memcpy(to + PACKED_HEADER, self.table.data, self.table.size)
        memcpy(to + PACKED_HEADER + self.table.size, self.body.data, self.body.size)
        self.items.append(new_tuple(Packed, (packed, self.commands)))
        self.table.size = self.body.size = 0
        self.commands = 0
        return 0
