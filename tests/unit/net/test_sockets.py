"""Each socket gets its own result, and an error does not stop the others."""

import errno
import socket
from types import SimpleNamespace

import pytest

from epaxos.net.sockets import read_each, write_each


@pytest.mark.parametrize("read_bytes", [4, 1 << 20])
def test_data_silence_and_an_end_in_one_pass(read_bytes):
    (talking, talker), (silent, listener), (ended, gone) = pairs = [socket.socketpair() for _ in range(3)]
    with talking, talker, silent, listener, ended, gone:
        served = []
        for near, _ in pairs:
            near.setblocking(False)
            endpoint = SimpleNamespace(read_bytes=read_bytes)
            served.append(SimpleNamespace(fd=near.fileno(), endpoint=endpoint, unsent=memoryview(b"-reply")[1:]))
        talker.send(b"hello")
        gone.close()
        data, nothing, end = read_each(served)
        assert (data, type(nothing), end) == (b"hello"[:read_bytes], BlockingIOError, b"")

        served[1].unsent = bytes(1 << 24)
        whole, part, broken = write_each(served)
        assert whole == 5 and talker.recv(9) == b"reply"
        assert 0 < part < 1 << 24 and broken.errno == errno.EPIPE
        assert type(write_each(served[1:2])[0]) is BlockingIOError
