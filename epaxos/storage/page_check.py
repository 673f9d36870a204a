"""Checks the pages of a large data file just before LMDB first touches them, so that a start need not read them all.

A start reads all votes that can still matter. So it refuses a file with damage that could hide one, as it does after
`file_check.py`. The pages of the retained log are checked by their first reader, or by the scrub.

The check of a key covers the path to its leaf, and both neighbours of that leaf. LMDB steps to those at the end of a
search, and merges them after a deletion. The check also reads the key's value, since a read error in LMDB's memory map
kills the process.

Only the check of the whole file proves that the free list names no page that is in use. If it names one that no start
reads, LMDB overwrites that page, and the scrub or the next reader finds keys that do not belong there.
"""

from __future__ import annotations

import os
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from epaxos.errors import StorageError
from epaxos.runtime import system
from epaxos.storage.datafile import (
    BRANCH,
    DATA_FILE,
    ELSEWHERE,
    LEAF,
    NO_ROOT,
    OVERFLOW,
    BadPage,
    Meta,
    TreePage,
    TreeReader,
    Unreadable,
)
from epaxos.storage.identity import LOST
from epaxos.storage.records import END_OF_KEYS

WHOLE_BYTES_MAX: Final = 64 << 20
"""A start checks a file of up to this size as a whole, which takes at most two seconds."""
VALUES_BYTES: Final = 1 << 18
"""One check reads further large values of its leaf only up to this size. Commands wait meanwhile."""
BOUNDS_MAX: Final = 1 << 15
"""With so many bounds of checked ranges, all are forgotten."""
FREE_LIST_READS: Final = 4
"""So many versions of the free list are compared with the pages in use. A start reads its votes sooner."""
_META_READS: Final = 100
"""Commits in quick succession may change both meta pages while they are read."""
_CACHED_PAGES: Final = 32
_FREE_FLAGS: Final = 0x08
"""`MDB_INTEGERKEY`. The bits beyond `_TREE_FLAGS` belong to the environment."""
_TREE_FLAGS: Final = 0x7E


def is_large(directory: Path) -> bool:
    """True if the data file in `directory` is too large for a start to check all of it."""
    file = directory / DATA_FILE
    return file.exists() and file.stat().st_size > WHOLE_BYTES_MAX


class _Leaf(NamedTuple):
    """A leaf, and the range of keys whose search ends there."""

    page: TreePage
    low: bytes
    high: bytes


class PageCheck(TreeReader):
    """The checked ranges of keys in one data file. Pages that LMDB writes from checked pages need no check.

    The caller of `check` holds a lock, and keeps LMDB from reusing pages. Any thread may call `has_checked`.
    """

    def __init__(self, directory: Path, unreadable: dict[bytes, Unreadable]) -> None:
        """Check the meta pages and the free list. No commit may be running. Raises StorageError and OSError."""
        super().__init__(unreadable)
        self._directory = directory
        self._bounds: list[bytes] = []
        """The first key of each checked range, and the first key after it, in order."""
        self._parsed = lru_cache(_CACHED_PAGES)(self._parse_strictly)
        self._is_free = bytearray()
        """For each page, whether the free list of the transaction `_free_at` has it. Empty after `FREE_LIST_READS`."""
        self._free_at = -1
        self._free_reads = 0
        self._fd = system.open_file(directory / DATA_FILE, os.O_RDONLY)
        with ExitStack() as on_error:
            on_error.callback(self.close)
            try:
                self._check_metas()
                self._newest_meta()
            except BadPage as error:
                raise self._damaged(error) from None
            on_error.pop_all()

    def close(self) -> None:
        """Close the file."""
        os.close(self._fd)

    def has_checked(self, key: bytes) -> bool:
        """True if LMDB may search, read or write this key without a further check."""
        return bisect_right(self._bounds, key) % 2 == 1

    def check(self, key: bytes) -> None:
        """Check what LMDB touches for a key. Raises StorageError. A lost value is added to `unreadable` instead."""
        if self.has_checked(key):
            return
        try:
            meta = self._newest_meta()
            if meta.root == NO_ROOT and not meta.depth:
                self._add(b"", END_OF_KEYS)
                return
            leaf = self._leaf(meta, key)
            if leaf.low:
                self._leaf(meta, leaf.low, is_before=True)
            if leaf.high < END_OF_KEYS:
                self._leaf(meta, leaf.high)
            self._add(*self._check_values(leaf, key))
        except BadPage as error:
            raise self._damaged(error) from None
        except OSError as error:
            raise StorageError(f"{self._directory}: cannot read: {error}. Check the kernel's log") from error

    def require(self, keys: Iterable[bytes]) -> None:
        """As `check`, for a caller that is alone with the file, and cannot pass over a value without a header."""
        for key in keys:
            self.check(key)
            if self.unreadable.get(key) is Unreadable.HEADER:
                raise self._damaged(BadPage(f"the first page of the record {key!r} is lost"))

    def _damaged(self, error: BadPage) -> StorageError:
        return StorageError(f"{self._directory}: the records are damaged: {DATA_FILE}: {error}. So {LOST}")

    def _add(self, low: bytes, high: bytes) -> None:
        if len(self._bounds) >= BOUNDS_MAX:
            self._bounds = []
        first = bisect_left(self._bounds, low)
        last = bisect_right(self._bounds, high)
        self._bounds[first:last] = [low] * (first % 2 == 0) + [high] * (last % 2 == 0)

    # -- the meta pages and the free list

    def _check_metas(self) -> None:
        """Raise BadPage if damage may make LMDB take the older meta page for the newer."""
        metas = self._metas()
        if len(metas) < 2 or abs(metas[0].transaction - metas[1].transaction) != 1:
            raise BadPage("the meta pages do not fit together")
        if any(each.flags & _TREE_FLAGS or each.free_flags & _TREE_FLAGS != _FREE_FLAGS for each in metas):
            raise BadPage("a meta page has wrong flags")
        if len({(each.version, each.page_bytes) for each in metas}) > 1:
            raise BadPage("the meta pages name different formats")

    def _newest_meta(self) -> Meta:
        """Return a meta page that is at least as new as the caller's read transaction."""
        for _ in range(_META_READS):
            if len(metas := self._metas()) == 2:
                meta = max(metas, key=lambda each: each.transaction)
                self._pages = meta.last_page + 1
                if meta.transaction != self._free_at:
                    self._read_free_list(meta)
                return meta
        raise BadPage("a meta page is unreadable")

    def _read_free_list(self, meta: Meta) -> None:
        """Note the free pages. A damaged pointer to one of them could bring back an older vote."""
        self._free_at = meta.transaction
        self._free_reads += 1
        self._is_free = bytearray()
        if self._free_reads > FREE_LIST_READS:
            return
        free = [page for pages in self._free_lists(meta) for page in pages]
        used = meta.branches + meta.leaves + meta.overflows
        of_free_list = meta.free_branches + meta.free_leaves + meta.free_overflows
        # Pages may be wasted, and the last ones may never have been written. Far more of them is a damaged number.
        most = len(free) + 2 * os.fstat(self._fd).st_size // self._page_bytes
        if not 2 + used + of_free_list + len(free) <= self._pages <= most:
            raise BadPage("the numbers of used and free pages do not add up")
        self._is_free = bytearray(self._pages)
        for page in free:
            self._is_free[page] = 1
        if self._is_free.count(1) < len(free):
            raise BadPage("a page is free twice")

    def _page(self, number: int, size_bytes: int, kinds: int) -> bytes:
        data = super()._page(number, size_bytes, kinds)
        if any(self._is_free[number : number + -(-size_bytes // self._page_bytes)]):
            raise BadPage(f"page {number} is both free and in use")
        if self._format.has_transactions and int.from_bytes(data[8:16], "little") > self._free_at:
            raise BadPage(f"page {number} is newer than its transaction")  # LMDB 1.0 would write into its map
        return data

    # -- the records

    def _leaf(self, meta: Meta, key: bytes, *, is_before: bool = False) -> _Leaf:
        """Check the path to the leaf of a key, or of the keys just before it."""
        number = meta.root
        low = b""
        high = END_OF_KEYS
        for _ in range(meta.depth - 1):
            page = self._parsed(self._page(number, self._page_bytes, BRANCH), number)
            page.check_keys(low, high)
            at = (bisect_left if is_before else bisect_right)(page.keys, key)
            low = page.keys[at - 1] if at else low
            high = page.keys[at] if at < len(page.keys) else high
            _, _, size, flags = page.nodes[at]
            number = size | flags << 32
        # The depth counts. A damaged root that names a lower page in use would hide all other records.
        page = self._parsed(self._page(number, self._page_bytes, LEAF), number)
        page.check_keys(low, high)
        return _Leaf(page, low, high)

    def _parse_strictly(self, data: bytes, number: int) -> TreePage:
        """Parse a page whose nodes must fill its end without a gap. A damaged count or length leaves one."""
        page = self._parse(data, number)
        format_ = self._format
        end = format_.base + format_.header.unpack_from(data)[-1]
        for key, at, size_bytes, flags in sorted(page.nodes, key=lambda node: node[1]):
            if at != format_.value_at(end, len(key)) or (page.is_leaf and flags & ~ELSEWHERE):
                raise BadPage(f"the records of page {number} do not fit it")
            end = at + (0 if not page.is_leaf else format_.reference_bytes if flags else size_bytes)
            end += end % 2
        if end != len(data):
            raise BadPage(f"the records of page {number} do not fill it")
        return page

    def _check_values(self, leaf: _Leaf, key: bytes) -> tuple[bytes, bytes]:
        """Read the large values of a leaf from a key on. Return the range around that key in which none is unread."""
        low = leaf.low
        end_bytes = self.read_bytes + VALUES_BYTES
        for node in leaf.page.nodes:
            if not node[3]:
                continue
            if node[0] < key:
                low = node[0] + b"\0"
            elif self.read_bytes >= end_bytes:
                return low, node[0]
            elif not self.has_checked(node[0]):
                self._check_value(leaf.page.data, *node)
        return low, leaf.high

    def _check_value(self, page: bytes, key: bytes, at: int, size_bytes: int, flags: int) -> None:
        with suppress(BadPage):
            self._value(page, key, at, size_bytes, flags)
        header = self._format.header
        *_, count_low, count_high = header.unpack(self._read_header(page, at))
        if count_low | count_high << 16 != -(-(header.size + size_bytes) // self._page_bytes):
            self.unreadable[key] = Unreadable.HEADER  # a deletion would free the wrong pages

    def _read_header(self, page: bytes, at: int) -> bytes:
        """Return the header of the large value whose reference is at this place in a leaf, or zeros."""
        size_bytes = self._format.header.size
        with suppress(BadPage):
            return self._page(int.from_bytes(page[at : at + 8], "little"), size_bytes, OVERFLOW)
        return bytes(size_bytes)
