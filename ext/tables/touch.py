"""The keys that some commands touch, read in place from their packed buffer. `epaxos/command.py` has the layout."""

import cython

from epaxos import command
from epaxos._ext.packing import check_frame

if not cython.compiled:
    from epaxos._ext.raw import Octets, Words, octets, ssize, u64, words

IN_BATCH = command.HEADER.size
"""Where the packed buffer of a batch begins."""
PACKED_HEADER = cython.declare(ssize, command.PACKED_HEADER.size)
READ = cython.declare(ssize, command.READ)
CONT = cython.declare(ssize, command.CONT)
WHOLE = cython.declare(ssize, command.WHOLE)


@cython.final
@cython.cclass
class Touch:
    """The entries of one packed buffer, numbered from 0. Keys may repeat."""

    count: ssize
    reads: cython.bint  # some entry only reads
    writes: cython.bint  # some entry writes
    whole_read: cython.bint  # some entry reads the whole state
    whole_write: cython.bint  # some entry writes the whole state
    _data: bytes  # it keeps the next two valid
    _words: Words  # an entry has two words, and the first is the hash of its key
    _octets: Octets  # an entry has 16 bytes, and the last is its flags
    _first_flags: ssize

    def __init__(self, data: bytes, at: ssize) -> None:
        """Read the packed buffer from `at` to the end of `data`. Raises ProtocolError if its lengths are wrong."""
        self.count = check_frame(data, at)  # all raw access relies on its check
        self._data = data
        self._words = words(data, at + PACKED_HEADER)
        self._octets = octets(data)
        self._first_flags = at + PACKED_HEADER + 15
        kinds: ssize = 0  # a bit for each combination of the two flags
        for entry in range(self.count):
            kinds |= 1 << (self._flags(entry) & (READ | WHOLE))
        self.whole_read = kinds & 1 << (READ | WHOLE) != 0
        self.whole_write = kinds & 1 << WHOLE != 0
        self.reads = kinds & 1 << READ != 0 or self.whole_read
        self.writes = kinds & 1 != 0 or self.whole_write

    @cython.cfunc
    @cython.exceptval(check=False)
    def key(self, entry: ssize) -> u64:
        """Return the hash of an entry's key. It means nothing if the entry touches the whole state."""
        return self._words[2 * entry]

    @cython.cfunc
    @cython.exceptval(check=False)
    def is_write(self, entry: ssize) -> cython.bint:
        return self._flags(entry) & READ == 0

    @cython.cfunc
    @cython.exceptval(check=False)
    def is_whole(self, entry: ssize) -> cython.bint:
        return self._flags(entry) & WHOLE != 0

    @cython.cfunc
    @cython.exceptval(check=False)
    def begins_command(self, entry: ssize) -> cython.bint:
        return entry == 0 or self._flags(entry) & CONT == 0

    @cython.cfunc
    @cython.exceptval(check=False)
    def has_whole(self) -> cython.bint:
        return self.whole_read or self.whole_write

    @cython.cfunc
    @cython.exceptval(check=False)
    def _flags(self, entry: ssize) -> ssize:
        flags: ssize = self._octets[self._first_flags + 16 * entry]
        return flags
