"""A table of LMDB whose commits a test can wait for."""

import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from epaxos.storage.lmdb import Table
from epaxos.storage.wal_format import Records
from tests.conftest import WITHIN_S


@contextmanager
def opened(path: Path, **sizes: int) -> Iterator[tuple[Table, Callable[[Records], None]]]:
    """A table, and a function that commits records and waits for the outcome."""
    woken = threading.Semaphore(0)

    def commit(records: Records) -> None:
        table.take(records)
        assert woken.acquire(timeout=WITHIN_S)

    with closing(Table.open(path, wake=woken.release, **sizes)) as table:
        yield table, commit
