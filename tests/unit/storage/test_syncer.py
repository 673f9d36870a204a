"""The thread that writes the log: the compiled worker and its pure version."""

import errno
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from epaxos.runtime import system
from epaxos.storage import syncer
from epaxos.storage.syncer import PureWorker, Syncer, Worker

WORKERS = list(dict.fromkeys((PureWorker, syncer._WORKER)))


@pytest.fixture
def wakeup() -> Iterator[system.WakeupFd]:
    with closing(system.WakeupFd()) as new:
        yield new


@pytest.mark.parametrize("worker", WORKERS)
def test_the_wal_sync_thread_counts_a_write_only_after_it_and_all_earlier_writes_are_on_disk(
    worker: type[Worker], wakeup: system.WakeupFd, tmp_path: Path
) -> None:
    fd = os.open(tmp_path / "log", os.O_RDWR | os.O_CREAT)
    thread = Syncer(fd, wakeup, on_error=pytest.fail, worker=worker)
    seen = [0]
    for number in range(500):
        thread.write(number // 2 * 10, b"%010d" % number)
        seen.append(thread.progress().synced)
    while thread.progress().synced < 500:
        system.wait_ready(wakeup.fd)
        wakeup.clear()
        seen.append(thread.progress().synced)
    assert seen == sorted(seen)
    assert 1 <= thread.progress().syncs <= 500
    thread.write(0, b"the", b"", b" last")
    thread.close()
    assert thread.progress().synced == 501
    assert os.pread(fd, 10_000, 0) == b"the last01" + b"".join(b"%010d" % number for number in range(3, 500, 2))
    os.close(fd)


@pytest.mark.parametrize("worker", WORKERS)
def test_a_write_error_ends_the_wal_sync_thread_and_no_later_write_counts_as_synced(
    worker: type[Worker], wakeup: system.WakeupFd, tmp_path: Path
) -> None:
    (tmp_path / "log").touch()
    fd = os.open(tmp_path / "log", os.O_RDONLY)
    errors: list[OSError] = []
    thread = Syncer(fd, wakeup, on_error=errors.append, worker=worker)
    thread.write(0, b"lost")
    thread.close()
    thread.write(4, b"lost")
    thread.close()
    assert [error.errno for error in errors] == [errno.EBADF]
    assert thread.progress().synced == 0
    os.close(fd)


IN_GARBAGE = """
import gc
from epaxos.storage import syncer
worker = syncer._WORKER(-1, -1)
calls = []
gc.callbacks.append(lambda phase, info: calls.append(worker.progress()))
gc.set_threshold(1)
held = [[worker.progress()] for _ in range(10_000)]
assert calls
"""


def test_progress_of_the_wal_sync_thread_can_be_read_during_python_garbage_collection_without_deadlock() -> None:
    """A collection may run any Python code, so a lock held at that time would never be released."""
    subprocess.run([sys.executable, "-c", IN_GARBAGE], check=True, timeout=60)
