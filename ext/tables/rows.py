"""The memory of the conflict index: the highest slots of each key.

A *column* is the writes of one lane, or its reads. With n lanes, the writes have the columns 0 … n-1, and the reads
n … 2n-1. A *row* has a slot for each column, and 0 where the column is unused.

There may be millions of keys, and all replicas reach each number of keys at the same moment. So one large table that
grew at once would stall the whole cluster. Instead the keys lie in *shards* of about `SHARD_KEYS`, and no step of
growth or garbage collection handles more than one shard.
"""

import cython

if not cython.compiled:
    from epaxos._ext.raw import Void, Words, prefetch, ssize, u64, words
    from epaxos._ext.tables.hash_table import HashTable
    from epaxos._ext.tables.touch import Touch

SHARD_KEYS = cython.declare(ssize, 1024)
"""The mean number of keys in a shard. Larger shards mean longer pauses, and smaller ones more cache misses."""
INLINE_COLUMNS = cython.declare(ssize, 1 << 6)
INLINE_SLOTS = cython.declare(u64, 1 << 57)
"""A column and a slot below these two fit into one word of a `Shard`."""


@cython.final
@cython.cclass
class Row:
    """One row by itself."""

    slots: Words
    width: ssize
    _memory: bytearray

    def __init__(self, width: ssize) -> None:
        self._memory = bytearray(8 * width)
        self.slots = words(self._memory, 0)
        self.width = width

    @cython.cfunc
    def clear(self) -> None:
        for column in range(self.width):
            self.slots[column] = 0

    @cython.cfunc
    @cython.inline
    @cython.exceptval(check=False)
    def lift(self, column: ssize, slot: u64) -> Void:
        """Raise one column to at least `slot`."""
        self.slots[column] = max(self.slots[column], slot)

    @cython.cfunc
    def join(self, other: Row, columns: ssize) -> None:
        """Raise the first `columns` to at least those of `other`."""
        for column in range(columns):
            self.lift(column, other.slots[column])


@cython.final
@cython.cclass
class Shard(HashTable):
    """The rows of some keys.

    Most keys use only one column, and fresh memory is the largest cost of a new key. So the word of a key is one of:

    - `slot << 7 | column << 1 | 1`, if it uses only that column;
    - `end << 1`, if it has a full row, which ends before `_rows[end]`.
    """

    _width: ssize
    _row_memory: bytearray
    _rows: Words
    rows_end: ssize  # the words from here on are 0

    def __init__(self, width: ssize, capacity: ssize, row_words: ssize) -> None:
        self._allocate(capacity)
        self._width = width
        self._row_memory = bytearray(8 * row_words)
        self._rows = words(self._row_memory, 0)
        self.rows_end = 0

    @cython.cfunc
    @cython.inline
    @cython.exceptval(check=False)
    def expect_row(self, key: u64) -> Void:
        """Ask the processor for the full row of a key, if it has one."""
        word = self.word(self.find(key)) if self.rows_end else 0
        if word and not word & 1:
            prefetch(self._rows, self._start(word))
            prefetch(self._rows, self._start(word) + self._width - 1)

    @cython.cfunc
    @cython.inline
    @cython.exceptval(check=False)
    def gather(self, cell: ssize, columns: ssize, found: Row) -> Void:
        """Raise the first `columns` of `found` to at least those of the key in `cell`, if there is one."""
        word = self.word(cell)
        if word & 1:
            if self._column(word) < columns:
                found.lift(self._column(word), word >> 7)
        elif word:
            start = self._start(word)
            for column in range(columns):
                found.lift(column, self._rows[start + column])

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def lift(self, cell: ssize, key: u64, column: ssize, slot: u64) -> cython.bint:
        """Raise one column of `key` to at least `slot`. `cell` is the result of `find`. Return True for a new key."""
        word = self.word(cell)
        is_new: cython.bint = word == 0
        is_only_column: cython.bint = is_new or (word & 1 == 1 and self._column(word) == column)
        if is_only_column and column < INLINE_COLUMNS and slot < INLINE_SLOTS:
            self.put(cell, key, max(word, slot << 7 | column << 1 | 1))
            return is_new
        if word & 1 or is_new:
            word = self._new_row(word)
            self.put(cell, key, word)
        at: ssize = self._start(word) + column
        self._rows[at] = max(self._rows[at], slot)
        return is_new

    @cython.cfunc
    @cython.exceptval(check=False)
    def is_above(self, cell: ssize, floor: Row) -> cython.bint:
        """True if the cell has a key with a slot above `floor`."""
        word = self.word(cell)
        if word & 1 or word == 0:
            return word >> 7 > floor.slots[self._column(word)]
        start = self._start(word)
        for column in range(self._width):  # noqa: SIM110  # a generator is slow in compiled code
            if self._rows[start + column] > floor.slots[column]:
                return True
        return False

    @cython.cfunc
    def successor(self, capacity: ssize, parts: ssize) -> Shard:
        """Return an empty shard, with memory for one of that many parts of the full rows here."""
        return Shard(self._width, capacity, self.rows_end // parts)

    @cython.cfunc
    @cython.inline
    def adopt(self, other: Shard, cell: ssize) -> None:
        """Copy a key from another shard. It must be new here, and have room."""
        key = other.key(cell)
        word = other.word(cell)
        if not word & 1:
            start = other._start(word)
            word = self._new_row(0)
            for column in range(self._width):
                self._rows[self._start(word) + column] = other._rows[start + column]
        self.put(self.find(key), key, word)

    @cython.cfunc
    @cython.exceptval(-1)
    def _new_row(self, inline: u64) -> u64:
        """Return the word for a new full row. That has the slot of the word `inline`, which may be 0."""
        self.rows_end += self._width
        if 8 * self.rows_end > len(self._row_memory):
            self._row_memory = self._row_memory + bytes(8 * (self._width + self.rows_end // 4))
            self._rows = words(self._row_memory, 0)
        word: u64 = self.rows_end << 1
        self._rows[self._start(word) + self._column(inline)] = inline >> 7
        return word

    @cython.cfunc
    @cython.exceptval(check=False)
    def _column(self, word: u64) -> ssize:
        return word >> 1 & 63

    @cython.cfunc
    @cython.exceptval(check=False)
    def _start(self, word: u64) -> ssize:
        return (word >> 1) - self._width


@cython.cfunc
@cython.exceptval(check=False)
def roomy(keys: ssize) -> ssize:
    """Return a capacity of which these keys take a third. A shard grows when it is two thirds full."""
    return 3 * keys + 4


@cython.final
@cython.cclass
class Rows:
    """A row for each key.

    The shards multiply by linear hashing. The last bits of a key hash name its shard. For each `SHARD_KEYS` new keys,
    one shard is split by one more bit, and the shards take turns.
    """

    count: ssize  # the number of keys
    floor: Row  # a key is garbage if it has no slot above this row
    _shards: list[Shard]
    _size: ssize  # their number
    _mask: u64  # the bits that name a shard that was split in this round
    _unswept: ssize  # `sweep` has yet to check the shards below this number
    _credit: ssize  # the keys that it may still check

    def __init__(self, width: ssize) -> None:
        self.count = 0
        self.floor = Row(width)
        self._shards = [Shard(width, roomy(0), 0)]
        self._size = 1
        self._mask = 0
        self._unswept = 0
        self._credit = 0

    @cython.cfunc
    def expect(self, touch: Touch, first: ssize, end: ssize) -> None:
        """Ask the processor for the cells of some entries' keys, then for their rows. So the cache misses overlap."""
        has_rows: cython.bint = False  # so many that they are worth a second pass
        for entry in range(first, end):
            shard = self._shard(touch.key(entry))
            shard.expect(touch.key(entry))
            has_rows |= shard.rows_end > shard.count
        for entry in range(first, end if has_rows else first):
            self._shard(touch.key(entry)).expect_row(touch.key(entry))

    @cython.cfunc
    @cython.inline
    def visit(self, key: u64, columns: ssize, found: Row, column: ssize, slot: u64) -> None:
        """Raise the first `columns` of `found` to those of `key`. Then raise one `column` of the key to `slot`.

        These are one step, since the search for a key is most of the cost of either. Slot 0 changes nothing.
        """
        shard = self._shard(key)
        cell = shard.find(key)
        shard.gather(cell, columns, found)
        if slot == 0 or not shard.lift(cell, key, column, slot):
            return
        self.count += 1
        if 3 * shard.count > 2 * shard.capacity:
            shard.resize(roomy(shard.count))
        if self.count > SHARD_KEYS * self._size:
            self._split()

    @cython.cfunc
    def begin_sweep(self) -> None:
        """Have `sweep` check all keys once more, unless it is still under way."""
        if not self._unswept:
            self._unswept = self._size
            self._credit = 0

    @cython.cfunc
    def sweep(self, keys: ssize) -> None:
        """Check about that many more keys, and drop those that are garbage."""
        if self._unswept:
            self._credit += keys
        while self._unswept and self._credit > 0:
            self._unswept -= 1
            self._credit -= self._shards[self._unswept].count
            self._renew(self._unswept)

    @cython.cfunc
    def copy(self) -> Rows:
        """Return an independent copy, without the garbage."""
        clone: Rows = Rows(self.floor.width)
        clone.floor.join(self.floor, self.floor.width)
        clone.count = self.count
        clone._shards = self._shards[:]
        clone._size = self._size
        clone._mask = self._mask
        for number in range(self._size):
            clone._renew(number)
        return clone

    @cython.cfunc
    @cython.exceptval(check=False)
    def _number(self, key: u64) -> ssize:
        number: ssize = key & self._mask
        return key & self._mask >> (number >= self._size)  # one bit fewer if its shard is not split yet

    @cython.cfunc
    @cython.inline
    def _shard(self, key: u64) -> Shard:
        return cython.cast(Shard, self._shards[self._number(key)])  # the cast spares a check of the type

    @cython.cfunc
    def _split(self) -> None:
        """Add a shard, which takes half the keys of the shard whose turn it is."""
        self._mask |= self._size
        number: ssize = self._number(self._size)
        old: Shard = self._shards[number]
        self._shards[number] = self._half(old, number)
        self._shards.append(self._half(old, self._size))
        self._size += 1
        self._refill(old)

    @cython.cfunc
    def _half(self, old: Shard, number: ssize) -> Shard:
        """Return an empty shard for half of `old`, which need not grow before its own turn to be split."""
        keys_then: ssize = SHARD_KEYS + SHARD_KEYS * number // (self._mask + 1)
        return old.successor(max(8 * keys_then // 5, old.count + 2), 2)

    @cython.cfunc
    def _renew(self, number: ssize) -> None:
        """Replace a shard by one without its garbage."""
        old: Shard = self._shards[number]
        new: Shard = old.successor(old.capacity, 1)
        self._shards[number] = new
        self._refill(old)
        if new.capacity > 3 * roomy(new.count):
            new.resize(roomy(new.count))

    @cython.cfunc
    def _refill(self, old: Shard) -> None:
        """Move the keys of a replaced shard to where they belong now, and drop those that are garbage."""
        self.count -= old.count
        for cell in range(old.capacity):
            if old.is_above(cell, self.floor):
                self._shard(old.key(cell)).adopt(old, cell)
                self.count += 1
