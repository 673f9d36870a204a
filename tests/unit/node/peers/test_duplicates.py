"""A stream and its duplicates give the same bytes, however they are cut, lost and interleaved."""

import itertools
import socket

import pytest
from hypothesis import given, strategies as st

from epaxos.errors import ProtocolError
from epaxos.net.frames import (
    DUPLICATE,
    Duplicate,
    Frame,
    FrameReader,
    decode_duplicate,
    encode_duplicate,
    with_checksum,
)
from epaxos.node.peers.duplicates import BUDGET_BYTES, Duplicator, Merger
from epaxos.runtime import system

STREAM = 7


def named_merger():
    merger = Merger()
    merger.on_ping(STREAM)
    merger.on_ping(STREAM + 1)
    return merger


@given(st.lists(st.binary(min_size=1, max_size=9), max_size=12), st.data())
def test_any_interleaving_gives_each_byte_once_and_in_order(writes, data):
    whole = b"".join(writes)
    offsets = itertools.accumulate(map(len, writes), initial=0)
    duplicates = [Duplicate(STREAM, offset, write) for offset, write in zip(offsets, writes, strict=False)]
    foreign = [Duplicate(STREAM + 1, duplicate.offset, b"foreign") for duplicate in duplicates]
    merger, read, at = named_merger(), b"", 0
    while at < len(whole):
        for duplicate in data.draw(st.lists(st.sampled_from(duplicates + foreign), max_size=4)):
            is_next = duplicate.stream == STREAM and duplicate.offset <= len(read)
            read += merger.new_in_duplicate(duplicate)
            assert not is_next or len(read) >= duplicate.offset + len(duplicate.data)
        size = data.draw(st.integers(1, 12))
        read += merger.new_in_stream(whole[at : at + size])
        at = min(len(whole), at + size)
        assert whole.startswith(read) and len(read) >= at
    assert read == whole


def test_a_stream_takes_no_duplicate_before_its_first_ping():
    assert not Merger().new_in_duplicate(Duplicate(0, 0, b"early"))


def test_duplicates_need_a_pong_and_stay_within_its_budget():
    duplicator = Duplicator()
    assert duplicator.duplicate(0, b"early") is None
    duplicator.on_pong(STREAM)
    assert duplicator.duplicate(0, bytes(BUDGET_BYTES - 1)) is not None
    assert duplicator.duplicate(BUDGET_BYTES, b"ab") is None
    duplicator.on_pong(STREAM + 1)
    assert duplicator.duplicate(9, b"ab") == Duplicate(STREAM, 9, b"ab")


def test_the_bytes_of_a_duplicate_are_pinned():
    frame = encode_duplicate(duplicate := Duplicate(1, 2, b"abc"))
    assert frame.hex(" ", -6) == "160000000000 0a0100000000 000000020000 000000000061 6263"
    assert [*map(decode_duplicate, FrameReader(64, checksums=True).feed(with_checksum(frame)))] == [duplicate]
    with pytest.raises(ProtocolError, match="a duplicate of 3 bytes"):
        decode_duplicate(Frame(b"", DUPLICATE + b"ab"))


@pytest.mark.skipif(not system.IS_LINUX, reason="only Linux tells of losses")
def test_the_kernel_tells_what_a_connection_holds_back():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sender:
        assert system.tcp_state(sender)[1:] == (0, 0)
        sender.setblocking(False)
        sent_bytes = sender.send(bytes(1 << 25))
        state = system.tcp_state(sender)
        assert state.rtt_us and 0 < state.unsent_bytes < sent_bytes
    assert system.tcp_state(sender) == system.TcpState()
