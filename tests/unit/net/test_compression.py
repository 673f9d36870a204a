"""A compressed frame gives back its message, and expands no further than its bounds."""

import random
import subprocess
import sys
from compression import zstd

import pytest
from hypothesis import given, strategies as st

from epaxos.errors import ProtocolError
from epaxos.messages import Part, decode
from epaxos.net import compression
from epaxos.net.compression import RATIO_MAX, compressed, expanded
from epaxos.net.frames import (
    CHECKSUM_BYTES,
    PING,
    ZSTD,
    Frame,
    FrameReader,
    encode_control,
    encode_frame,
    with_checksum,
)

MAX_BYTES = 1 << 20
NOISE = random.Random(1).randbytes(4_000)


def part(data):
    return Part(number=1, part=0, parts=1, data=data)


def received(data):
    [frame] = FrameReader(MAX_BYTES, checksums=True).feed(data)
    return frame


@given(st.integers(0, len(NOISE)), st.integers(1_000, 50_000))
def test_a_compressed_frame_expands_to_its_message_and_to_at_most_sixteen_times_its_size(noisy, zeros):
    message = part(NOISE[:noisy] + bytes(zeros))
    frame = encode_frame(message, True)
    short = compressed(frame)
    assert len(frame) / RATIO_MAX < len(short) < max(noisy, len(frame) / RATIO_MAX) + 200
    assert decode(*expanded(received(short), MAX_BYTES), 3) == message


@pytest.mark.parametrize("zeros", [0, 400])
def test_a_frame_that_hardly_shrinks_stays_as_it_is(zeros):
    frame = encode_frame(part(NOISE + bytes(zeros)), True)
    assert compressed(frame) is frame


@pytest.mark.parametrize(
    ("commands", "random_bytes", "is_compressed"), [(100, 20, True), (1_000, 20, False), (1_000, 8, True)]
)
def test_a_long_frame_is_compressed_only_if_it_halves(commands, random_bytes, is_compressed):
    rng = random.Random(1)
    frame = encode_frame(part(b"".join(rng.randbytes(random_bytes).ljust(32) for _ in range(commands))), True)
    assert (compressed(frame) is not frame) == is_compressed


def test_a_compressed_frame_has_the_bound_of_a_plain_frame():
    frame = encode_frame(part(bytes(5_000)), True)
    length = len(frame) - CHECKSUM_BYTES
    assert expanded(received(compressed(frame)), length) == received(frame)
    with pytest.raises(ProtocolError, match="are allowed"):
        expanded(received(compressed(frame)), length - 1)


def unsized(data):
    stream = zstd.ZstdCompressor()
    return stream.compress(data) + stream.flush()


GOOD = encode_frame(part(NOISE), True)
MALFORMED = {
    "empty": (b"", "malformed"),
    "not zstd": (NOISE, "malformed"),
    "cut short": (zstd.compress(GOOD)[:-10], "other than one message"),
    "without a size": (unsized(GOOD), "unstated bytes"),
    "not padded": (zstd.compress(encode_frame(part(bytes(60_000)), True)), "are allowed"),
    "two messages": (zstd.compress(GOOD + GOOD), "other than one message"),
    "a message and a half": (zstd.compress(GOOD + GOOD[:100]), "other than one message"),
    "a control frame": (zstd.compress(with_checksum(encode_control(PING, 1))), "other than one message"),
    "nested": (zstd.compress(compressed(encode_frame(part(NOISE * 2), True))), "other than one message"),
    "garbled": (zstd.compress(GOOD[:-1] + bytes([GOOD[-1] ^ 1])), "checksum"),
}


@pytest.mark.parametrize("case", MALFORMED)
def test_a_malformed_compressed_frame_is_refused(case):
    data, why = MALFORMED[case]
    with pytest.raises(ProtocolError, match=why):
        expanded(Frame(b"", ZSTD + data), MAX_BYTES)


def test_a_replica_can_be_imported_without_zstd():
    code = "import sys; sys.modules['_zstd'] = None; from epaxos.node import assembly; assert not assembly.HAS_ZSTD"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_a_python_without_zstd_refuses_a_compressed_frame(monkeypatch):
    frame = received(compressed(encode_frame(part(bytes(5_000)), True)))
    monkeypatch.setattr(compression, "HAS_ZSTD", False)
    with pytest.raises(ProtocolError, match="has no zstd"):
        expanded(frame, MAX_BYTES)
