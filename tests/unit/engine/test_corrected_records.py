"""A replay that begins within an applied record corrects only the SCCs that it has run."""

from epaxos.engine.apply.applied_log import SCC_BITS, ExecutedLog, Notes
from epaxos.ids import InstanceId
from epaxos.storage.interface import WriteBatch
from epaxos.storage.memory import MemoryDisk


def test_corrected_keeps_the_outcomes_of_earlier_sccs_and_all_void_commands():
    log = ExecutedLog(disk := MemoryDisk(), recall=lambda scc, id_: None, found_max=1)
    one, two = 1 << SCC_BITS, 2 << SCC_BITS
    sccs = [[InstanceId(0, slot, 0)] for slot in (1, 2)]
    notes = Notes({one + 1: b"a", two + 1: b"b"}, batch_replies={one: [b"c"], two: [b"d"]}, checksums=[5, 6])
    disk.write(WriteBatch(tuple(log.applied_records(2, sccs, [(1, ~0), (2, ~0), (2, 1)], notes).items()), (), 1))
    disk.sync()
    found = Notes({two + 3: b"B"}, batch_replies={two: [b"D"]}, checksums=[7])
    disk.write(WriteBatch(tuple(log.corrected(2, 2, [(2, ~2)], found).items()), (), 2))
    disk.sync()
    [((_, _, voids), notes)] = log.records(1)
    assert voids == {(1, ~0), (2, 1), (2, ~2)}
    assert notes.replies == {one + 1: b"a", two + 3: b"B"}
    assert (notes.batch_replies, notes.checksums) == ({one: [b"c"], two: [b"D"]}, [5, 7])
