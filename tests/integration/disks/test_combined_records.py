"""`recover` replaces a damaged value by another directory's, but only by the very value that was written."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import lmdb
import pytest

from epaxos.errors import StorageError
from epaxos.node.backup.combined import CombinedRecords
from epaxos.storage.records import frame
from epaxos.storage.wal_store import StoredRecords

DISKS = {
    "CA": {b"batch": (b"set x", b"set y"), b"vote": (b"ballot 2", b"ballot 0")},
    "IR": {b"batch": (b"set x", b"set z"), b"vote": (b"ballot 1", b"ballot 1")},
    "VA": {b"batch": (b"set x", b"set x"), b"vote": (b"ballot 3", b"ballot 3")},
}
"""Replica -> key -> the value that was written, and the one that the disk gives back."""


@pytest.fixture
def combined(tmp_path: Path) -> Iterator[CombinedRecords]:
    with ExitStack() as stack:
        stored = {}
        for name, records in DISKS.items():
            with lmdb.open(str(tmp_path / name)) as env, env.begin(write=True) as transaction:
                for key, (written, found) in records.items():
                    transaction.put(key, frame(key, written).removesuffix(written) + found)
            stored[name] = stack.enter_context(closing(StoredRecords(tmp_path / name)))
        yield CombinedRecords(stored.pop("CA"), stored)


def test_recover_replaces_a_damaged_value_with_an_intact_copy_from_another_directory(combined: CombinedRecords) -> None:
    assert combined.get(b"batch") == b"set x"
    assert list(combined.scan(b"a", b"c")) == [(b"batch", b"set x")]
    assert combined.substituted == {b"batch": "VA"}


def test_recover_never_replaces_a_damaged_vote_with_the_vote_of_another_replica(combined: CombinedRecords) -> None:
    with pytest.raises(StorageError, match="fails its checksum"):
        combined.get(b"vote")
    assert not combined.substituted
