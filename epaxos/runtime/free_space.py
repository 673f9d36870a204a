"""The one measure of how much a directory has free. `engine/space.py` judges it."""

import errno
import os
import shutil
import stat
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from epaxos.runtime import system

_UNIT_BYTES: Final = 1 << 20
"""Blocks beyond the end of a file count in these units. Any file system has a few, for the file's own index."""


def free_bytes(directory: Path | str, nameless: Iterable[int] = ()) -> int:
    """Return the bytes by which the files of a directory can still grow. Raises OSError.

    XFS sets aside blocks beyond the end of a growing file, about as many as the file has. `statvfs` counts them as
    used, but XFS gives them to whoever needs them. So they count as free here, for the files in the directory and in
    its folders, and for the descriptors in `nameless`. Elsewhere such blocks may be in use, as for ZFS's copies.
    """
    folder = Path(directory)
    if not system.is_xfs(folder):
        return shutil.disk_usage(folder).free
    is_shared = folder.stat().st_mode & stat.S_ISVTX  # as /tmp, whose many files belong to others
    files: list[Path | int] = [*nameless] if is_shared else [*nameless, *folder.glob("*"), *folder.glob("*/*")]
    return shutil.disk_usage(folder).free + sum(map(_set_aside_bytes, files))


def _set_aside_bytes(file: Path | int) -> int:
    with suppress(OSError):  # it was deleted meanwhile
        found = os.stat(file)  # it may be a descriptor
        return max(0, getattr(found, "st_blocks", 0) * 512 - found.st_size) // _UNIT_BYTES * _UNIT_BYTES
    return 0


def is_near_quota(directory: Path, size_bytes: int) -> bool:
    """True if a quota keeps a directory from taking so many bytes. `statvfs` shows few quotas, so this tries."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            if allocate := getattr(os, "posix_fallocate", None):
                allocate(file.fileno(), 0, size_bytes)
    except OSError as error:
        return error.errno == errno.EDQUOT
    return False
