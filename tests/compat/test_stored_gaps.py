"""The records of a gap in the log, byte for byte, as `tests/compat/golden/gap-1.txt` pins them.

Every later release must read them. A change of what is written needs a new version of the record, and a new file.
"""

from pathlib import Path
from unittest.mock import Mock

import cbor2
import pytest

from epaxos.command import Batch, Entry
from epaxos.engine.apply.applied_log import ExecutedLog, LoggedBatch
from epaxos.engine.epochs.position import CheckpointPosition
from epaxos.engine.log import pages
from epaxos.engine.log.fetched import HISTORY_PARTS
from epaxos.engine.log.gaps import Gap, stored_gaps
from epaxos.engine.log.log_history import History
from epaxos.engine.log.pages import Mark
from epaxos.engine.snapshot.install import gap_records
from epaxos.engine.snapshot.snapshots import SnapshotManifest, Snapshots, part_key
from epaxos.engine.submission import DEFAULT_LIMITS
from epaxos.errors import LogTruncated, StorageError
from epaxos.ids import BatchNumber, Frontier
from epaxos.packing import pack_commands
from epaxos.storage.interface import WriteBatch
from epaxos.storage.memory import MemoryDisk

GOLDEN = Path(__file__).parent / "golden" / "gap-1.txt"
JOINT = CheckpointPosition(3, 5, 7, 1_000, 7 << 32 | 1, 11, is_noted=True)
END = 11 << 32
GAP = Gap(11, 9, [Mark(3), Mark(4, 3, 753, 2), Mark(5, 4, 1_004, 3)], [END - 3, END - 2], END - 1)
"""The replica had b, and the peer has a, b and c after checkpoint 3, and d after checkpoint 4."""


def logged(checkpoint, number, payload):
    packed = pack_commands(bytes(16), [(Entry(1, 0, b"k", payload),)])
    batch = Batch.of(BatchNumber(1, 2, number), packed, time_ms=12, version=2)
    return LoggedBatch(checkpoint, 0, batch, replies=[payload.upper()])


def written():
    """Return what this source writes for `GAP`."""
    batches = [logged(3, 1, b"a"), logged(3, 2, b"b"), logged(3, 3, b"c"), logged(4, 4, b"d")]
    parts = enumerate(pages.whole(batches, 3, 5, 1_000))
    manifest = SnapshotManifest(1, 2, 3, 4, Frontier((20,), frozenset()), [CheckpointPosition(5, 19, 1, 2, 3, 13)], 6)
    records = gap_records(manifest, GAP, END, ExecutedLog(MemoryDisk(), Mock(), 1), [JOINT])
    return records | {part_key(5, HISTORY_PARTS + number): part for number, part in parts}


@pytest.fixture
def golden():
    return dict(map(bytes.fromhex, line.split(": ")) for line in GOLDEN.read_text().splitlines())


def disk_with(records):
    disk = MemoryDisk()
    disk.write(WriteBatch(puts=tuple(records.items()), drops=(), write_seq=1))
    disk.sync()
    return disk


def history_on(disk):
    snapshots = Snapshots(disk, 1)
    applier = Mock(executed=ExecutedLog(disk, Mock(), 1), sccs=GAP.scc, logged_bytes=2_004)
    return History(applier, snapshots, snapshots.manifest.positions, DEFAULT_LIMITS, bytes(16), disk)


def test_gap_is_written_as_in_version_1(golden):
    assert {key: value for key, value in written().items() if value is not None} == golden


def test_gap_of_version_1_is_still_read(golden):
    history = history_on(disk := disk_with(golden))
    assert stored_gaps(disk) == [GAP]
    found = [entry for batch in filter(None, history.batches((10 << 32) - 1, END)) for entry in batch.entries()]
    assert [(each.cursor, each.checkpoint, each.payload, each.reply) for each in found] == [
        (END - 3, 3, b"a", b"A"),
        (END - 1, 3, b"c", b"C"),
        (END, 4, b"d", b"D"),
    ]
    assert [history.cursor_of(each) for each in (3, 4, 5)] == [JOINT.cursor, END - 1, END]
    assert dict(history.sizes()) == {0: 2_004, 3: 1_004, 4: 251, 5: 0}


def test_key_of_a_gap_says_what_a_damaged_value_costs(golden):
    disk = disk_with(golden)
    disk.damage(GAP.key)
    history = history_on(disk)
    history.damaged[GAP.key] = GAP.checkpoint
    with pytest.raises(LogTruncated) as raised:
        history.read_intact((10 << 32) - 1)
    assert raised.value.first == END


@pytest.mark.parametrize("after", [(10 << 32) - 1, END - 2])
def test_reader_does_not_pass_the_empty_sccs_of_a_gap_whose_record_is_missing(golden, after):
    del golden[GAP.key]
    with pytest.raises(StorageError, match=r"fetched entries .* is missing"):
        history_on(disk_with(golden)).read(after)


def test_key_of_a_gap_with_another_length_is_damage(golden):
    golden[GAP.key[:-2]] = golden.pop(GAP.key)
    with pytest.raises(StorageError, match="damaged"):
        stored_gaps(disk_with(golden))


def test_gap_of_a_later_version_is_refused(golden):
    with pytest.raises(StorageError, match="a newer release"):
        stored_gaps(disk_with(golden | {GAP.key: cbor2.dumps([2])}))


def test_checkpoints_that_a_restore_has_skipped_are_found_in_a_gap():
    first, last = 3, 3 + (1 << 17)
    salvaged = logged(first, 2, b"b")._replace(voids={1 << 32})
    parts = [*pages.whole([logged(first, 1, b"a"), salvaged], first, last, 1_000)]
    index = pages.Index()
    for number, part in enumerate(parts):
        index.add(number, part)
    manifest = SnapshotManifest(1, 2, 3, 4, Frontier((20,), frozenset()), [CheckpointPosition(last, 19, 1, 2, 3)], 6)
    records = gap_records(manifest, Gap(11, 9, index.marks), END, ExecutedLog(MemoryDisk(), Mock(), 1), [JOINT])
    records |= {part_key(last, HISTORY_PARTS + number): part for number, part in enumerate(parts)}
    history = history_on(disk_with({key: value for key, value in records.items() if value is not None}))
    assert history.next_checkpoint(first) == last
    assert [each.batch for each in history.salvaged_before(first + 1)] == [salvaged.batch]
