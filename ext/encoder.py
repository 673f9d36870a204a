# cython: boundscheck=False, wraparound=False, cdivision=True, infer_types=True
"""The encoder of values. One pass gives the CBOR of a value and its digest.

The bytes keep the order of every dict. The digest ignores it, and that of sets and fields, since calls that commute
insert in different orders at different replicas. So equal values have equal digests, and may have different bytes.

The digest of a scalar is the length and the CRC-32 of its encoding. That of any other value is a sum of 64 bits over
its groups of items (`Form.width`), in which each group mixes its items in order. It is meant to find mistakes, and is
no defence against an attacker. Replicas compare it, so it never changes within a cluster version.
"""

import gc
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import cbor2
import cython

from epaxos.objects.encoding import type_forms
from epaxos.objects.encoding.type_forms import Field, Form
from epaxos.runtime.checksum import crc32

if cython.compiled:
    from cython.cimports.epaxos._ext.raw import (
        U64,
        Octets,
        ascii_octets,
        blank,
        copy,
        cut,
        fits_ssize,
        float_bits,
        is_ascii,
        load,
        octets,
        references,
        resize,
        sealed,
        ssize,
        u32,
        u64,
        view,
    )
else:
    from epaxos._ext.raw import (
        U64,
        Octets,
        ascii_octets,
        blank,
        copy,
        cut,
        fits_ssize,
        float_bits,
        is_ascii,
        load,
        octets,
        references,
        resize,
        sealed,
        ssize,
        u32,
        u64,
        view,
    )

TOO_DEEP = f"a value is nested more than {type_forms.DEPTH_MAX} levels deep, or contains itself"
PIECE_BYTES = 1 << 18
"""The size from which a `Spill` gets what is encoded so far."""
_LARGE_BYTES = 1 << 10
"""A value of this size that recurs is copied from its first encoding."""

DEPTH_MAX = cython.declare(ssize, type_forms.DEPTH_MAX)
REFERENCE = cython.declare(ssize, type_forms.REFERENCE)
BUILT_IN = cython.declare(ssize, type_forms.BUILT_IN)
# The references to an item that occurs once: its container's, and that of the loop over it.
HOLDERS = cython.declare(ssize, 2)

# The three upper bits of a CBOR head.
POSITIVE = cython.declare(ssize, 0x00)
NEGATIVE = cython.declare(ssize, 0x20)
BYTES = cython.declare(ssize, 0x40)
TEXT = cython.declare(ssize, 0x60)
ARRAY = cython.declare(ssize, 0x80)
MAP = cython.declare(ssize, 0xA0)
TAG = cython.declare(ssize, 0xC0)
SIMPLE = cython.declare(ssize, 0xE0)

Spill = Callable[[bytes], None]
"""Takes the next piece of a large encoding, which then never is in memory as a whole."""


class TooLarge(Exception):
    """An encoding has reached its limit."""


# ---------------------------------------------------------------------------------------------------------- the digest

LIST_SEED = cython.declare(u64, 0x9E3779B97F4A7C15)
MAP_SEED = cython.declare(u64, 0xC2B2AE3D27D4EB4F)
_MIXER = cython.declare(u64, 0xD6E8FEB86659FD93)
_CRC_ONES = cython.declare(u32, 0xFFFFFFFF)


def _crc_effects() -> bytes:
    """Return what each byte adds to a CRC if 0 to 7 further bytes follow it, as 8 tables of u32."""
    effects = [crc32(bytes([byte]) + bytes(k)) ^ crc32(bytes(1 + k)) for k in range(8) for byte in range(256)]
    return b"".join([effect.to_bytes(4, "little") for effect in effects])


_CRC_EFFECTS = cython.declare(bytes, _crc_effects() if cython.compiled else b"")


@cython.cfunc
def _digest(source: Octets, at: ssize, size: ssize) -> u64:
    """Return the digest of an encoded scalar. For a short one, compiled code is done before a library is called."""
    length: u64 = size
    crc: u64 = _short_crc(source, at, size) if cython.compiled and size < 128 else crc32(view(source, at, size))
    return (length << 32 | crc) & U64


@cython.cfunc
@cython.exceptval(check=False)
def _short_crc(source: Octets, at: ssize, size: ssize) -> u64:
    effects: Octets = octets(_CRC_EFFECTS)
    state: u32 = _CRC_ONES
    for block in range(at, at + size - 7, 8):
        state = _crc_step(effects, state, source, block, 8)
    return _crc_step(effects, state, source, at + (size & ~7), size & 7) ^ _CRC_ONES


@cython.cfunc
@cython.inline
@cython.exceptval(check=False)
def _crc_step(effects: Octets, state: u32, source: Octets, at: ssize, size: ssize) -> u32:
    """Take up to eight bytes into the state of a CRC, without waiting for each in turn."""
    added: u32 = 0
    for i in range(size):
        added ^= load(effects, 1024 * (size - 1 - i) + 4 * ((source[at + i] ^ state) & 0xFF), 4)
        state >>= 8
    return state ^ added


@cython.cfunc
@cython.exceptval(check=False)
def _mix(number: u64) -> u64:
    number &= U64
    number = (number ^ number >> 32) * _MIXER & U64
    number = (number ^ number >> 32) * _MIXER & U64
    return number ^ number >> 32


# ----------------------------------------------------------------------------------------------------------- the forms


@cython.final
@cython.cclass
class _Label:
    """The encoded name of a field, and the digest of its group so far."""

    data: bytes
    group: u64

    def __init__(self, name: str, seed: u64) -> None:
        self.data = cbor2.dumps(name)
        self.group = _mix(seed + _digest(octets(self.data), 0, len(self.data)))


@cython.final
@cython.cclass
class _Field:
    """A `Field`, prepared for writing."""

    attribute: Any
    default: Any
    used: _Label
    unused: _Label

    def __init__(self, field: Field, seed: u64) -> None:
        self.attribute = field.attribute
        self.default = field.unused
        self.used = _Label(field.name, seed)
        self.unused = _Label(field.name + type_forms.UNUSED, seed)


@cython.final
@cython.cclass
class _Form:
    """A `Form`, prepared for writing."""

    tag: ssize
    name: bytes
    seed: u64  # the digests of its values begin with it
    width: ssize
    items: Any
    check: Any
    fields: tuple[_Field, ...]
    attributes: tuple[str, ...]
    has_dict: cython.bint
    is_managed: cython.bint

    def __init__(self, kind: Any, form: Form) -> None:
        label = _Label(form.name, form.tag)
        self.tag = form.tag
        self.name = label.data
        self.seed = label.group
        self.width = form.width
        self.items = form.items
        self.check = form.check
        self.fields = tuple([_Field(field, self.seed) for field in form.fields])
        self.attributes = tuple([field.attribute for field in form.fields])
        self.has_dict = kind.__dictoffset__ != 0 and not issubclass(kind, tuple)
        self.is_managed = bool(form.managed)

    @cython.cfunc
    @cython.exceptval(-1)
    def fits(self, attributes: Any) -> cython.bint:
        """True if `items` would have nothing to report about a record with this `__dict__`."""
        if self.is_managed:
            return len(attributes) == len(self.attributes)
        at: ssize = 0
        for name in attributes:
            # Most values have the interned names of their fields, in their order.
            if not ((at < len(self.attributes) and name is self.attributes[at]) or name in self.attributes):
                return False
            at += 1  # noqa: SIM113  # `enumerate` would count with Python's integers
        return True


@cython.cfunc
@cython.exceptval(check=False)
def _is_scalar(value: Any) -> cython.bint:
    kind = type(value)
    return kind is str or kind is int or value is None or kind is bool or kind is float or kind is bytes


@cython.cfunc
def _are_scalars(values: Any) -> cython.bint:
    for value in values:  # noqa: SIM110  # a generator would take longer than the checks
        if not _is_scalar(value):
            return False
    return True


# --------------------------------------------------------------------------------------------------------- the encoder


@cython.final
@cython.cclass
class Encoder:
    """Encodes the types of one program. Several threads may use it at once."""

    _forms: dict[type, _Form]
    _refusal: Any

    def __init__(self, by_type: Mapping[type, Form], refusal: Callable[[Any], Exception]) -> None:
        """`refusal` returns the error for a value without a form."""
        self._forms = {kind: _Form(kind, form) for kind, form in by_type.items()}
        self._refusal = refusal

    def encode(self, value: Any, limit_bytes: ssize = sys.maxsize) -> tuple[bytes, int]:
        """Return the encoding and the digest of a value. An object that occurs twice in it is written twice.

        Raises TooLarge if an item would begin at `limit_bytes` or later.
        """
        return _writer(self, False, None, limit_bytes).whole(value)

    def encode_shared(self, values: Iterable[Any], spill: Spill | None = None) -> Iterator[tuple[bytes, int]]:
        """Yield the same for each value. An object that has occurred before is written as a reference.

        With `spill`, it yields only the rest of each encoding.
        """
        writer = _writer(self, True, spill, sys.maxsize if spill is None else PIECE_BYTES)
        return map(writer.whole_without_gc, list(values))


@cython.cfunc
def _writer(encoder: Encoder, refers: cython.bint, spill: Any, piece_bytes: ssize) -> _Writer:
    writer: _Writer = _Writer.__new__(_Writer)
    writer.encoder = encoder
    writer.refers = refers
    writer.spill = spill
    writer.piece_bytes = piece_bytes
    writer.known = {}
    writer.count = 0
    return writer


@cython.final
@cython.cclass
class _Writer:
    """The state of one run of the encoder. Each method `write…` returns the digest of what it has written."""

    encoder: Encoder
    refers: cython.bint  # an object that recurs is written as a reference
    spill: Any
    piece_bytes: ssize  # the size at which the output goes to `spill`. Without one it is too large then
    # The objects that may recur, by their ids. Holding an object keeps its id from being used again.
    known: dict[Any, Any]
    count: ssize  # of the values so far that a reference can name
    buffer: list[Any]  # one item, for `resize`
    out: Octets
    size: ssize
    room: ssize

    def whole_without_gc(self, value: Any) -> tuple[bytes, int]:
        """As `whole`. The first look at an instance's `__dict__` allocates it, which would start many collections."""
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return self.whole(value)
        finally:
            if was_enabled:
                gc.enable()

    @cython.cfunc
    def whole(self, value: Any) -> tuple[bytes, int]:
        self.buffer = [blank(256)]
        self.out = octets(self.buffer[0])
        self.size = 0
        self.room = 256
        digest: u64 = self.write(value, DEPTH_MAX, 0)
        resize(self.buffer, self.size)
        return sealed(self.buffer.pop()), digest

    # The output.

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def extend(self, size: ssize) -> ssize:
        """Add so many bytes, and return where they begin. `out` may move."""
        if self.size + size > self.room:
            self.grow(self.size + self.size // 2 + size + 256)
        self.size += size
        return self.size - size

    @cython.cfunc
    def grow(self, room: ssize) -> None:
        resize(self.buffer, room)
        self.out = octets(self.buffer[0])
        self.room = room

    @cython.cfunc
    def flush(self) -> None:
        if self.spill is None:
            raise TooLarge
        self.spill(cut(self.out, 0, self.size))
        self.size = 0

    @cython.cfunc
    @cython.inline
    def append(self, data: bytes) -> None:
        at: ssize = self.extend(len(data))
        copy(self.out, at, octets(data), 0, len(data))

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def head(self, major: ssize, number: u64) -> ssize:
        """Add a head in its shortest form, and return where it begins."""
        if number >= 24:
            power: ssize = 3 if number >> 32 else 2 if number >> 16 else 1 if number >> 8 else 0
            return self.long_head(major, power, number)
        at: ssize = self.extend(1)
        self.out[at] = major | number
        return at

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def long_head(self, major: ssize, power: ssize, number: u64) -> ssize:
        """Add a head whose number takes 2 ** `power` further bytes, and return where it begins."""
        size: ssize = 1 << power
        at: ssize = self.extend(1 + size)
        out: Octets = self.out
        out[at] = major | 24 + power
        for i in range(size):
            out[at + size - i] = number >> 8 * i & 0xFF
        return at

    # The values.

    @cython.cfunc
    @cython.exceptval(0, check=True)
    def write(self, value: Any, depth: ssize, holders: ssize) -> u64:
        """Write any value. With no more references than `holders`, it cannot occur twice."""
        if self.size >= self.piece_bytes:
            self.flush()
        at: ssize = self.size
        if type(value) is str:
            if is_ascii(value):
                return self.write_string(TEXT, ascii_octets(value), len(value))
            text: bytes = value.encode()
            return self.write_string(TEXT, octets(text), len(text))
        if type(value) is bytes:
            return self.write_string(BYTES, octets(value), len(value))
        if type(value) is int and fits_ssize(value):
            number: ssize = value
            self.head(NEGATIVE if number < 0 else POSITIVE, -1 - number if number < 0 else number)
        elif value is None or type(value) is bool:
            self.head(SIMPLE, 22 if value is None else 21 if value is True else 20)
        elif type(value) is float and float_bits(value) >> 52 & 0x7FF != 0x7FF:  # it is finite
            self.long_head(SIMPLE, 3, float_bits(value))
        elif _is_scalar(value):
            self.append(cbor2.dumps(value))
        elif references(value) <= holders:
            return self.write_container(value, depth)
        else:
            return self.write_or_refer(value, depth) if self.refers else self.write_or_copy(value, depth)
        return _digest(self.out, at, self.size - at)

    @cython.cfunc
    @cython.inline
    @cython.exceptval(0, check=True)
    def write_string(self, major: ssize, source: Octets, size: ssize) -> u64:
        head_at: ssize = self.head(major, size)
        if size < self.piece_bytes or self.spill is None:
            at: ssize = self.extend(size)
            copy(self.out, at, source, 0, size)
            return _digest(self.out, head_at, self.size - head_at)
        length: u64 = self.size - head_at + size
        crc: u64 = crc32(view(source, 0, size), crc32(view(self.out, head_at, self.size - head_at)))
        self.flush()
        for piece in range(0, size, self.piece_bytes):
            self.spill(cut(source, piece, min(self.piece_bytes, size - piece)))
        return (length << 32 | crc) & U64

    @cython.cfunc
    @cython.exceptval(0, check=True)
    def write_or_refer(self, value: Any, depth: ssize) -> u64:
        """Write a container, or its number if it has occurred before."""
        key = id(value)
        known: tuple[Any, ...] | None = self.known.get(key)
        if known is None:
            digest: u64 = self.write_container(value, depth)
            self.known[key] = self.count - 1, digest, value
            return digest
        self.head(TAG, REFERENCE)
        self.head(POSITIVE, known[0])
        return int(known[1])

    @cython.cfunc
    @cython.exceptval(0, check=True)
    def write_or_copy(self, value: Any, depth: ssize) -> u64:
        """Write a container, or copy its earlier bytes. To encode it again up to a limit could take seconds."""
        known: tuple[Any, ...] | None = self.known.get((id(value), depth)) if self.known else None
        if known is not None:
            earlier, size, earlier_digest, _ = known
            if size <= self.piece_bytes - self.size:
                at: ssize = self.extend(size)
                copy(self.out, at, self.out, earlier, size)
                return int(earlier_digest)
        begin: ssize = self.size
        digest: u64 = self.write_container(value, depth)
        if self.size - begin >= _LARGE_BYTES:
            self.known[id(value), depth] = begin, self.size - begin, digest, value
        return digest

    @cython.cfunc
    @cython.exceptval(0, check=True)
    def write_container(self, value: Any, depth: ssize) -> u64:
        """Write a value that is not a scalar."""
        digest: u64
        if depth == 0:
            raise ValueError(TOO_DEEP)
        if type(value) is list:
            digest = self.write_list(value, depth - 1)
        elif type(value) is dict and _are_scalars(value):
            digest = self.write_map(value, depth - 1)
        else:
            digest = self.write_tagged(value, depth - 1)
        self.count += 1
        return digest

    @cython.cfunc
    @cython.exceptval(0, check=True)
    def write_list(self, items: list[Any], depth: ssize) -> u64:
        group: u64 = LIST_SEED
        left: ssize = len(items)
        self.head(ARRAY, left)
        for item in items:
            group = _mix(group + self.write(item, depth, HOLDERS))
            left -= 1
        if left:
            raise RuntimeError("list changed size during iteration")
        return _mix(group)

    @cython.cfunc
    @cython.exceptval(0, check=True)
    def write_map(self, items: dict[Any, Any], depth: ssize) -> u64:
        total: u64 = MAP_SEED
        self.head(MAP, len(items))
        for key, item in items.items():
            group: u64 = _mix(MAP_SEED + self.write(key, depth, HOLDERS))
            total += _mix(group + self.write(item, depth, HOLDERS))
        return _mix(total)

    @cython.cfunc
    @cython.exceptval(0, check=True)
    def write_tagged(self, value: Any, depth: ssize) -> u64:
        form: _Form | None = self.encoder._forms.get(type(value))
        if form is None:
            raise self.encoder._refusal(value)
        is_built_in: cython.bint = form.tag == BUILT_IN
        # A set of scalars passes its check, which would take longer than its encoding.
        if form.check is not None and not (is_built_in and form.width == 1 and _are_scalars(value)):
            form.check(value)
        if form.fields and (not form.has_dict or form.fits(value.__dict__)):
            return self.write_fields(value, form, depth)
        if is_built_in and type(value) is bytearray:  # its form would copy it
            self.open(form, 1)
            with memoryview(value):  # no other thread resizes it meanwhile
                return _mix(_mix(form.seed + self.write_string(BYTES, octets(value), len(value))))
        if is_built_in and type(value) is tuple:
            return self.write_items(value, form, depth, HOLDERS)
        # A collection holds its items, and so does this copy.
        return self.write_items(tuple(form.items(value)), form, depth, HOLDERS + is_built_in)

    @cython.cfunc
    def open(self, form: _Form, items: ssize) -> None:
        """Add what precedes the items of a tagged value."""
        self.head(TAG, form.tag)
        self.head(ARRAY, 1 + items)
        self.append(form.name)

    @cython.cfunc
    @cython.exceptval(0, check=True)
    def write_items(self, items: tuple[Any, ...], form: _Form, depth: ssize, holders: ssize) -> u64:
        total: u64 = 0
        group: u64 = form.seed
        count: ssize = 0
        self.open(form, len(items))
        for item in items:
            group = _mix(group + self.write(item, depth, holders))
            count += 1
            if count == form.width:
                total += group
                group = form.seed
                count = 0
        return _mix(total + group)

    @cython.cfunc
    @cython.exceptval(0, check=True)
    def write_fields(self, value: Any, form: _Form, depth: ssize) -> u64:
        """As `write_items` for the `items` of a record, without a call of Python code."""
        total: u64 = form.seed
        field: _Field
        self.open(form, 2 * len(form.fields))
        for field in form.fields:
            item = getattr(value, field.attribute)
            label = field.unused if type(item) is type(field.default) and item == field.default else field.used
            self.append(label.data)
            total += _mix(label.group + self.write(item, depth, HOLDERS))
        return _mix(total)
