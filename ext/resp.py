# cython: boundscheck=False, wraparound=False, cdivision=True, infer_types=True
"""The parser of the Redis protocol: bytes in, packed commands and other items out.

A parser keeps an incomplete command and continues where it stopped, so it looks at no byte twice. Of a command over a
limit it drops the bytes as they arrive, and refuses the command at its end. So its memory is bounded, the client can
read the reason, and the connection continues. `epaxos/kv/parse/resp.py` has the limits and the words of the refusals.

Plain commands (by `Shape`) and a SET with an expiry time are packed from where they stand, without a Python object.
`plan` decides about all others, and about everything that is wrong.
"""

from typing import Any

import cython

from epaxos import command
from epaxos._ext.packing import check_secret
from epaxos.kv.commands import expiry
from epaxos.kv.commands.operations import TYPED
from epaxos.kv.commands.registry import ONE
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.keyspace.numbers import parse_i64
from epaxos.kv.parse import resp
from epaxos.kv.parse.command_table import TABLE, Shape, Spec
from epaxos.kv.parse.commands import packed_bytes, plan
from epaxos.kv.parse.inline import split_inline
from epaxos.kv.parse.items import Item, Packed, ParseLimits, Refused

if cython.compiled:
    from cython.cimports.epaxos._ext.packing import siphash
    from cython.cimports.epaxos._ext.raw import Octets, blank, copy, cut, load, named, octets, sealed, ssize, store, u64
else:
    from epaxos._ext.packing import siphash
    from epaxos._ext.raw import Octets, blank, copy, cut, load, named, octets, sealed, ssize, store, u64

HEADER_BYTES = cython.declare(ssize, command.PACKED_HEADER.size)
ENTRY_BYTES = cython.declare(ssize, command.ENTRY.size)
CONT = cython.declare(ssize, command.CONT)
WHOLE = cython.declare(ssize, command.WHOLE)
MAX_ENTRIES = cython.declare(ssize, command.MAX_ENTRIES)
LINE_BYTES = cython.declare(ssize, resp.LINE_BYTES)
MAX_ARGS = cython.declare(ssize, resp.MAX_ARGS)
MAX_BULK_BYTES = cython.declare(ssize, resp.MAX_BULK_BYTES)
STRANGER_ARGS = cython.declare(ssize, resp.STRANGER_ARGS)
STRANGER_BULK_BYTES = cython.declare(ssize, resp.STRANGER_BULK_BYTES)

SETEX = cython.declare(ssize, Op.SETEX)
FORM_BYTES = cython.declare(ssize, expiry.SET_FORM.size)
FORM_NX = cython.declare(ssize, expiry.NX)
FORM_XX = cython.declare(ssize, expiry.XX)
FORM_SET = cython.declare(ssize, expiry.SET_NAMES.index(b"set"))
FORM_SETEX = cython.declare(ssize, expiry.SET_NAMES.index(b"setex"))
FORM_PSETEX = cython.declare(ssize, expiry.SET_NAMES.index(b"psetex"))
FORM_AT = cython.declare(ssize, expiry.AT)


@cython.final
@cython.no_gc
@cython.cclass
class _Buffer:
    """Bytes that grow at their end. It has no memory while it is unused, since most connections are idle."""

    memory: Any
    data: Octets
    size: ssize
    room: ssize

    def __init__(self) -> None:
        self.free()

    @cython.cfunc
    def free(self) -> None:
        self.memory = None
        self.data = octets(b"")
        self.size = self.room = 0

    @cython.cfunc
    @cython.exceptval(-1)
    def extend(self, size: ssize) -> ssize:
        """Add so many bytes, and return where they begin. `data` may move."""
        if self.size + size > self.room:
            self.reserve(2 * self.size + size + 256)
        self.size += size
        return self.size - size

    @cython.cfunc
    def reserve(self, room: ssize) -> None:
        """Move the bytes to memory of this size."""
        memory = blank(room)
        copy(octets(memory), 0, self.data, 0, self.size)
        self.memory = memory
        self.data = octets(memory)
        self.room = room


@cython.final
@cython.no_gc
@cython.cclass
class _Packer:
    """Gathers consecutive replicated commands into packed buffers, between the other items."""

    secret: bytes
    most_bytes: ssize  # of a packed buffer
    most_commands: ssize
    expected_bytes: ssize  # of all bodies, so that they are not moved while they grow
    items: list[Item]
    table: _Buffer
    body: _Buffer
    at: ssize  # the body is written up to here
    commands: ssize

    def __init__(self, secret: bytes) -> None:
        self.secret = secret
        self.items = []
        self.table = _Buffer()
        self.body = _Buffer()
        self.at = self.commands = 0

    @cython.cfunc
    @cython.exceptval(-1)
    def begin(self, entries: ssize, body_bytes: ssize) -> cython.bint:
        """Make room for a command, which `entry` and `write` must then fill. Return False if no buffer has room."""
        size: ssize = HEADER_BYTES + entries * ENTRY_BYTES + body_bytes
        if entries > MAX_ENTRIES or size > self.most_bytes:
            return False
        if (
            self.commands == self.most_commands
            or self.table.size + self.body.size + size > self.most_bytes
            or self.table.size > (MAX_ENTRIES - entries) * ENTRY_BYTES
        ):
            self.flush()
        if not self.body.room:
            self.body.reserve(self.expected_bytes)
        self.at = self.body.extend(body_bytes)
        self.commands += 1
        return True

    @cython.cfunc
    def entry(self, op: ssize, flags: ssize, source: Octets, at: ssize, size: ssize) -> None:
        """Add an entry with this key. What is written next is its payload."""
        place: ssize = self.table.extend(ENTRY_BYTES)
        hash_: u64 = 0 if flags & WHOLE else siphash(octets(self.secret), source, at, size)
        store(self.table.data, place, 8, hash_)
        store(self.table.data, place + 8, 4, self.at)
        store(self.table.data, place + 12, 4, size | op << 16 | flags << 24)
        self.write(source, at, size)

    @cython.cfunc
    def write(self, source: Octets, at: ssize, size: ssize) -> None:
        copy(self.body.data, self.at, source, at, size)
        self.at += size

    @cython.cfunc
    def write_number(self, size: ssize, number: u64) -> None:
        store(self.body.data, self.at, size, number)
        self.at += size

    @cython.cfunc
    def add(self, item: Item) -> None:
        """Add an item that is not replicated."""
        self.flush()
        self.items.append(item)

    @cython.cfunc
    def flush(self) -> None:
        """Close the current packed buffer."""
        if not self.commands:
            return
        packed = blank(HEADER_BYTES + self.table.size + self.body.size)
        target: Octets = octets(packed)
        store(target, 0, 4, self.table.size // ENTRY_BYTES)
        store(target, 4, 4, self.body.size)
        copy(target, HEADER_BYTES, self.table.data, 0, self.table.size)
        copy(target, HEADER_BYTES + self.table.size, self.body.data, 0, self.body.size)
        self.items.append(named(Packed, (sealed(packed), self.commands)))
        self.table.size = self.body.size = self.commands = 0

    @cython.cfunc
    def reset(self) -> None:
        """Forget the items, and give the memory back."""
        self.items = []
        self.table.free()
        self.body.free()
        self.commands = 0


# ----------------------------------------------------------------------------------------- the table of plain commands


@cython.final
@cython.cclass
class _Plain:
    """A row of the table of commands, with C's integers."""

    name: bytes
    op: ssize
    flags: ssize
    resp3_flags: ssize
    arity: ssize
    has_args: cython.bint  # one key, and all other words in its payload
    has_values: cython.bint  # each key is followed by its payload
    payload: bytes  # of each key otherwise
    other: _Plain | None  # the next row in its bucket

    def __init__(self, name: bytes, spec: Spec, other: _Plain | None) -> None:
        self.name = name
        self.op = spec.op
        self.flags = spec.entry_flags
        self.resp3_flags = spec.entry_flags | (TYPED if spec.typed else 0)
        self.arity = {Shape.KEY: 2, Shape.KEY_VALUE: 3}.get(spec.shape, spec.arity)  # options go to `plan`
        self.has_args = spec.shape is Shape.ARGS
        self.has_values = spec.shape in (Shape.KEY_VALUE, Shape.PAIRS)
        self.payload = spec.payload
        self.other = other


@cython.cfunc
def _bucket(first_letter: ssize, size: ssize) -> ssize:
    """Return the bucket of a name, whatever its case."""
    return first_letter & 31 | (size & 7) << 5


def _plain_commands() -> list[_Plain | None]:
    buckets: list[_Plain | None] = [None] * 256
    shapes = Shape.KEY, Shape.KEY_VALUE, Shape.KEYS, Shape.PAIRS
    for name, spec in TABLE.items():
        is_plain = spec.shape in shapes or (spec.shape is Shape.ARGS and spec.keys == ONE)
        if is_plain and not spec.subcommands and name.isalpha():
            bucket = _bucket(name[0], len(name))
            buckets[bucket] = _Plain(name, spec, buckets[bucket])
    return buckets


_PLAIN = cython.declare(list[Any], _plain_commands())

# --------------------------------------------------------------------------------------------------------- the parser


@cython.final
@cython.cclass
class Parser:
    """The parser of one connection."""

    _packer: _Packer
    _held: bytearray  # the bytes that are not in an item yet
    _at: ssize  # the current command is parsed up to here
    _looked: ssize  # the current line has no end up to here
    _is_begun: cython.bint  # the current command has announced its words
    _announced: ssize
    _places: _Buffer  # for each of its words so far: u32 position after `_begin`, u32 length
    _oversized: Refused | None  # its reply if it exceeds a limit
    _args_left: ssize  # the words after the current one that such a command still has
    _bytes_left: ssize  # the bytes that its current word still has

    _limits: Any  # the last `ParseLimits`, and the same as C's integers
    _key_bytes: ssize
    _value_bytes: ssize
    _bulk_bytes: ssize
    _command_bytes: ssize
    _is_stranger: cython.bint
    _is_subscribed: cython.bint
    _is_resp3: cython.bint

    # During one call of `feed`:
    _source: Any  # the held bytes, or the new ones if none were held
    _text: Octets
    _size: ssize
    _begin: ssize  # of the current command
    _number: ssize  # in the last line that `_read_length` has read
    _next: ssize  # the position after that line

    def __init__(self, secret: bytes) -> None:
        """`secret` keys the hash of keys. Raises as `check_secret`."""
        check_secret(secret)
        self._packer = _Packer(secret)
        self._held = bytearray()
        self._at = self._looked = 0
        self._is_begun = False
        self._places = _Buffer()
        self._oversized = self._limits = None

    @property
    def held(self) -> int:
        """The number of bytes that are not in an item yet."""
        return len(self._held)

    def feed(self, data: bytes, limits: ParseLimits) -> list[Item]:
        """Take bytes and return the items that are complete, up to a breach of the protocol.

        The last item may be one that `halts`. Call this again for the rest, with the limits that hold then.
        """
        if limits is not self._limits:
            self._limit(limits)
        self._source = data
        if self._held:
            self._held += data
            self._source = self._held
        self._text = octets(self._source)
        self._size = self._packer.expected_bytes = len(self._source)
        self._begin = 0
        try:
            while self._begin < self._size and self._step():
                pass
            self._packer.flush()
            self._hold(data)
            return self._packer.items
        finally:
            self._packer.reset()
            self._source = None
            self._text = octets(b"")

    @cython.cfunc
    def _limit(self, limits: ParseLimits) -> None:
        self._key_bytes = limits.key_bytes
        self._value_bytes = limits.value_bytes
        self._bulk_bytes = resp.bulk_bytes(limits)
        self._command_bytes = resp.command_bytes(limits)
        self._is_stranger = limits.stranger
        self._is_subscribed = limits.subscribed
        self._is_resp3 = limits.dialect == 3
        self._packer.most_bytes = limits.packed_bytes
        self._packer.most_commands = limits.packed_commands
        self._limits = limits

    @cython.cfunc
    def _hold(self, data: bytes) -> None:
        """Keep the bytes from the current command on."""
        if self._held:
            del self._held[: self._begin]
        elif self._begin < self._size:
            self._held += memoryview(data)[self._begin :]
        if not self._held:
            self._places.free()
        self._at -= self._begin
        self._looked = max(self._looked - self._begin, 0)

    # Framing. Its methods return True if parsing goes on, and False after a breach, a halt, or the last byte.

    @cython.cfunc
    @cython.exceptval(-1)
    def _step(self) -> cython.bint:
        if self._oversized is not None:
            return self._pass_over()
        return self._multibulk() if self._text[self._begin] == ord("*") else self._inline()

    @cython.cfunc
    @cython.exceptval(-1)
    def _inline(self) -> cython.bint:
        """Parse a command that is one line."""
        end: ssize = self._find(ord("\n"))
        if end < 0:
            return self._await_line(b"too big inline request")
        args = split_inline(cut(self._text, self._at, end - self._at).removesuffix(b"\r"))
        if args is None:
            return self._break(b"unbalanced quotes in request")
        self._begin = self._at = end + 1
        return self._plan(args) if args else True

    @cython.cfunc
    @cython.exceptval(-1)
    def _multibulk(self) -> cython.bint:
        """Parse a command that is an array of bulk strings."""
        if not self._is_begun and not self._read_count():
            return False
        count: ssize = self._places.size // 8
        while count < self._announced:
            if not self._read_bulk():
                return False
            end: ssize = self._next + self._number + 2
            if self._number > self._bulk_bytes or end - self._begin > self._command_bytes:
                self._oversized = resp.oversized(self._word(0) if count else b"", self._number, self._limits)
                self._args_left = self._announced - count - 1
                self._bytes_left = self._number + 2
                self._at = self._next
                return self._pass_over()
            if end > self._size:
                return False
            place: ssize = self._places.extend(8)
            store(self._places.data, place, 4, self._next - self._begin)
            store(self._places.data, place + 4, 4, self._number)
            self._at = end
            count += 1
        goes_on: cython.bint = True
        if count and not self._pack_in_place(count):
            goes_on = self._plan([self._word(i) for i in range(count)])
        self._begin = self._at
        self._is_begun = False
        return goes_on

    @cython.cfunc
    @cython.exceptval(-1)
    def _pass_over(self) -> cython.bint:
        """Drop the bytes of a command that exceeds a limit, and refuse the command at its end."""
        assert self._oversized is not None
        while True:
            dropped: ssize = min(self._bytes_left, self._size - self._at)
            self._begin = self._at = self._at + dropped
            self._bytes_left -= dropped
            if self._bytes_left:
                return False
            if not self._args_left:
                self._packer.add(self._oversized)
                self._oversized = None
                self._is_begun = False
                return True
            if not self._read_bulk():
                return False
            self._args_left -= 1
            self._bytes_left = self._number + 2
            self._at = self._next

    @cython.cfunc
    @cython.exceptval(-1)
    def _read_count(self) -> cython.bint:
        """Begin a command with the line that has the number of its words."""
        if not self._read_length(b"too big mbulk count string", b"invalid multibulk length"):
            return False
        if self._number > MAX_ARGS:
            return self._break(b"invalid multibulk length")
        if self._is_stranger and self._number > STRANGER_ARGS:
            return self._break(b"unauthenticated multibulk length")
        self._is_begun = True
        self._announced = self._number
        self._places.size = 0
        self._at = self._next
        return True

    @cython.cfunc
    @cython.exceptval(-1)
    def _read_bulk(self) -> cython.bint:
        """Read the line that has the length of a word."""
        if not self._read_length(b"too big bulk count string", b"invalid bulk length"):
            return False
        if not 0 <= self._number <= MAX_BULK_BYTES:
            return self._break(b"invalid bulk length")
        if self._is_stranger and self._number > STRANGER_BULK_BYTES:
            return self._break(b"unauthenticated bulk length")
        return True

    @cython.cfunc
    @cython.exceptval(-1)
    def _read_length(self, too_big: bytes, invalid: bytes) -> cython.bint:
        """Set `_number` and `_next`. As in Redis, a line ends with a carriage return and any one byte."""
        end: ssize = self._find(ord("\r"))
        if end < 0:
            return self._await_line(too_big)
        if end + 2 > self._size:
            return False
        if self._is_begun and self._text[self._at] != ord("$"):
            return self._break(b"expected '$', got '%c'" % self._text[self._at])
        self._next = end + 2
        self._number = self._positive(self._at + 1, end - self._at - 1)
        if not self._number:
            number = parse_i64(cut(self._text, self._at + 1, end - self._at - 1))
            if number is None:
                return self._break(invalid)
            self._number = number
        return True

    @cython.cfunc
    @cython.exceptval(-2)
    def _find(self, mark: ssize) -> ssize:
        """Return the position of the end of the current line, or -1 if it has not arrived."""
        limit: ssize = min(self._size, self._at + LINE_BYTES + 1)
        first: ssize = max(self._at, self._looked)
        for end in range(first, min(limit, first + 8)):  # a length is too short for a call
            if self._text[end] == mark:
                return end
        found: ssize = self._source.find(mark, first, limit)
        self._looked = limit if found < 0 else found
        return found

    @cython.cfunc
    @cython.exceptval(-1)
    def _await_line(self, too_big: bytes) -> cython.bint:
        return self._break(too_big) if self._size - self._at > LINE_BYTES else False

    @cython.cfunc
    @cython.exceptval(-1)
    def _break(self, why: bytes) -> cython.bint:
        self._packer.add(resp.broken(why))
        return False

    # The words of a complete command.

    @cython.cfunc
    @cython.exceptval(check=False)
    def _start(self, word: ssize) -> ssize:
        return self._begin + load(self._places.data, 8 * word, 4)

    @cython.cfunc
    @cython.exceptval(check=False)
    def _length(self, word: ssize) -> ssize:
        return load(self._places.data, 8 * word + 4, 4)

    @cython.cfunc
    def _word(self, word: ssize) -> bytes:
        return cut(self._text, self._start(word), self._length(word))

    @cython.cfunc
    @cython.exceptval(-1)
    def _says(self, word: ssize, name: bytes) -> cython.bint:
        """True if the word is this name of small letters, in any case."""
        if self._length(word) != len(name):
            return False
        start: ssize = self._start(word)
        letters: Octets = octets(name)
        i: ssize = 0
        while i < len(name) and self._text[start + i] | 0x20 == letters[i]:
            i += 1
        return i == len(name)

    @cython.cfunc
    @cython.exceptval(check=False)
    def _positive(self, at: ssize, size: ssize) -> ssize:
        """Return the number in up to 15 digits without a leading zero, or 0 for any other bytes."""
        if not 0 < size <= 15 or self._text[at] == ord("0"):
            return 0
        number: ssize = 0
        for i in range(at, at + size):
            if not ord("0") <= self._text[i] <= ord("9"):
                return 0
            number = 10 * number + self._text[i] - ord("0")
        return number

    # Packing. A method `_pack_…` returns False, and has done nothing, if it leaves the command to `_plan`.

    @cython.cfunc
    @cython.exceptval(-1)
    def _plan(self, args: list[bytes]) -> cython.bint:
        """Add whatever these words are. Return False if that `halts`."""
        outcome: Any = plan(args, self._limits)
        if type(outcome) is not tuple:
            self._packer.add(outcome)
            return not resp.halts(outcome)
        entries: ssize = len(outcome)
        has_room = self._packer.begin(entries, packed_bytes(outcome) - entries * ENTRY_BYTES)
        if not has_room:
            raise AssertionError("`plan` refuses a command that fits no packed buffer")
        key: bytes
        payload: bytes
        cont: ssize = 0
        for op, flags, key, payload in outcome:
            self._packer.entry(op, flags | cont, octets(key), 0, len(key))
            self._packer.write(octets(payload), 0, len(payload))
            cont = CONT
        return True

    @cython.cfunc
    @cython.exceptval(-1)
    def _pack_in_place(self, count: ssize) -> cython.bint:
        if self._is_subscribed:
            return False
        plain: _Plain | None = _PLAIN[_bucket(self._text[self._start(0)], self._length(0))]
        while plain is not None and not self._says(0, plain.name):
            plain = plain.other
        if plain is None or not (count == plain.arity or 0 < -plain.arity <= count):
            return self._pack_timed(count)
        flags: ssize = plain.resp3_flags if self._is_resp3 else plain.flags
        return self._pack_args(plain.op, flags, count) if plain.has_args else self._pack_keys(plain, flags, count)

    @cython.cfunc
    @cython.exceptval(-1)
    def _pack_keys(self, plain: _Plain, flags: ssize, count: ssize) -> cython.bint:
        """Pack an entry for each key."""
        if plain.has_values and count % 2 == 0:
            return False
        entries: ssize = count // 2 if plain.has_values else count - 1
        step: ssize = 2 if plain.has_values else 1
        body_bytes: ssize = 0
        for i in range(entries):
            key: ssize = 1 + i * step
            payload_bytes: ssize = self._length(key + 1) if plain.has_values else len(plain.payload)
            if self._length(key) > self._key_bytes or payload_bytes > self._value_bytes:
                return False
            body_bytes += self._length(key) + payload_bytes
        if not self._packer.begin(entries, body_bytes):
            return False
        for i in range(entries):
            key = 1 + i * step
            self._packer.entry(plain.op, flags | CONT if i else flags, self._text, self._start(key), self._length(key))
            if plain.has_values:
                self._packer.write(self._text, self._start(key + 1), self._length(key + 1))
            else:
                self._packer.write(octets(plain.payload), 0, len(plain.payload))
        return True

    @cython.cfunc
    @cython.exceptval(-1)
    def _pack_args(self, op: ssize, flags: ssize, count: ssize) -> cython.bint:
        """Pack one key, with the other words as `pack_args` joins them."""
        payload_bytes: ssize = 0
        for word in range(2, count):
            payload_bytes += 4 + self._length(word)
        if not self._pack_key(op, flags, payload_bytes):
            return False
        for word in range(2, count):
            self._write_arg(word)
        return True

    @cython.cfunc
    @cython.exceptval(-1)
    def _pack_timed(self, count: ssize) -> cython.bint:
        """Pack SETEX, PSETEX, or SET with one expiry time and at most NX or XX."""
        if count == 4 and self._says(0, b"setex"):
            return self._pack_until(3, 2, 1000, FORM_SETEX, 0)
        if count == 4 and self._says(0, b"psetex"):
            return self._pack_until(3, 2, 1, FORM_PSETEX, 0)
        if not 5 <= count <= 6 or not self._says(0, b"set"):
            return False
        clock: ssize = 4 if count == 6 and self._condition(3) else 3
        condition: ssize = 0 if count == 5 else self._condition(3 if clock == 4 else 5)
        if count == 6 and not condition:
            return False
        how: ssize = FORM_SET if self._length(clock) == 2 else FORM_AT
        if self._says(clock, b"px") or self._says(clock, b"pxat"):
            return self._pack_until(2, clock + 1, 1, how, condition)
        if self._says(clock, b"ex") or self._says(clock, b"exat"):
            return self._pack_until(2, clock + 1, 1000, how, condition)
        return False

    @cython.cfunc
    @cython.exceptval(-1)
    def _condition(self, word: ssize) -> ssize:
        return FORM_NX if self._says(word, b"nx") else FORM_XX if self._says(word, b"xx") else 0

    @cython.cfunc
    @cython.exceptval(-1)
    def _pack_until(self, value: ssize, time: ssize, unit_ms: u64, how: ssize, condition: ssize) -> cython.bint:
        """Pack the words `value` and `time` as the operation `SETEX`, whose second argument is `expiry.SET_FORM`."""
        units: u64 = self._positive(self._start(time), self._length(time))
        if not units or not self._pack_key(SETEX, 0, 4 + self._length(value) + 4 + FORM_BYTES):
            return False
        self._write_arg(value)
        self._packer.write_number(4, FORM_BYTES)
        self._packer.write_number(1, condition)
        self._packer.write_number(1, how)
        self._packer.write_number(8, units * unit_ms)
        return True

    @cython.cfunc
    @cython.exceptval(-1)
    def _pack_key(self, op: ssize, flags: ssize, payload_bytes: ssize) -> cython.bint:
        """Begin a command whose only key is the word after its name. The caller writes the payload."""
        if self._length(1) > self._key_bytes or payload_bytes > self._value_bytes:
            return False
        if not self._packer.begin(1, self._length(1) + payload_bytes):
            return False
        self._packer.entry(op, flags, self._text, self._start(1), self._length(1))
        return True

    @cython.cfunc
    def _write_arg(self, word: ssize) -> None:
        self._packer.write_number(4, self._length(word))
        self._packer.write(self._text, self._start(word), self._length(word))
