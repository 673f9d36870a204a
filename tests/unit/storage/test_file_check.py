"""The check of the whole data file refuses damage with an error, and never refuses what LMDB has written."""

import random
import struct
from contextlib import nullcontext
from pathlib import Path

import lmdb
import pytest

from epaxos.errors import StorageError
from epaxos.storage.datafile import DATA_FILE
from epaxos.storage.file_check import check_file
from epaxos.storage.records import commit, frame

PAGE = 4096
FREE_ROOT_AT, ROOT_AT, LAST_PAGE_AT = 80, 128, 136
"""The offsets of the two roots, and of the number of the last page, in a meta page of LMDB 0.9."""
FREE_PAGES_AT = 64
"""The offset of the free list's count of overflow pages, in a meta page."""
PAGES_AT = 12
"""The offset of the count of pages in the header of an overflow page."""


def filled(path: Path) -> bytearray:
    """Make a table of two levels with a free list, and return its file. The newest meta page is the first."""
    with lmdb.open(str(path), sync=False, lib_version=0) as env:
        for _ in range(2):
            commit(env, {b"key%04d" % n: bytes(100) for n in range(500)})
    return bytearray((path / DATA_FILE).read_bytes())


def root_offset(data: bytearray, at: int) -> int:
    return int(struct.unpack_from("<Q", data, at)[0]) * PAGE


@pytest.mark.parametrize("lib_version", [0, 1])
def test_the_lmdb_file_check_passes_an_intact_file_after_every_commit(tmp_path: Path, lib_version: int) -> None:
    rng = random.Random(1)
    for _ in range(25):
        with lmdb.open(str(tmp_path), map_size=1 << 28, sync=False, lib_version=lib_version) as env:
            sizes = rng.choices((None, None, 10, 300, 5_000, 200_000), k=rng.choice((1, 100)))
            commit(env, {b"%d" % rng.randrange(200): None if size is None else bytes(size) for size in sizes})
        check_file(tmp_path)


@pytest.mark.parametrize("root_at", [FREE_ROOT_AT, ROOT_AT])
def test_the_lmdb_file_check_refuses_a_zeroed_page_but_a_read_only_check_skips_the_free_list(
    tmp_path: Path, root_at: int
) -> None:
    data = filled(tmp_path)
    at = root_offset(data, root_at)
    data[at : at + PAGE] = bytes(PAGE)
    (tmp_path / DATA_FILE).write_bytes(data)
    with pytest.raises(StorageError, match="the records are damaged"):
        check_file(tmp_path)
    if root_at == FREE_ROOT_AT:
        check_file(tmp_path, only_reads=True)
    else:
        with pytest.raises(StorageError, match="the records are damaged"):
            check_file(tmp_path, only_reads=True)


@pytest.mark.parametrize("root_at", [FREE_ROOT_AT, ROOT_AT])
def test_the_lmdb_file_check_refuses_a_root_page_beyond_the_end_of_the_file(tmp_path: Path, root_at: int) -> None:
    data = filled(tmp_path)
    data[root_at + 7] ^= 0x10
    data[LAST_PAGE_AT + 1] ^= 0x10  # the file seems short, so the check of its length walks the trees
    (tmp_path / DATA_FILE).write_bytes(data)
    with pytest.raises(StorageError):
        check_file(tmp_path)


def test_the_lmdb_file_check_refuses_a_wrong_key_in_a_branch_page(tmp_path: Path) -> None:
    data = filled(tmp_path)
    at = root_offset(data, ROOT_AT)
    data[data.rindex(b"key0", at, at + PAGE) + 6] += 1
    (tmp_path / DATA_FILE).write_bytes(data)
    with pytest.raises(StorageError, match="a lookup does not find"):
        check_file(tmp_path)


def test_the_lmdb_file_check_passes_a_file_in_which_only_a_value_is_damaged(tmp_path: Path) -> None:
    data = filled(tmp_path)
    (tmp_path / DATA_FILE).write_bytes(data.replace(frame(b"key0250", bytes(100)), b"x" * 104))
    check_file(tmp_path)


def with_a_spare_page(path: Path) -> tuple[bytearray, int]:
    """Shorten a record of the free list from two pages to one, as LMDB does. Return the file and its offset."""
    keys = [b"%d" % n for n in range(40)]
    with lmdb.open(str(path), map_size=1 << 28, sync=False, lib_version=0) as env:
        commit(env, dict.fromkeys(keys, bytes(65_000)))
        commit(env, dict.fromkeys(keys) | {b"kept": b"value"})
    data = bytearray((path / DATA_FILE).read_bytes())
    root = root_offset(data, FREE_ROOT_AT)
    node = root + struct.unpack_from("<H", data, root + 16)[0]
    record = root_offset(data, node + 16)
    assert data[record + PAGES_AT] == 2
    struct.pack_into("<I", data, node, 8 * (1 + 500))
    struct.pack_into("<Q", data, record + 16, 500)
    return data, record


@pytest.mark.parametrize(
    ("in_header", "in_tree", "passes"), [(2, 2, True), (3, 2, False), (2, 3, False), (2, 1, False), (0, 0, False)]
)
def test_the_lmdb_file_check_passes_a_spare_page_of_the_free_list_if_both_counts_have_it(
    tmp_path: Path, in_header: int, in_tree: int, passes: bool
) -> None:
    data, record = with_a_spare_page(tmp_path)
    data[record + PAGES_AT] = in_header
    data[FREE_PAGES_AT] = in_tree
    (tmp_path / DATA_FILE).write_bytes(data)
    with nullcontext() if passes else pytest.raises(StorageError, match="the records are damaged"):
        check_file(tmp_path)
