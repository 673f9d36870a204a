"""Reads or writes many sockets in a row, for `net/loop.py`.

A system call leaves the CPU's caches cold for the interpreter. So the loop makes all calls together, and handles their
results afterwards. No socket may block.
"""

import os
from collections.abc import Sequence
from typing import Protocol as Interface

from epaxos.net.endpoint import Endpoint


class Socket(Interface):
    """The attributes of a socket that `read_each` and `write_each` use."""

    fd: int
    endpoint: Endpoint
    unsent: bytes | memoryview


def read_each(sockets: Sequence[Socket]) -> list[bytes | OSError]:
    """Read up to `endpoint.read_bytes` from each socket. Return for each the bytes, or the error."""
    results: list[bytes | OSError] = []
    for socket in sockets:
        try:
            results.append(os.read(socket.fd, socket.endpoint.read_bytes))
        except OSError as error:
            results.append(error.with_traceback(None))
    return results


def write_each(sockets: Sequence[Socket]) -> list[int | OSError]:
    """Write `unsent` of each socket once. Return for each how many bytes the system took, or the error."""
    results: list[int | OSError] = []
    for socket in sockets:
        try:
            results.append(os.write(socket.fd, socket.unsent))
        except OSError as error:
            results.append(error.with_traceback(None))
    return results
