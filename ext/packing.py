# cython: boundscheck=False, wraparound=False, cdivision=True, infer_types=True
"""The loops over packed commands: over their entries for `epaxos/packing.py`, and over their arguments and results."""

from collections.abc import Iterable, Sequence
from typing import Any

import cython

from epaxos import command
from epaxos.command import Batch, Command, Entry
from epaxos.errors import ProtocolError, Rejected

if cython.compiled:
    from cython.cimports.epaxos._ext.raw import (
        U64,
        Octets,
        blank,
        clear,
        copy,
        cut,
        load,
        named,
        octets,
        sealed,
        ssize,
        store,
        u64,
        unnamed,
    )
else:
    from epaxos._ext.raw import (
        U64,
        Octets,
        blank,
        clear,
        copy,
        cut,
        load,
        named,
        octets,
        sealed,
        ssize,
        store,
        u64,
        unnamed,
    )

SECRET_BYTES = 16
"""The length of the cluster's secret, which keys the hash so that collisions cannot be made on purpose."""

BATCH_HEADER_BYTES = cython.declare(ssize, command.HEADER.size)
HEADER_BYTES = cython.declare(ssize, command.PACKED_HEADER.size)
ENTRY_BYTES = cython.declare(ssize, command.ENTRY.size)
READ = cython.declare(ssize, command.READ)
CONT = cython.declare(ssize, command.CONT)
WHOLE = cython.declare(ssize, command.WHOLE)
RESERVED = cython.declare(ssize, command.RESERVED)
SESSION_OPEN_OP = cython.declare(ssize, command.SESSION_OPEN_OP)
BARRIER_OP = cython.declare(ssize, command.BARRIER_OP)
MAX_KEY_BYTES = cython.declare(ssize, command.MAX_KEY_BYTES)
MAX_ENTRIES = cython.declare(ssize, command.MAX_ENTRIES)
MAX_PACKED_BYTES = cython.declare(ssize, command.MAX_PACKED_BYTES)

# ------------------------------------------------------------------------------------------------------ the key hash

_SIP_0 = cython.declare(u64, 0x736F6D6570736575)
_SIP_1 = cython.declare(u64, 0x646F72616E646F6D)
_SIP_2 = cython.declare(u64, 0x6C7967656E657261)
_SIP_3 = cython.declare(u64, 0x7465646279746573)


@cython.cfunc
@cython.inline
@cython.exceptval(check=False)
def _absorb(state: tuple[u64, u64, u64, u64], word: u64) -> tuple[u64, u64, u64, u64]:
    """Return the state of SipHash after a word and its two rounds."""
    v0: u64
    v1: u64
    v2: u64
    v3: u64
    v0, v1, v2, v3 = state
    v3 ^= word
    for _ in range(2):
        v0 = (v0 + v1) & U64
        v1 = (v1 << 13 | v1 >> 51) & U64 ^ v0
        v0 = (v0 << 32 | v0 >> 32) & U64
        v2 = (v2 + v3) & U64
        v3 = (v3 << 16 | v3 >> 48) & U64 ^ v2
        v0 = (v0 + v3) & U64
        v3 = (v3 << 21 | v3 >> 43) & U64 ^ v0
        v2 = (v2 + v1) & U64
        v1 = (v1 << 17 | v1 >> 47) & U64 ^ v2
        v2 = (v2 << 32 | v2 >> 32) & U64
    return v0 ^ word, v1, v2, v3


def siphash(secret: Octets, source: Octets, at: ssize, size: ssize) -> u64:
    """Return SipHash-2-4 (Aumasson and Bernstein, 2012) of `size` bytes, under a secret of `SECRET_BYTES`."""
    low: u64 = load(secret, 0, 8)
    high: u64 = load(secret, 8, 8)
    state: tuple[u64, u64, u64, u64] = low ^ _SIP_0, high ^ _SIP_1, low ^ _SIP_2, high ^ _SIP_3
    for i in range(size >> 3):
        state = _absorb(state, load(source, at + 8 * i, 8))
    last: u64 = size & 0xFF
    last <<= 56
    for i in range(size & 7):
        last |= load(source, at + (size & ~7) + i, 1) << 8 * i
    state = _absorb(state, last)
    state = state[0], state[1], state[2] ^ 0xFF, state[3]
    state = _absorb(_absorb(state, 0), 0)
    return state[0] ^ state[1] ^ state[2] ^ state[3]


@cython.ccall
def check_secret(secret: bytes) -> None:
    """Raise ValueError unless the secret has `SECRET_BYTES`."""
    if len(secret) != SECRET_BYTES:
        raise ValueError(f"the secret has {len(secret)} bytes, not {SECRET_BYTES}")


def key_hash(secret: bytes, key: bytes) -> int:
    """Return the hash of `key`. Raises as `check_secret`."""
    check_secret(secret)
    return siphash(octets(secret), octets(key), 0, len(key))


# ------------------------------------------------------------------------------------------------ reading and writing


@cython.final
@cython.freelist(4)
@cython.cclass
class _Reader:
    """A packed buffer whose lengths are right, read in place. Its caller keeps the bytes alive.

    The offsets in its entries may point anywhere until `check` has passed.
    """

    data: Octets
    table: ssize  # the positions in `data`
    body: ssize
    entries: ssize
    body_bytes: ssize

    @cython.cfunc
    @cython.exceptval(check=False)
    def key_hash(self, i: ssize) -> u64:
        return load(self.data, self.table + i * ENTRY_BYTES, 8)

    @cython.cfunc
    @cython.exceptval(check=False)
    def offset(self, i: ssize) -> ssize:
        return load(self.data, self.table + i * ENTRY_BYTES + 8, 4)

    @cython.cfunc
    @cython.exceptval(check=False)
    def key_bytes(self, i: ssize) -> ssize:
        return load(self.data, self.table + i * ENTRY_BYTES + 12, 2)

    @cython.cfunc
    @cython.exceptval(check=False)
    def op(self, i: ssize) -> ssize:
        return load(self.data, self.table + i * ENTRY_BYTES + 14, 1)

    @cython.cfunc
    @cython.exceptval(check=False)
    def flags(self, i: ssize) -> ssize:
        return load(self.data, self.table + i * ENTRY_BYTES + 15, 1)

    @cython.cfunc
    @cython.exceptval(check=False)
    def border(self, i: ssize) -> ssize:
        """Return the bytes of the body before an entry, or all of them for the one after the last."""
        return 0 if i == 0 else self.body_bytes if i == self.entries else self.offset(i)

    @cython.cfunc
    @cython.exceptval(check=False)
    def is_border(self, i: ssize) -> cython.bint:
        """True if an entry begins a command, or is the one after the last."""
        return i == 0 or i == self.entries or not self.flags(i) & CONT

    @cython.cfunc
    def payload(self, i: ssize) -> bytes:
        begin: ssize = self.offset(i) + self.key_bytes(i)
        return cut(self.data, self.body + begin, self.border(i + 1) - begin)

    @cython.cfunc
    def entry(self, i: ssize) -> Entry:
        key = cut(self.data, self.body + self.offset(i), self.key_bytes(i))
        return named(Entry, (self.op(i), self.flags(i) & ~CONT, key, self.payload(i)))

    @cython.cfunc
    @cython.exceptval(check=False)
    def count_commands(self) -> ssize:
        count: ssize = 1
        for i in range(1, self.entries):
            count += not self.flags(i) & CONT
        return count

    @cython.cfunc
    @cython.exceptval(check=False)
    def count_engine_entries(self) -> ssize:
        count: ssize = 0
        for i in range(self.entries):
            count += self.op(i) >= SESSION_OPEN_OP
        return count

    @cython.cfunc
    @cython.exceptval(-1)
    def check(self) -> ssize:
        """Return the number of commands. Raises ProtocolError for the first malformed entry."""
        if self.offset(0) or self.flags(0) & CONT:
            found = f"offset {self.offset(0)}, flags {self.flags(0):#04x}"
            raise ProtocolError(f"the first entry has {found}: it does not begin the buffer")
        commands: ssize = 0
        key_end: ssize = 0
        for i in range(self.entries):
            offset: ssize = self.offset(i)
            key_bytes: ssize = self.key_bytes(i)
            flags: ssize = self.flags(i)
            if offset < key_end:
                raise ProtocolError(f"entry {i} begins at {offset}, before the key in front of it ends at {key_end}")
            if flags & RESERVED:
                raise ProtocolError(f"entry {i} has flags {flags:#04x} with the reserved bit")
            if flags & WHOLE and key_bytes:
                raise ProtocolError(f"entry {i} touches the whole state and has a key of {key_bytes} bytes")
            if self.op(i) == BARRIER_OP and (self.entries != 1 or flags != WHOLE):
                found = f"entry {i} of {self.entries} is a Barrier with flags {flags:#04x}"
                raise ProtocolError(f"{found}: a Barrier stands alone")
            key_end = offset + key_bytes
            commands += not flags & CONT
        if key_end > self.body_bytes:
            raise ProtocolError(f"the last key ends at {key_end} in a body of {self.body_bytes} bytes")
        return commands


@cython.cfunc
def _read(packed: bytes, at: ssize) -> _Reader:
    """Return the packed buffer from `at` to the end of `packed`. Raises ProtocolError if it does not fill that."""
    if at < 0 or len(packed) - at < HEADER_BYTES:
        raise ProtocolError(f"{len(packed)} bytes hold no run at {at}")
    reader: _Reader = _Reader.__new__(_Reader)
    reader.data = octets(packed)
    reader.entries = load(reader.data, at, 4)
    reader.body_bytes = load(reader.data, at + 4, 4)
    if not 1 <= reader.entries <= MAX_ENTRIES:
        raise ProtocolError(f"a packed buffer of {reader.entries} entries; 1 to {MAX_ENTRIES} are allowed")
    size: ssize = _packed_bytes(reader.entries, reader.body_bytes)
    if size > MAX_PACKED_BYTES:
        raise ProtocolError(f"a packed buffer of {size} bytes; at most {MAX_PACKED_BYTES} are allowed")
    if size != len(packed) - at:
        raise ProtocolError(f"a packed buffer of {size} bytes by its header has {len(packed) - at}")
    reader.table = at + HEADER_BYTES
    reader.body = len(packed) - reader.body_bytes
    return reader


@cython.cfunc
def _packed_bytes(entries: ssize, body_bytes: ssize) -> ssize:
    return HEADER_BYTES + entries * ENTRY_BYTES + body_bytes


@cython.final
@cython.no_gc
@cython.freelist(4)
@cython.cclass
class _Writer:
    """A new packed buffer. It must get exactly the entries and bytes that `_write` was told."""

    buffer: Any
    data: Octets
    next_entry: ssize  # the positions in `data`
    body: ssize
    offset: ssize  # of the next entry

    @cython.cfunc
    def add(self, secret: Octets, op: ssize, flags: ssize, key: bytes, payload: bytes) -> None:
        hash_: u64 = 0 if flags & WHOLE else siphash(secret, octets(key), 0, len(key))
        store(self.data, self.next_entry, 8, hash_)
        store(self.data, self.next_entry + 8, 4, self.offset)
        store(self.data, self.next_entry + 12, 4, len(key) | op << 16 | flags << 24)
        copy(self.data, self.body + self.offset, octets(key), 0, len(key))
        copy(self.data, self.body + self.offset + len(key), octets(payload), 0, len(payload))
        self.next_entry += ENTRY_BYTES
        self.offset += len(key) + len(payload)

    @cython.cfunc
    def take(self, source: _Reader, first: ssize, end: ssize) -> None:
        """Add the entries from `first` up to `end`, with their keys and payloads."""
        base: ssize = source.border(first)
        size: ssize = source.border(end) - base
        copy(self.data, self.next_entry, source.data, source.table + first * ENTRY_BYTES, (end - first) * ENTRY_BYTES)
        for i in range(first, end):
            store(self.data, self.next_entry + 8, 4, source.offset(i) - base + self.offset)
            self.next_entry += ENTRY_BYTES
        copy(self.data, self.body + self.offset, source.data, source.body + base, size)
        self.offset += size


@cython.cfunc
def _write(entries: ssize, body_bytes: ssize) -> _Writer:
    writer: _Writer = _Writer.__new__(_Writer)
    writer.buffer = blank(_packed_bytes(entries, body_bytes))
    writer.data = octets(writer.buffer)
    writer.next_entry = HEADER_BYTES
    writer.body = _packed_bytes(entries, 0)
    writer.offset = 0
    store(writer.data, 0, 4, entries)
    store(writer.data, 4, 4, body_bytes)
    return writer


# ---------------------------------------------------------------------------------------------------------- checking


def check_frame(packed: bytes, at: ssize = 0) -> int:
    """Return the number of entries. Raises ProtocolError unless the lengths are right. It looks at no entry."""
    return _read(packed, at).entries


def check_packed(packed: bytes, at: ssize = 0) -> int:
    """Return the number of commands of an untrusted packed buffer. Raises ProtocolError with the fault.

    Hashes are not recomputed.
    """
    return _read(packed, at).check()


def check_batch(data: bytes) -> Batch:
    """Return the batch in untrusted bytes. Raises ProtocolError with the fault."""
    batch = Batch(data)
    reader = _read(data, BATCH_HEADER_BYTES)
    reader.check()
    if batch.engine_entries != reader.count_engine_entries():
        raise ProtocolError(f"the header announces {batch.engine_entries} engine entries, and the batch has others")
    return batch


# --------------------------------------------------------------------------------------------- packing and unpacking


@cython.cfunc
def _admit(op: ssize, flags: ssize, key: bytes, is_alone: cython.bint) -> None:
    """Raise Rejected for an entry that the format cannot express."""
    if not 0 <= op <= 0xFF or not 0 <= flags <= 0xFF:
        raise Rejected("malformed", f"operation {op}, flags {flags}: each is one byte")
    if flags & (CONT | RESERVED):
        raise Rejected("malformed", f"flags {flags:#04x} contain a bit that is the codec's")
    if flags & WHOLE and len(key):
        raise Rejected("malformed", f"an entry that touches the whole state has a key of {len(key)} bytes")
    if op == BARRIER_OP and not (is_alone and flags == WHOLE):
        raise Rejected("malformed", "a Barrier stands alone, with the flag WHOLE only")
    if len(key) > MAX_KEY_BYTES:
        raise Rejected("too_large", f"a key of {len(key)} bytes; at most {MAX_KEY_BYTES} are allowed")


def pack_commands(secret: bytes, commands: Iterable[Command]) -> bytes:
    """Pack `commands`, hashing their keys under `secret`.

    Raises Rejected: "too_large" beyond the limits of the format, "malformed" for what it cannot express.
    """
    check_secret(secret)
    listed = list(commands)
    if not listed:
        raise Rejected("malformed", "a packed buffer without commands")
    each: tuple[Entry, ...]
    key: bytes
    payload: bytes
    entries: ssize = 0
    body_bytes: ssize = 0
    for each in listed:
        if not each:
            raise Rejected("malformed", "a command without entries")
        entries += len(each)
        for entry in each:
            op, flags, key, payload = unnamed(entry)
            _admit(op, flags, key, len(listed) == 1 and len(each) == 1)
            body_bytes += len(key) + len(payload)
    if entries > MAX_ENTRIES:
        raise Rejected("too_large", f"{entries} entries; at most {MAX_ENTRIES} are allowed")
    if _packed_bytes(entries, body_bytes) > MAX_PACKED_BYTES:
        raise Rejected("too_large", f"the packed buffer is longer than the {MAX_PACKED_BYTES} bytes allowed")
    writer = _write(entries, body_bytes)
    for each in listed:
        cont: ssize = 0
        for entry in each:
            op, flags, key, payload = unnamed(entry)
            own_flags: ssize = flags
            writer.add(octets(secret), op, own_flags | cont, key, payload)
            cont = CONT
    return sealed(writer.buffer)


def unpack_commands(packed: bytes, at: ssize = 0) -> list[Command]:
    """Return the commands of a packed buffer. It is checked as by `check_packed`."""
    reader = _read(packed, at)
    reader.check()
    commands = []
    entries = []
    for i in range(reader.entries):
        entries.append(reader.entry(i))
        if reader.is_border(i + 1):
            commands.append(tuple(entries))
            entries = []
    return commands


def end_entries(packed: bytes, last: cython.bint, at: ssize = 0) -> list[Entry]:
    """Return the first entry of each command, or the `last`. The packed buffer is checked as by `check_packed`."""
    reader = _read(packed, at)
    reader.check()
    return [reader.entry(i) for i in range(reader.entries) if reader.is_border(i + last)]


def payloads(packed: bytes, at: ssize = 0) -> list[bytes]:
    """Return the first payload of each command. The packed buffer is checked as by `check_packed`."""
    reader = _read(packed, at)
    reader.check()
    return [reader.payload(i) for i in range(reader.entries) if reader.is_border(i)]


# ----------------------------------------------------------------------------------------------- merging and cutting


def merge_packed(parts: Sequence[bytes]) -> bytes:
    """Return the commands of all `parts`, in order, as one packed buffer.

    Raises ValueError for no part, and for a Barrier among several. Raises Rejected("too_large") beyond the format's
    limits.
    """
    if len(parts) == 1:
        return parts[0]
    listed = tuple(parts)
    if not listed:
        raise ValueError("no run to merge")
    entries: ssize = 0
    body_bytes: ssize = 0
    for packed in listed:
        reader = _read(packed, 0)
        if reader.op(0) == BARRIER_OP:
            raise ValueError("a Barrier stands alone in its run")
        entries += reader.entries
        body_bytes += reader.body_bytes
    if entries > MAX_ENTRIES or _packed_bytes(entries, body_bytes) > MAX_PACKED_BYTES:
        raise Rejected("too_large", f"{entries} entries and a body of {body_bytes} bytes in one packed buffer")
    writer = _write(entries, body_bytes)
    for packed in listed:
        reader = _read(packed, 0)
        writer.take(reader, 0, reader.entries)
    return sealed(writer.buffer)


@cython.cfunc
def _skip(reader: _Reader, i: ssize, commands: ssize) -> ssize:
    """Return the border that is so many commands after the border `i`, or one beyond the last if there are fewer."""
    while commands and i < reader.entries:
        i += 1
        commands -= reader.is_border(i)
    return reader.entries + 1 if commands else i


def cut_packed(packed: bytes, first: ssize, count: ssize, at: ssize = 0) -> bytes:
    """Return `count` commands from the one at `first` on. Raises ValueError if some are missing, or `count` is 0."""
    reader = _read(packed, at)
    low: ssize = _skip(reader, 0, first)
    high: ssize = _skip(reader, low, count)
    if not low < high <= reader.entries:
        raise ValueError(f"commands {first} to {first + count - 1} of a packed buffer of {reader.count_commands()}")
    if not reader.border(low) <= reader.border(high) <= reader.body_bytes:
        reader.check()  # raises
    writer = _write(high - low, reader.border(high) - reader.border(low))
    writer.take(reader, low, high)
    return sealed(writer.buffer)


def without_engine_entries(packed: bytes, keep: Sequence[int], at: ssize = 0) -> bytes:
    """Return the commands that `keep` selects (one flag a command), without their engine entries.

    Raises ValueError if none is left, or if `keep` has another length.
    """
    return _select(_read(packed, at), bytes(keep), SESSION_OPEN_OP - 1)


def select_packed(packed: bytes, keep: Sequence[int]) -> bytes:
    """As `without_engine_entries`, but the commands stay whole."""
    return _select(_read(packed, 0), bytes(keep), BARRIER_OP)


@cython.cfunc
def _select(reader: _Reader, keep: bytes, last_op: ssize) -> bytes:
    commands: ssize = reader.check()
    entries: ssize = 0
    body_bytes: ssize = 0
    position: ssize = -1
    for i in range(reader.entries if commands == len(keep) else 0):
        position += reader.is_border(i)
        if keep[position] and reader.op(i) <= last_op:
            entries += 1
            body_bytes += reader.border(i + 1) - reader.border(i)
    if not entries:
        raise ValueError(f"{sum(keep)} of {len(keep)} commands of a packed buffer of {commands}")
    writer = _write(entries, body_bytes)
    position = -1
    for i in range(reader.entries):
        position += reader.is_border(i)
        if keep[position] and reader.op(i) <= last_op:
            writer.take(reader, i, i + 1)
    return sealed(writer.buffer)


# ----------------------------------------------------------------------------------------------------------- looking


def count_commands(packed: bytes, at: ssize = 0) -> int:
    """Return the number of commands of the packed buffer."""
    return _read(packed, at).count_commands()


def count_engine_entries(packed: bytes, at: ssize = 0) -> int:
    """Return the number of entries with one of the engine's own operations."""
    return _read(packed, at).count_engine_entries()


def read_mask(packed: bytes, at: ssize = 0) -> bytes:
    """Return one byte for each command: 1 if all its entries only read, else 0."""
    reader = _read(packed, at)
    buffer = blank(reader.count_commands())
    mask: Octets = octets(buffer)
    position: ssize = -1
    for i in range(reader.entries):
        if reader.is_border(i):
            position += 1
            mask[position] = 1
        mask[position] &= reader.flags(i) & READ
    return sealed(buffer)


def keys_read(packed: bytes, at: ssize = 0) -> int:
    """Return the most keys that one command reads, or 0 if some command writes. The whole state is `MAX_ENTRIES`.

    The empty key counts twice, so that EPaxos logs its reads: native clients probe a replica and its disk with one.
    """
    reader = _read(packed, at)
    keys: ssize = 0
    most: ssize = 0
    for i in range(reader.entries):
        flags: ssize = reader.flags(i)
        if not flags & READ:
            return 0
        keys = (keys if flags & CONT else 0) + (1 if reader.key_bytes(i) else 2)
        most = max(most, MAX_ENTRIES if flags & WHOLE else keys)
    return most


def count_touching(packed: bytes, key_hash: u64, at: ssize = 0) -> int:
    """Return the number of commands that touch the key of that hash. One on the whole state touches every key."""
    reader = _read(packed, at)
    count: ssize = 0
    is_counted: cython.bint = False
    for i in range(reader.entries):
        is_counted = is_counted and not reader.is_border(i)
        if not is_counted and (reader.flags(i) & WHOLE or reader.key_hash(i) == key_hash):
            count += 1
            is_counted = True
    return count


# The ways in which a packed buffer touches a key or the whole state, as bits.
_READS = cython.declare(ssize, 1)
_WRITES = cython.declare(ssize, 2)
_GOLDEN_RATIO = cython.declare(u64, 0x9E3779B97F4A7C15)


def conflicting(a: bytes, b: bytes, at_a: ssize = 0, at_b: ssize = 0) -> bool:
    """True if two packed buffers conflict (see `command`). Equal to `Footprint.conflicts` of the two."""
    one = _read(a, at_a)
    other = _read(b, at_b)
    ways: ssize = _ways(one, 0)
    other_ways: ssize = _ways(other, 0)
    if not _clash(ways, other_ways):
        return False
    if _clash(_ways(one, WHOLE), other_ways) or _clash(_ways(other, WHOLE), ways):
        return True
    return _share_a_key(one, other) if one.entries <= other.entries else _share_a_key(other, one)


@cython.cfunc
def _way(flags: ssize) -> ssize:
    return _READS if flags & READ else _WRITES


@cython.cfunc
def _ways(reader: _Reader, flag: ssize) -> ssize:
    """Return the ways of the entries that have this flag, or of all for 0."""
    ways: ssize = 0
    for i in range(reader.entries):
        if reader.flags(i) & flag == flag:
            ways |= _way(reader.flags(i))
    return ways


@cython.cfunc
def _clash(ways: ssize, other_ways: ssize) -> cython.bint:
    return ways != 0 and other_ways != 0 and (ways | other_ways) & _WRITES != 0


@cython.cfunc
def _share_a_key(small: _Reader, large: _Reader) -> cython.bint:
    """True if both touch a key that at least one of them writes. The keys of `small` go into a hash table."""
    bits: ssize = 1
    while 1 << bits < 2 * small.entries:
        bits += 1
    hashes_buffer = blank(8 << bits)
    ways_buffer = blank(1 << bits)
    hashes: Octets = octets(hashes_buffer)
    ways: Octets = octets(ways_buffer)
    clear(ways, 0, 1 << bits)
    for i in range(small.entries):
        if not small.flags(i) & WHOLE:
            slot: ssize = _slot(hashes, ways, bits, small.key_hash(i))
            store(hashes, 8 * slot, 8, small.key_hash(i))
            ways[slot] |= _way(small.flags(i))
    for i in range(large.entries):
        slot = _slot(hashes, ways, bits, large.key_hash(i))
        if not large.flags(i) & WHOLE and _clash(ways[slot], _way(large.flags(i))):
            return True
    return False


@cython.cfunc
def _slot(hashes: Octets, ways: Octets, bits: ssize, hash_: u64) -> ssize:
    """Return the slot that has this hash, or the free one for it."""
    slot: ssize = (hash_ * _GOLDEN_RATIO & U64) >> 64 - bits
    while ways[slot] and load(hashes, 8 * slot, 8) != hash_:
        slot = (slot + 1) & (1 << bits) - 1
    return slot


# --------------------------------------------------------------------------------------------------------- arguments


def pack_args(args: Iterable[bytes]) -> bytes:
    """Return words as one payload, each preceded by its length (u32)."""
    listed = [each if type(each) is bytes else bytes(memoryview(each)) for each in args]
    arg: bytes
    size: ssize = 0
    for arg in listed:
        size += 4 + len(arg)
    buffer = blank(size)
    target: Octets = octets(buffer)
    at: ssize = 0
    for arg in listed:
        store(target, at, 4, len(arg))
        copy(target, at + 4, octets(arg), 0, len(arg))
        at += 4 + len(arg)
    return sealed(buffer)


def unpack_args(packed: bytes) -> list[bytes] | None:
    """Return the words of `pack_args`, or None for anything else."""
    source: Octets = octets(packed)
    args = []
    at: ssize = 0
    while at + 4 <= len(packed):
        size: ssize = load(source, at, 4)
        if at + 4 + size > len(packed):
            return None
        args.append(cut(source, at + 4, size))
        at += 4 + size
    return args if at == len(packed) else None


# ----------------------------------------------------------------------------------------------------------- results


def byte_sums(texts: list[bytes], high: bytes, low: bytes) -> bytes:
    """Return a little-endian u32 for each text, which does not depend on the order of its bytes.

    Each half is the low half of Adler-32 after a translation by its table: 1 plus the sum of the bytes, modulo 65,521.
    """
    if len(high) != 256 or len(low) != 256:
        raise ValueError("translation table must be 256 characters long")
    sums = blank(4 * len(texts))
    for i in range(len(texts)):
        store(octets(sums), 4 * i, 2, _byte_sum(texts[i], low))
        store(octets(sums), 4 * i + 2, 2, _byte_sum(texts[i], high))
    return sealed(sums)


@cython.cfunc
def _byte_sum(text: bytes, table: bytes) -> u64:
    size: ssize = len(text)
    source: Octets = octets(text)
    translated: Octets = octets(table)
    total: u64 = 1
    for at in range(size):
        total += translated[source[at]]
    return total % 65_521
