"""A stream and its copies give the same bytes, however they are cut, lost and interleaved."""

import itertools
import socket

import pytest
from hypothesis import given, strategies as st

from epaxos.errors import ProtocolError
from epaxos.net.frames import COPY, Copy, Frame, FrameReader, decode_copy, encode_copy, with_checksum
from epaxos.node.peers.duplicates import BUDGET_BYTES, Copier, Merger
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
    copies = [Copy(STREAM, offset, write) for offset, write in zip(offsets, writes, strict=False)]
    foreign = [Copy(STREAM + 1, copy.offset, b"foreign") for copy in copies]
    merger, read, at = named_merger(), b"", 0
    while at < len(whole):
        for copy in data.draw(st.lists(st.sampled_from(copies + foreign), max_size=4)):
            is_next = copy.stream == STREAM and copy.offset <= len(read)
            read += merger.new_in_copy(copy)
            assert not is_next or len(read) >= copy.offset + len(copy.data)
        size = data.draw(st.integers(1, 12))
        read += merger.new_in_stream(whole[at : at + size])
        at = min(len(whole), at + size)
        assert whole.startswith(read) and len(read) >= at
    assert read == whole


def test_a_stream_takes_no_copy_before_its_first_ping():
    assert not Merger().new_in_copy(Copy(0, 0, b"early"))


def test_copies_need_a_pong_and_stay_within_its_budget():
    copier = Copier()
    assert copier.copy(0, b"early") is None
    copier.on_pong(STREAM)
    assert copier.copy(0, bytes(BUDGET_BYTES - 1)) is not None
    assert copier.copy(BUDGET_BYTES, b"ab") is None
    copier.on_pong(STREAM + 1)
    assert copier.copy(9, b"ab") == Copy(STREAM, 9, b"ab")


def test_the_bytes_of_a_copy_are_pinned():
    frame = encode_copy(copy := Copy(1, 2, b"abc"))
    assert frame.hex(" ", -6) == "160000000000 0a0100000000 000000020000 000000000061 6263"
    assert [*map(decode_copy, FrameReader(64, checksums=True).feed(with_checksum(frame)))] == [copy]
    with pytest.raises(ProtocolError, match="a copy of 3 bytes"):
        decode_copy(Frame(b"", COPY + b"ab"))


@pytest.mark.skipif(not system.IS_LINUX, reason="only Linux tells of losses")
def test_the_kernel_tells_what_a_connection_holds_back():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sender:
        assert system.tcp_state(sender)[1:] == (0, 0)
        sender.setblocking(False)
        sent_bytes = sender.send(bytes(1 << 25))
        state = system.tcp_state(sender)
        assert state.rtt_us and 0 < state.unsent_bytes < sent_bytes
    assert system.tcp_state(sender) == system.TcpState()
