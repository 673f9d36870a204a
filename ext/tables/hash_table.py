"""A hash table in raw memory. A dict would need two Python objects and several cache misses for each key."""

import cython

if not cython.compiled:
    from epaxos._ext.raw import U64, Void, Words, prefetch, ssize, u64, words

GOLDEN = cython.declare(u64, 0x9E3779B97F4A7C15)
"""Times this number, the top bits of any hashes are spread well."""


@cython.cclass
class HashTable:
    """A word for each key hash, with linear probing. The word 0 stands for a key that is absent.

    A *cell* is the place of one key, and is valid until the next `remove` or `resize`. The table never grows by itself:
    its owner must keep at least one cell free.
    """

    count: ssize
    capacity: ssize
    _memory: bytearray
    _cells: Words  # two words for each cell: the key hash, and its word

    def __init__(self, capacity: ssize) -> None:
        self._allocate(capacity)

    @cython.cfunc
    @cython.inline
    @cython.exceptval(check=False)
    def find(self, key: u64) -> ssize:
        """Return the cell of `key`, or the free cell that it would get."""
        cell: ssize = self._home(key)
        while self.word(cell) and self.key(cell) != key:
            cell = self._after(cell)
        return cell

    @cython.cfunc
    @cython.inline
    @cython.exceptval(check=False)
    def expect(self, key: u64) -> Void:
        """Ask the processor for the memory that `find` will read. Most searches end within three cells."""
        home = self._home(key)
        prefetch(self._cells, 2 * home)
        prefetch(self._cells, 2 * home + 5)

    @cython.cfunc
    @cython.inline
    @cython.exceptval(check=False)
    def key(self, cell: ssize) -> u64:
        return self._cells[2 * cell]

    @cython.cfunc
    @cython.inline
    @cython.exceptval(check=False)
    def word(self, cell: ssize) -> u64:
        return self._cells[2 * cell + 1]

    @cython.cfunc
    @cython.inline
    @cython.exceptval(check=False)
    def put(self, cell: ssize, key: u64, word: u64) -> Void:
        """Store a word other than 0 in the cell that `find` has returned for `key`."""
        self.count += self.word(cell) == 0
        self._cells[2 * cell] = key
        self._cells[2 * cell + 1] = word

    @cython.cfunc
    @cython.inline
    def remove(self, hole: ssize) -> None:
        """Free a used cell. Each later key whose search would end at the hole moves back into it."""
        cell: ssize = self._after(hole)
        while self.word(cell):
            if self._distance(self._home(self.key(cell)), cell) >= self._distance(hole, cell):
                self._cells[2 * hole] = self.key(cell)
                self._cells[2 * hole + 1] = self.word(cell)
                hole = cell
            cell = self._after(cell)
        self._cells[2 * hole + 1] = 0
        self.count -= 1

    @cython.cfunc
    @cython.inline
    def resize(self, capacity: ssize) -> None:
        """Move all keys into `capacity` new cells."""
        memory: bytearray = self._memory
        old: Words = words(memory, 0)
        self._allocate(capacity)
        at: ssize
        for at in range(0, len(memory) // 8, 2):
            if old[at + 1]:
                self.put(self.find(old[at]), old[at], old[at + 1])

    @cython.cfunc
    @cython.inline
    def _allocate(self, capacity: ssize) -> None:
        self._memory = bytearray(16 * capacity)
        self._cells = words(self._memory, 0)
        self.capacity = capacity
        self.count = 0

    @cython.cfunc
    @cython.inline
    @cython.exceptval(check=False)
    def _home(self, key: u64) -> ssize:
        """Return the cell at which the search for `key` begins: a fraction of 32 bits, times the capacity."""
        return ((key * GOLDEN & U64) >> 32) * self.capacity >> 32

    @cython.cfunc
    @cython.inline
    @cython.exceptval(check=False)
    def _after(self, cell: ssize) -> ssize:
        return cell + 1 if cell + 1 < self.capacity else 0

    @cython.cfunc
    @cython.inline
    @cython.exceptval(check=False)
    def _distance(self, first: ssize, last: ssize) -> ssize:
        return last - first if first <= last else last - first + self.capacity
