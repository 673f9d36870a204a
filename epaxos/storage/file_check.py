"""Checks the structure of LMDB's data file, before a start or a tool lets LMDB read it.

LMDB's pages have no checksums, and LMDB trusts them: it aborts the process on a zeroed page, and overwrites records if
its free list is wrong. So the verifier of the `lmdb` package, which maps nothing, reads the file first. Values are not
checked here, since a replica may start with a damaged value that it does not need.
"""

import errno
import os
import re
import struct
from pathlib import Path
from typing import Final

import lmdb
from lmdb.verify import VerifyError, verify

from epaxos.errors import StorageError
from epaxos.runtime import system
from epaxos.storage.datafile import DATA_FILE, HEAD_BYTES, check_length, has_unknown_format
from epaxos.storage.identity import LOST

_LONG_HEADER: Final = re.compile(r"freeDB DB: overflow page \d+ header mp_pages (\d+) != OVPAGES\(\d+\)=(\d+)")
_LONG_NODE: Final = re.compile(r"freeDB DB: page \d+ node \d+ overflow op_pages (\d+) != OVPAGES\(\d+\)=(\d+)")
_LONG_TREE: Final = re.compile(r"freeDB DB: walked (\d+) overflow pages, record says (\d+)")
"""The verifier's findings about the page counts of the free list. Only LMDB 1.0 has such a count in a node."""


def check_file(directory: Path, *, only_reads: bool = False) -> None:
    """Raise StorageError if the data file in `directory` is damaged. A missing or empty file passes.

    With `only_reads`, damage that harms only a writer passes too. No process may write to the file meanwhile.
    """
    file = directory / DATA_FILE
    try:
        if not file.exists() or not file.stat().st_size:
            return
        with file.open("rb") as opened:
            if has_unknown_format(lambda offset: system.pread(opened.fileno(), HEAD_BYTES, offset)):
                raise StorageError(
                    f"{file} has a format of LMDB that this release cannot check. Keep the directory, and install the "
                    "releases of epaxos and `lmdb` that wrote it"
                )
        check_length(directory)
        findings = verify(os.fspath(file))  # type: ignore[no-untyped-call]
        finding = next((each for each in _without_spare_pages(findings) if _matters(each, only_reads=only_reads)), "")
        finding = finding or _hidden_key(directory)
    except (VerifyError, struct.error, RecursionError, lmdb.CorruptedError, lmdb.InvalidError) as error:
        finding = str(error)
    except (OSError, lmdb.Error) as error:
        if getattr(error, "errno", None) != errno.EIO:
            raise StorageError(
                f"{file} cannot be read: {error}. Check the permissions, the limits on memory, and the kernel's log"
            ) from error
        finding = "the disk cannot read a page that LMDB needs (EIO)"
    if finding:
        raise StorageError(f"{directory}: the records are damaged: {DATA_FILE}: {finding}. So {LOST}")


def _without_spare_pages(findings: list[str]) -> list[str]:
    """Leave out the findings about spare pages of the free list, if all counts of these pages agree.

    LMDB's `mdb_freelist_save` may shorten a long record in place, and the record then keeps its pages. The `_bigdata`
    of `lmdb.verify` expects exactly as many pages as the value needs. A flipped bit in one count makes the counts
    disagree, and is still reported, since LMDB would then free pages that are in use.
    """

    def excess(pattern: re.Pattern[str]) -> list[int]:
        return [int(match[1]) - int(match[2]) for match in map(pattern.fullmatch, findings) if match]

    spare = excess(_LONG_HEADER)
    if not spare or min(spare) < 0 or excess(_LONG_TREE) != [-sum(spare)] or excess(_LONG_NODE) not in ([], spare):
        return findings
    patterns = _LONG_HEADER, _LONG_NODE, _LONG_TREE
    return [each for each in findings if not any(pattern.fullmatch(each) for pattern in patterns)]


def _matters(finding: str, *, only_reads: bool) -> bool:
    """True if a finding of the verifier is harmful. Wasted space is not. With `only_reads`, nor is the free list."""
    return "neither reachable nor in the freeDB" not in finding and not (only_reads and "freeDB" in finding)


def _hidden_key(directory: Path) -> str:
    """Describe the first key that a scan finds and a lookup does not. The verifier ignores the keys of branch pages."""
    with (
        lmdb.open(os.fsencode(directory), map_size=1, readonly=True, lock=False, create=False) as env,
        env.begin() as transaction,
    ):
        lookup = transaction.cursor()
        for key in transaction.cursor().iternext(values=False):
            if not lookup.set_key(key):
                return f"a lookup does not find the key {key!r}"
    return ""
