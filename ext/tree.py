# cython: boundscheck=False, wraparound=False, cdivision=True, infer_types=True
"""Checks the pages of LMDB's two B-trees: one page for the scrub, and all of them for a start.

The layout is that of LMDB 0.9 on 64-bit machines, little-endian, as its source documents it (`MDB_page`, `MDB_node`)::

    page    u64 number | u16 | u16 kind | u16 lower | u16 upper | u16 offset of each node … | unused | nodes
    node    u32 size of the value | u16 flags | u16 size of the key | key | value

The offsets end at `lower`, and the nodes begin at `upper`. In a branch page, the first six bytes of a node are the
number of a child, and the first key is unused. A large value has *overflow pages*: the node then holds the number of
the first, whose header has their count in place of `lower` and `upper`. `Format` has what differs in LMDB 1.0.
"""

from collections.abc import Callable

import cython

from epaxos._ext import records

if cython.compiled:
    from cython.cimports.epaxos._ext.raw import Octets, cut, load, octets, ssize, u64
else:
    from epaxos._ext.raw import Octets, cut, load, octets, ssize, u64

BRANCH = 0x01
LEAF = 0x02
OVERFLOW = 0x04
ELSEWHERE = 0x01
"""The flag of a node whose value is on overflow pages."""

NODE_BYTES = cython.declare(ssize, 8)
KEY_BYTES_MAX = cython.declare(ssize, records.KEY_BYTES_MAX)
RUN_PAGES = cython.declare(ssize, 16)  # the most pages in one read: larger buffers cost more than they save
SUBTREE = cython.declare(ssize, 0x06)  # the flags of a node whose value is a tree, which epaxos never writes
IS_ELSEWHERE = cython.declare(ssize, ELSEWHERE)


class BadPage(Exception):
    """A page cannot be what LMDB wrote there. It may hide any number of records."""


@cython.final
@cython.cclass
class Format:
    """One of the two formats that the `lmdb` package writes.

    LMDB 1.0 has a page's transaction after its number, counts offsets from the end of the header, and pads keys to an
    even size. Its nodes also have the transaction and the count of their overflow pages.
    """

    version = cython.declare(ssize, visibility="readonly")
    header_bytes = cython.declare(ssize, visibility="readonly")
    is_new: cython.bint

    def __init__(self, *, is_new: bool) -> None:
        self.version = 3 if is_new else 1
        self.header_bytes = 24 if is_new else 16
        self.is_new = is_new

    @cython.ccall
    def kind(self, page: bytes, number: u64) -> ssize:
        """Return the kind of a page, or 0 unless its header has this number."""
        if len(page) < self.header_bytes or load(octets(page), 0, 8) != number:
            return 0
        return load(octets(page), self.header_bytes - 6, 2)

    @cython.ccall
    def nodes(
        self,
        page: bytes,
        low: bytes,
        high: bytes,
        is_free: cython.bint,
        only_reads: cython.bint = False,
        only_references: cython.bint = False,
    ) -> list[tuple[bytes, int, int, int]]:
        """Return (key, offset of the value, its size, flags) for each node of a page that has a `kind`.

        A branch has the number of a child in place of the size, and `low` as its first key. With `only_references`,
        leave out the nodes that lead to no other page. The keys of the free list (`is_free`) are 64-bit numbers.

        Raises BadPage unless the keys ascend within [low, high), and the nodes fill their part of the page exactly.
        A wrong size of a node harms only a writer: LMDB moves the other nodes by that size when it deletes the node.
        """
        data: Octets = octets(page)
        base: ssize = self.header_bytes if self.is_new else 0
        is_leaf: cython.bint = load(data, self.header_bytes - 6, 2) == LEAF
        lower: ssize = base + load(data, self.header_bytes - 4, 2)
        upper: ssize = base + load(data, self.header_bytes - 2, 2)
        if lower % 2 or not self.header_bytes < lower <= upper <= len(page):
            raise _misfit(data)
        found = []
        unused_bytes: ssize = len(page) - upper
        last_at: ssize = 0
        last_bytes: ssize = 0
        index: ssize
        for index in range((lower - self.header_bytes) // 2):
            at: ssize = base + load(data, self.header_bytes + 2 * index, 2)
            key_at: ssize = at + NODE_BYTES
            if at < upper or key_at > len(page):
                raise _misfit(data)
            size: ssize = load(data, at, 4 if is_leaf else 6)
            flags: ssize = load(data, at + 4, 2) if is_leaf else 0
            key_bytes: ssize = load(data, at + 6, 2)
            value_at: ssize = key_at + key_bytes + (key_bytes % 2 if self.is_new else 0)
            end: ssize = value_at
            if is_leaf:
                end += (24 if self.is_new else 8) if flags & IS_ELSEWHERE else size
            if end > len(page) or flags & SUBTREE:
                raise _misfit(data)
            unused_bytes -= end - at + end % 2
            if not is_leaf and not index:
                found.append((low, value_at, size, flags))
                continue
            if not 0 < key_bytes <= KEY_BYTES_MAX or (is_free and key_bytes != 8):
                raise _misfit(data)
            if last_at:
                is_in_order = _precedes(data, last_at, last_bytes, data, key_at, key_bytes, is_free)
            else:
                is_in_order = not _precedes(data, key_at, key_bytes, octets(low), 0, len(low), is_free)
            if not is_in_order:
                raise _misplaced(data)
            last_at = key_at
            last_bytes = key_bytes
            if not (only_references and is_leaf) or flags & IS_ELSEWHERE:
                found.append((cut(data, key_at, key_bytes), value_at, size, flags))
        if last_at and not _precedes(data, last_at, last_bytes, octets(high), 0, len(high), is_free):
            raise _misplaced(data)
        if unused_bytes and not only_reads:
            raise _misfit(data)
        return found


@cython.cfunc
@cython.exceptval(check=False)
def _precedes(
    one: Octets, at: ssize, size: ssize, other: Octets, other_at: ssize, other_size: ssize, is_free: cython.bint
) -> cython.bint:
    """True if one key sorts before the other."""
    if is_free and size == 8 == other_size:
        return load(one, at, 8) < load(other, other_at, 8)
    shared: ssize = min(size, other_size)
    index: ssize = 0
    while index + 8 <= shared and load(one, at + index, 8) == load(other, other_at + index, 8):
        index += 8
    while index < shared and one[at + index] == other[other_at + index]:
        index += 1
    return bool(one[at + index] < other[other_at + index]) if index < shared else size < other_size


@cython.cfunc
def _misfit(page: Octets) -> BadPage:
    return BadPage(f"the records of page {load(page, 0, 8)} do not fit it")


@cython.cfunc
def _misplaced(page: Octets) -> BadPage:
    return BadPage(f"a lookup does not find the keys of page {load(page, 0, 8)}")


@cython.final
@cython.cclass
class Walk:
    """Visits every page that the trees of one commit lead to, and checks that no page has two uses.

    Of a large value it reads only the header, except in the free list. Its methods raise BadPage and OSError.
    """

    uses = cython.declare(bytearray, visibility="readonly")  # for each page: 1 if it is visited or listed as free
    _read: Callable[[int, int], bytes]
    _format: Format
    _page_bytes: ssize
    _stored_pages: u64
    _transaction: u64
    _only_reads: cython.bint
    _is_free: cython.bint
    _branches: u64
    _leaves: u64
    _overflows: u64
    _records: u64

    def __init__(
        self,
        read: Callable[[int, int], bytes],
        format_: Format,
        *,
        page_bytes: int,
        pages: int,
        stored_pages: int,
        transaction: int,
        only_reads: bool,
    ) -> None:
        """`read` takes a size and an offset. The commit has `pages`, and the file has the first `stored_pages`."""
        self.uses = bytearray(pages)
        self._read = read
        self._format = format_
        self._page_bytes = page_bytes
        self._stored_pages = min(pages, stored_pages)
        self._transaction = transaction
        self._only_reads = only_reads

    def tree(self, root: int, depth: int, low: bytes, high: bytes, *, is_free: bool) -> tuple[int, int, int, int]:
        """Check a tree that is not empty. Return its numbers of branch, leaf and overflow pages, and of records."""
        self._is_free = is_free
        self._branches = self._leaves = self._overflows = self._records = 0
        self._visit_all([root], [low, high], depth)
        return self._branches, self._leaves, self._overflows, self._records

    @cython.cfunc
    def _visit_all(self, numbers: list[int], bounds: list[bytes], depth: ssize) -> None:
        """Visit pages of one level. Adjacent pages share a read, since system calls take most of a walk's time."""
        kind: ssize = BRANCH if depth > 1 else LEAF
        begin: ssize = 0
        end: ssize
        index: ssize
        for end, number in enumerate(numbers, 1):
            self._use(number, self._stored_pages)
            if end < len(numbers) and end % RUN_PAGES and numbers[end] == number + 1:
                continue
            run: bytes = self._read((end - begin) * self._page_bytes, numbers[begin] * self._page_bytes)
            for index in range(begin, end):
                page = run[(index - begin) * self._page_bytes : (index - begin + 1) * self._page_bytes]
                if len(page) != self._page_bytes:
                    raise BadPage(f"page {numbers[index]} cannot be read")
                self._check_header(page, numbers[index], kind)
                self._visit(page, depth, bounds[index], bounds[index + 1])
            begin = end

    @cython.cfunc
    def _visit(self, page: bytes, depth: ssize, low: bytes, high: bytes) -> None:
        nodes = self._format.nodes(page, low, high, self._is_free, self._only_reads, not self._is_free)
        if depth > 1:
            self._branches += 1
            self._visit_all([node[2] for node in nodes], [node[0] for node in nodes] + [high], depth - 1)
            return
        self._leaves += 1
        lower: ssize = load(octets(page), self._format.header_bytes - 4, 2)
        self._records += (lower if self._format.is_new else lower - self._format.header_bytes) // 2
        for _, at, size, flags in nodes:
            value = self._large_value(page, at, size) if flags & ELSEWHERE else page[at : at + size]
            if self._is_free:
                self._list_as_free(value)

    @cython.cfunc
    def _large_value(self, leaf: bytes, at: ssize, size: ssize) -> bytes:
        """Check the overflow pages of a node. In the free list, return its value."""
        header_bytes: ssize = self._format.header_bytes
        first: u64 = load(octets(leaf), at, 8)
        needed: u64 = (header_bytes + size - 1) // self._page_bytes + 1
        self._use(first, self._stored_pages)
        header: bytes = self._read(header_bytes, first * self._page_bytes)
        self._check_header(header, first, OVERFLOW)
        count: u64 = load(octets(header), header_bytes - 4, 4)
        in_node: u64 = load(octets(leaf), at + 16, 8) if self._format.is_new else count
        # LMDB may shorten a record of the free list in place, and the record then keeps its pages.
        if count < needed or (count > needed and not self._is_free) or in_node not in (needed, count):
            raise BadPage(f"the value on page {first} has a wrong size")
        number: u64
        for number in range(first + 1, first + count):
            self._use(number, self._stored_pages)
        self._overflows += count
        return self._read(size, first * self._page_bytes + header_bytes) if self._is_free else b""

    @cython.cfunc
    def _list_as_free(self, value: bytes) -> None:
        """Check a record of the free list: a count, followed by that many page numbers in falling order."""
        if not value or len(value) % 8 or load(octets(value), 0, 8) != len(value) // 8 - 1:
            raise BadPage("the list of free pages is unreadable")
        end: u64 = len(self.uses)
        at: ssize
        for at in range(8, len(value), 8):
            number: u64 = load(octets(value), at, 8)
            self._use(number, end)
            end = number

    @cython.cfunc
    def _check_header(self, page: bytes, number: u64, kind: ssize) -> None:
        if self._format.kind(page, number) != kind:
            raise BadPage(f"page {number} has a wrong header")
        if self._format.is_new and load(octets(page), 8, 8) > self._transaction:
            raise BadPage(f"page {number} is newer than the last commit")

    @cython.cfunc
    def _use(self, number: u64, end: u64) -> None:
        if not 2 <= number < end:  # pages 0 and 1 are the meta pages
            raise BadPage(f"page {number} is out of range")
        if self.uses[number]:
            raise BadPage(f"page {number} has two uses")
        self.uses[number] = 1
