"""Batches and their names, and the conflict relation against its definition."""

import itertools

import pytest
from hypothesis import given, strategies as st

from epaxos.command import HEADER, OPTION_1, READ, TIMED_HEADER, WHOLE, Batch, Entry, Footprint, writing
from epaxos.errors import ProtocolError
from epaxos.ids import BatchNumber
from epaxos.packing import footprint, pack_barrier, pack_commands

NAME = BatchNumber(3, 1 << 40, (1 << 64) - 1)
RUN = pack_commands(bytes(16), [(Entry(1, 0, b"key", b"value"),)])

Touch = tuple[int, int]
"""(key hash, flags) of one entry."""

FLAGS = st.sampled_from([0, READ, READ, WHOLE, WHOLE | READ])
TOUCHES = st.lists(st.tuples(st.integers(1, 4), FLAGS), min_size=1, max_size=4)


def of_touches(touches: list[Touch]) -> Footprint:
    keys = {mode: frozenset(key for key, flags in touches if flags == mode) for mode in (0, READ)}
    flags = {flags for _, flags in touches}
    return Footprint(keys[READ], keys[0], WHOLE | READ in flags, WHOLE in flags)


def test_the_name_is_read_back_from_the_header() -> None:
    batch = Batch.of(NAME, RUN)
    again = Batch(batch.data)
    assert (again.name, again.packed, again.data) == (NAME, RUN, batch.data)
    assert batch.data[: HEADER.size] == HEADER.pack(1, 0, 3, 0, 1 << 40, (1 << 64) - 1)


@pytest.mark.parametrize("time_ms", [1, 0xFFFF, 1 << 16, 1_800_000_000_123, (1 << 48) - 1])
@pytest.mark.parametrize("name", [BatchNumber(3, 1, 1), BatchNumber(12, (1 << 32) - 1, (1 << 48) - 2)])
def test_a_batch_carries_a_time(name: BatchNumber, time_ms: int) -> None:
    batch = Batch.of(name, RUN, 7, time_ms)
    again = Batch(batch.data)
    assert (again.name, again.packed, again.engine_entries, again.time_ms) == (name, RUN, 7, time_ms)
    assert TIMED_HEADER.size == HEADER.size
    words = b"\2\0", name.origin, 7, name.incarnation, name.number, time_ms
    sizes = (2, 4, 4, 6, 6)
    fields = b"".join(number.to_bytes(size, "little") for number, size in zip(words[1:], sizes, strict=True))
    assert batch.data == words[0] + fields + RUN


def test_a_batch_without_a_time_is_one_of_the_first_version() -> None:
    assert Batch(Batch.of(NAME, RUN).data).time_ms == 0
    assert Batch.of(NAME, RUN).data[0] == 1


def test_batches_are_equal_when_their_bytes_are() -> None:
    batch = Batch.of(NAME, RUN)
    assert batch == Batch(batch.data)
    assert len({batch, Batch(batch.data)}) == 1
    assert batch != Batch.of(NAME, RUN + b"!")
    assert batch != batch.data
    assert repr(batch) == f"Batch(3/{1 << 40}/{(1 << 64) - 1}, {len(batch.data)} bytes)"


@pytest.mark.parametrize(("at", "words"), [(0, "version 0"), (1, "flags 1")])
def test_a_header_that_this_release_does_not_know_is_refused(at: int, words: str) -> None:
    data = bytearray(Batch.of(NAME, RUN).data)
    data[at] ^= 1
    with pytest.raises(ProtocolError, match=words):
        Batch(bytes(data))


@pytest.mark.parametrize("size", [0, 1, 31])
def test_bytes_too_short_for_a_header_are_refused(size: int) -> None:
    with pytest.raises(ProtocolError, match=f"batch of {size} bytes"):
        Batch(Batch.of(NAME, RUN).data[:size])


def test_a_barrier_is_told_from_commands() -> None:
    assert Batch.of(NAME, pack_barrier()).is_barrier
    assert not Batch.of(NAME, RUN).is_barrier


def test_a_command_can_write_what_it_reads() -> None:
    command = tuple(Entry(1, flags, b"k", b"v") for flags in (READ, READ | OPTION_1, 0, WHOLE | READ, WHOLE))
    assert [entry.flags for entry in writing(command)] == [0, OPTION_1, 0, WHOLE | READ, WHOLE]


@given(a=TOUCHES, b=TOUCHES)
def test_runs_conflict_when_two_entries_meet_and_not_both_read(a: list[Touch], b: list[Touch]) -> None:
    met = any(
        (key == other or (flags | others) & WHOLE) and not flags & others & READ
        for (key, flags), (other, others) in itertools.product(a, b)
    )
    assert of_touches(a).conflicts(of_touches(b)) == of_touches(b).conflicts(of_touches(a)) == met


@given(a=TOUCHES)
def test_a_footprint_is_what_the_packed_entries_touch(a: list[Touch]) -> None:
    entries = [Entry(1, flags, b"" if flags & WHOLE else b"k" * key, b"") for key, flags in a]
    found = footprint(pack_commands(bytes(16), [tuple(entries)]))
    named = of_touches(a)
    assert (len(found.reads), len(found.writes)) == (len(named.reads), len(named.writes))
    assert (found.whole_read, found.whole_write) == (named.whole_read, named.whole_write)
    assert len(found.reads & found.writes) == len(named.reads & named.writes)


@pytest.mark.parametrize(("cluster", "time_ms", "version"), [(1, 0, 1), (2, 0, 1), (2, 5, 2), (3, 0, 3), (3, 5, 3)])
def test_a_batch_carries_the_cluster_version_from_3_on(cluster: int, time_ms: int, version: int) -> None:
    batch = Batch(Batch.of(BatchNumber(1, 2, 3), RUN, 0, time_ms, cluster).data)
    assert (batch.name, batch.time_ms, batch.version) == ((1, 2, 3), time_ms, version)
