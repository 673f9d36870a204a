"""Checks the structure of LMDB's data file, before a start or a tool lets LMDB read it.

LMDB's pages have no checksums, and LMDB trusts them: it aborts the process on a zeroed page, and overwrites records if
its free list is wrong. So `ext/tree.py`, which maps nothing, reads every page of its trees first. Values are not
checked here, since a replica may start with a damaged value that it does not need. A page that is neither in use nor
free is only wasted, and passes.
"""

import errno
from pathlib import Path

from epaxos._ext.tree import BadPage
from epaxos.errors import StorageError
from epaxos.runtime import system
from epaxos.storage.datafile import DATA_FILE, HEAD_BYTES, DataFile, check_length, has_unknown_format
from epaxos.storage.identity import LOST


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
            DataFile(opened.fileno()).check(only_reads=only_reads)
        return
    except BadPage as error:
        finding = str(error)
    except OSError as error:
        if error.errno != errno.EIO:
            raise StorageError(
                f"{file} cannot be read: {error}. Check the permissions, the limits on memory, and the kernel's log"
            ) from error
        finding = "the disk cannot read a page that LMDB needs (EIO)"
    raise StorageError(f"{directory}: the records are damaged: {DATA_FILE}: {finding}. So {LOST}")
