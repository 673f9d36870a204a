"""Output whose reader pauses, goes away, or shares the descriptor: the writer goes on, and knows what was lost."""

import fcntl
import io
import os
import re
import socket
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from epaxos.node.observe.logger import Log
from epaxos.node.observe.outlet import QUEUE_BYTES, Outlet, unwaited
from tests.conftest import WITHIN_S


def pipe() -> tuple[int, io.TextIOWrapper]:
    """The end to read from, and a stream to the other."""
    reader, writer = os.pipe()
    return reader, os.fdopen(writer, "w")


def terminal() -> tuple[int, io.TextIOWrapper]:
    """As `pipe`; nothing reads what the terminal would show."""
    reader, writer = os.openpty()
    return reader, os.fdopen(writer, "w")


def pair() -> tuple[int, io.TextIOWrapper]:
    """As `pipe`, of sockets, which is what a service manager gives."""
    ours, theirs = socket.socketpair()
    return ours.detach(), os.fdopen(theirs.detach(), "w")


def read_until(reader: int, end: bytes) -> bytes:
    """What can be read, up to and with `end`."""
    seen = b""
    while end not in seen:
        data = os.read(reader, 1 << 16)
        assert data
        seen += data
    return seen


def read_until_told(reader: int, lost: int) -> bytes:
    """Return what can be read until its notices tell of all lost lines.

    One notice does if the thread was stuck from the first lost line on, and on a busy machine it may not be.
    """
    seen = b""
    while sum(map(int, re.findall(rb"lines=(\d+)\s", seen))) < lost:
        seen += read_until(reader, b"\n")
    return seen


@pytest.mark.parametrize("make", [pipe, terminal, pair])
def test_a_reader_that_pauses_holds_nothing_up_and_learns_what_it_missed(
    make: Callable[[], tuple[int, io.TextIOWrapper]],
) -> None:
    reader, out = make()
    log = Log("CA", out=out, form="text")
    line = "x" * 10_000
    for number in range(200):
        log.event("number", line, n=number)
    assert log.dropped > 0
    lost = log.dropped
    seen = read_until_told(reader, lost)
    assert b"CA lines_dropped" in seen
    assert seen.count(b"number") == 200 - lost
    log.event("later")
    assert b"CA later" in read_until(reader, b"later")
    log.close()
    out.close()
    os.close(reader)


def test_a_log_writes_lines_in_order_and_leaves_no_thread(tmp_path: Path) -> None:
    path = tmp_path / "log"
    with path.open("w") as out:
        outlet = Outlet(out)
        log = Log("CA", out=outlet, form="text")
        for number in range(1000):
            log.event("number", n=number)
        outlet.finish(WITHIN_S)
        assert not out.closed
    assert [line.rpartition("=")[2] for line in path.read_text().splitlines()] == [str(n) for n in range(1000)]
    assert not [thread for thread in threading.enumerate() if thread.name == "epaxos-output"]


def test_a_reader_that_is_gone_is_counted() -> None:
    reader, out = pipe()
    os.close(reader)
    outlet = Outlet(out)
    log = Log("CA", out=outlet)
    for _ in range(3):
        log.event("number")
    outlet.finish(WITHIN_S)
    assert log.dropped == 3
    out.close()


def test_a_descriptor_that_others_made_non_blocking_loses_nothing() -> None:
    reader, out = pipe()
    os.set_blocking(out.fileno(), False)
    outlet = Outlet(out)
    text = "y" * (QUEUE_BYTES // 2)
    outlet.write(text + "\n")
    assert len(read_until(reader, b"\n")) == len(text) + 1
    outlet.finish(WITHIN_S)
    assert outlet.dropped == 0
    out.close()
    os.close(reader)


def test_the_descriptor_stays_as_other_processes_want_it() -> None:
    reader, out = pipe()
    before = fcntl.fcntl(out.fileno(), fcntl.F_GETFL)
    outlet = Outlet(out)
    outlet.write("a line\n")
    outlet.finish(WITHIN_S)
    assert fcntl.fcntl(out.fileno(), fcntl.F_GETFL) == before
    out.close()
    os.close(reader)


def test_what_is_in_memory_or_absent_needs_no_thread() -> None:
    memory = io.StringIO()
    assert unwaited(memory) is memory
    Log("CA", out=unwaited(None)).event("unheard")
