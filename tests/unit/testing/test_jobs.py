"""The processes of `--jobs` give every result, and neither a death nor an error makes them hang or stay."""

import multiprocessing
import os
import signal
import subprocess
import sys

import pytest

from epaxos.testing.sim.workers import WorkerError, as_ready, in_order


def test_results_come_in_the_order_of_their_tasks() -> None:
    assert list(in_order(abs, range(0, -50, -1), 2)) == list(range(50))
    assert not multiprocessing.active_children()


def test_an_error_of_a_task_is_raised_with_its_traceback() -> None:
    with pytest.raises(ValueError, match="'x'") as raised:
        list(as_ready(int, ["1", "x"], 1))
    assert "Traceback" in raised.value.__notes__[0]
    assert not multiprocessing.active_children()


def test_a_worker_ignores_an_interrupt_and_its_death_is_an_error() -> None:
    results = as_ready(signal.raise_signal, [signal.SIGINT, signal.SIGKILL], 1)
    assert next(results) == (0, None)
    with pytest.raises(WorkerError, match="killed by signal 9"):
        next(results)


def test_a_busy_worker_ends_with_its_parent() -> None:
    task = "import os, signal; print(os.getpid(), flush=True); signal.pause()"
    program = f"from epaxos.testing.sim.workers import as_ready; next(as_ready(exec, [{task!r}], 1))"
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        worker = int(parent.stdout.readline())
        parent.kill()
        try:
            parent.communicate(timeout=60)  # the worker holds the pipe open while it lives
        except subprocess.TimeoutExpired:
            os.kill(worker, signal.SIGKILL)
            raise
