"""The check of the whole data file refuses damage with an error, and never refuses what LMDB has written."""

import os
import random
import struct
from contextlib import nullcontext
from pathlib import Path

import lmdb
import pytest
from lmdb.verify import verify

from epaxos.errors import StorageError
from epaxos.storage.datafile import DATA_FILE
from epaxos.storage.file_check import check_file
from epaxos.storage.records import commit, frame

PAGE = 4096
FREE_ROOT_AT, ROOT_AT, LAST_PAGE_AT = 80, 128, 136
"""The offsets of the two roots, and of the number of the last page, in a meta page of LMDB 0.9."""
DEPTH_AT = 94
"""The offset of the depth of the tree of records, in a meta page."""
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


@pytest.mark.parametrize("at", [DEPTH_AT, LAST_PAGE_AT + 5])
def test_the_lmdb_file_check_refuses_an_absurd_depth_or_number_of_pages(tmp_path: Path, at: int) -> None:
    data = filled(tmp_path)
    check_file(tmp_path)
    data[at] ^= 0x40
    (tmp_path / DATA_FILE).write_bytes(data)
    with pytest.raises(StorageError, match=r"a meta page is unreadable|cut short"):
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


@pytest.mark.parametrize("lib_version", [0, 1])
def test_the_lmdb_file_check_refuses_a_file_that_lacks_any_page_of_a_large_value(
    tmp_path: Path, lib_version: int
) -> None:
    with lmdb.open(str(tmp_path), map_size=1 << 24, sync=False, lib_version=lib_version) as env:
        for number in range(8):  # frees single pages, so that the trees of the last commit lie before its value
            commit(env, {b"small": b"%d" % number})
        commit(env, {b"large": FILLER * 100_000})
        page_bytes = env.stat()["psize"]
    file = tmp_path / DATA_FILE
    data = file.read_bytes()
    assert data[-page_bytes:].startswith(FILLER * 4), "the file ends with the value"
    check_file(tmp_path)
    for pages in range(1, 100_000 // page_bytes + 1):
        os.truncate(file, len(data) - pages * page_bytes)
        with pytest.raises(StorageError):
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


@pytest.mark.parametrize(("lib_version", "pages"), [(0, 1020), (1, 1018)])
def test_the_lmdb_file_check_passes_a_spare_page_that_lmdb_itself_has_left(
    tmp_path: Path, lib_version: int, pages: int
) -> None:
    """LMDB reserves two pages for a record of the free list. That shortens the list, and the record then needs one."""
    with lmdb.open(str(tmp_path), map_size=1 << 28, sync=False, lib_version=lib_version) as env:
        for records in {b"large": bytes(pages * PAGE)}, {b"large": None}, {b"a": b""}, {b"a": bytes(900)}:
            commit(env, records)
    assert any("mp_pages" in finding for finding in verify(str(tmp_path)))
    check_file(tmp_path)


FILLER = b"\xee"


def with_every_kind_of_page(path: Path, lib_version: int) -> dict[bytes, bytes]:
    """Make a table of three levels with large values and a free list, and return its stored values."""
    sizes = {FILLER * 500 + b"%d" % n: 1200 for n in range(10, 30)} | {b"a": 5, b"bb": 9000, b"c": 3000, b"dd": 70}
    with lmdb.open(str(path), sync=False, lib_version=lib_version) as env:
        for keys in sizes, (b"a", b"c"), (b"bb",):
            commit(env, {key: FILLER * sizes[key] for key in keys})
        assert env.stat()["depth"] == 3
    return {key: frame(key, FILLER * size) for key, size in sizes.items()}


def assert_lmdb_is_safe(path: Path, stored: dict[bytes, bytes]) -> None:
    """Check that one flipped bit costs at most one record, also while the records are deleted one by one."""
    assert [finding for finding in verify(str(path)) if "a leak" not in finding] == []
    with lmdb.open(str(path), sync=False, lock=False) as env:
        with env.begin() as transaction:
            found = dict(transaction.cursor())
            assert all(transaction.get(key) == value for key, value in found.items())
        assert len(found) == len(stored) and len(found.items() - stored.items()) <= 1
        for key in sorted(found, key=len)[:6]:
            commit(env, {key: None})
            del found[key]
            with env.begin() as transaction:
                assert dict(transaction.cursor()) == found
    check_file(path)


@pytest.mark.parametrize("lib_version", [0, 1])
@pytest.mark.parametrize("share", [0.02, pytest.param(1, marks=pytest.mark.long)])
def test_the_lmdb_file_check_passes_a_flipped_bit_only_if_lmdb_and_its_verifier_cope(
    tmp_path: Path, lib_version: int, share: float
) -> None:
    stored = with_every_kind_of_page(tmp_path, lib_version)
    file = tmp_path / DATA_FILE
    data = file.read_bytes()
    places = [at for at in range(len(data)) if data[max(0, at - 7) : at + 1].strip(FILLER + b"\0")]
    bits = [(at, 1 << bit) for at in places if data[at] != FILLER[0] for bit in range(8)]
    refused = 0
    with file.open("r+b", buffering=0) as opened:
        for at, mask in (tried := random.Random(1).sample(bits, int(share * len(bits)))):
            os.pwrite(opened.fileno(), bytes([data[at] ^ mask]), at)
            try:
                check_file(tmp_path)
            except StorageError:
                refused += 1
            else:
                assert_lmdb_is_safe(tmp_path, stored)
            os.pwrite(opened.fileno(), data, 0)
            opened.truncate(len(data))
    assert 0 < refused < len(tried)


@pytest.mark.parametrize("lib_version", [0, 1])
def test_the_lmdb_file_check_lets_only_a_reader_past_a_wrong_size_of_a_value(tmp_path: Path, lib_version: int) -> None:
    """To delete the record, LMDB would move its neighbours by the wrong size, over another record."""
    stored = with_every_kind_of_page(tmp_path, lib_version)
    file = tmp_path / DATA_FILE
    node = struct.pack("<IHH", len(stored[b"dd"]), 0, 2) + b"dd"
    file.write_bytes(file.read_bytes().replace(node, bytes([node[0] ^ 8]) + node[1:]))
    check_file(tmp_path, only_reads=True)
    with pytest.raises(StorageError, match="do not fit"):
        check_file(tmp_path)
