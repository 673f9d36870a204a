"""Opens LMDB for writing. On a copy-on-write file system, LMDB's lock file is put in memory.

Every transaction, even a read, writes to LMDB's lock file through a memory map. On btrfs that write needs free space,
and without any the process gets SIGBUS. The lock file cannot be left out: it keeps the pages of a reader, such as the
scrub, from being reused. The data directory has a lock of its own, which keeps a second replica out.

Elsewhere the lock file stays on the disk, so that a tool such as `mdb_copy` can read a running table.
"""

import os
from contextlib import ExitStack
from pathlib import Path

import lmdb

from epaxos.runtime import system
from epaxos.storage.datafile import DATA_FILE
from epaxos.storage.syncs import PRIVATE_FOLDER


def open_to_write(path: Path, map_bytes: int) -> lmdb.Environment:
    """Open the environment in the directory `path`, creating it if needed. Raises lmdb.Error and OSError."""
    path.mkdir(mode=PRIVATE_FOLDER, exist_ok=True)
    with ExitStack() as stack:
        name = path
        if system.copies_writes(path) and (lock := stack.enter_context(system.file_in_memory())):
            name = path / "opening"  # LMDB derives the name of the lock file from that of the data file
            for link, target in (name, Path(DATA_FILE)), (Path(f"{name}-lock"), lock):
                link.unlink(missing_ok=True)  # a killed start may have left it
                link.symlink_to(target)
                stack.callback(link.unlink)
        # Only one thread reads often, so one spare read transaction is enough.
        return lmdb.open(
            os.fsencode(name), map_size=map_bytes, subdir=name is path, max_spare_txns=1, mode=PRIVATE_FOLDER
        )


def is_exposed(path: Path) -> bool:
    """True if the lock file of a table below `path` should be in memory, and the system does not allow that."""
    if not system.copies_writes(path):
        return False
    with system.file_in_memory() as lock:
        return lock is None
