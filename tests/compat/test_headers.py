"""The headers of batches, byte for byte, as `tests/compat/golden/headers.txt` pins them. Logs keep them for ever."""

from pathlib import Path

import pytest
from hypothesis import given, strategies as st

from epaxos.command import DISK_FULL, HEADER, MEMORY_FULL, ROOM_SINCE, SET_BACK, Allowance, Batch, Entry
from epaxos.errors import ProtocolError
from epaxos.ids import BatchNumber
from epaxos.packing import check_batch, count_engine_entries, pack_barrier, pack_commands

MIB = 1 << 20
NAME = BatchNumber(0x0102, 0x03040506, 0x0708090A0B0C)
TIME_MS = 1_800_000_000_123
WRITE = pack_commands(bytes(16), [(Entry(1, 0, b"colour", b"blue"),)])


def made(version, packed=WRITE):
    return Batch.of(NAME, packed, count_engine_entries(packed), TIME_MS, version)


CASES = {
    "12 with an allowance": (made(12), Allowance(128 * MIB, 2 * MIB), 0),
    "13 with a first try": (made(13), Allowance(32 * MIB, MIB // 2, is_first_try=True), 0),
    "13 with an engine entry": (made(13, pack_barrier()), None, 0),
    "14": (made(14), None, 0),
    "14 set back": (made(14).set_back(), None, SET_BACK),
    "14 with an engine entry": (made(14, pack_barrier()), None, 0),
    "14 with a room": (made(14), Allowance(763 * MIB), 0),
    "14 with a first try": (made(14), Allowance(763 * MIB, 1_234 << 10, is_first_try=True), 0),
    "14 with the largest sizes": (made(14), Allowance(2_047 << 31, 2_047 << 31), 0),
    "14 with a full memory": (made(14).when_full(MEMORY_FULL), Allowance(8 * MIB, MIB // 4), MEMORY_FULL),
    "14 with a full disk": (made(14).when_full(DISK_FULL), None, DISK_FULL),
}
"""name -> a batch, the allowance that it gets, and a flag that it has."""
_LINES = (Path(__file__).parent / "golden" / "headers.txt").read_text().splitlines()
GOLDEN = {name: bytes.fromhex(data) for name, data in (line.split(": ") for line in _LINES)}


@pytest.mark.parametrize("name", CASES | GOLDEN)
def test_a_header_is_written_and_read_as_it_is_pinned(name):
    batch, allowance, flag = CASES[name]
    written = batch.allowing(allowance) if allowance else batch
    assert written.data == GOLDEN[name] + batch.packed
    read = check_batch(GOLDEN[name] + batch.packed)
    assert (read.name, read.time_ms, read.engine_entries) == (NAME, TIME_MS, batch.engine_entries)
    assert read.allowance == allowance and read.data[1] & flag == flag
    assert read.with_commands(batch.packed, batch.engine_entries) == read


@pytest.mark.parametrize("version", [13, 14])
def test_other_commands_keep_the_header_but_for_the_engine_entries(version):
    """The header seeds the random numbers of the commands of sessions."""
    allowance = Allowance(32 * MIB, MIB)
    stamped, plain = (made(version, each).set_back().allowing(allowance) for each in (pack_barrier(), WRITE))
    assert stamped.with_commands(WRITE) == plain and plain.with_commands(pack_barrier(), 1) == stamped


@given(st.integers(1, 1 << 41), st.integers(0, 1 << 41), st.booleans())
def test_the_header_rounds_sizes_down_by_less_than_a_thousandth(room_bytes, keep_bytes, is_first_try):
    found = check_batch(made(ROOM_SINCE).allowing(Allowance(room_bytes, keep_bytes, is_first_try)).data).allowance
    assert 0.999 * room_bytes <= found.room_bytes <= room_bytes and 0.999 * keep_bytes <= found.keep_bytes <= keep_bytes
    assert found.is_first_try == is_first_try


def test_larger_sizes_become_the_largest():
    assert made(ROOM_SINCE).allowing(Allowance(1 << 70, 1 << 40)).allowance == (2_047 << 31, 1 << 40, False)


@pytest.mark.parametrize(
    ("flags", "packed", "why"),
    [(0x20, WRITE, "flags 32"), (0x02, WRITE, "has none"), (0, pack_barrier(), "has others")],
    ids=["an unknown flag", "no engine entry", "an unannounced engine entry"],
)
def test_a_wrong_header_is_refused(flags, packed, why):
    with pytest.raises(ProtocolError, match=why):
        check_batch(bytes((ROOM_SINCE, flags)) + GOLDEN["14"][2 : HEADER.size] + packed)
