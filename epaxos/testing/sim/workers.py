"""Processes that run seeds, walks or cells. An interrupt goes only to the process that started them, which ends them.

`multiprocessing.Pool` would wait forever for the task of a process that was killed, as by a lack of memory.
"""

import multiprocessing
import os
import threading
import traceback
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import Any

from epaxos.errors import EpaxosError
from epaxos.runtime import system


class WorkerError(EpaxosError):
    """A process ended before it had finished its task."""


def as_ready[Task, Result](
    run: Callable[[Task], Result], tasks: Iterable[Task], jobs: int, begin: Callable[[], None] | None = None
) -> Generator[tuple[int, Result]]:
    """Run the tasks in up to `jobs` processes, and yield (the position of a task, its result) when it is ready.

    Each process calls `begin` first. Raises what `run` raises, and WorkerError. Closing the generator ends them all.
    """
    waiting = enumerate(tasks)
    busy: dict[Any, tuple[int, _Worker]] = {}

    def assign(worker: _Worker, position: int, task: Task) -> None:
        worker.send(task)
        busy[worker.pipe] = position, worker

    with ExitStack() as stack:
        for _, first in zip(range(jobs), waiting, strict=False):
            with system.interrupts_held():
                worker = stack.enter_context(closing(_Worker(run, begin)))
            assign(worker, *first)
        while busy:
            ready = wait(busy)
            for pipe in [each for each in busy if each in ready]:
                position, worker = busy.pop(pipe)
                result = worker.receive()
                if following := next(waiting, None):
                    assign(worker, *following)
                yield position, result


def in_order[Task, Result](run: Callable[[Task], Result], tasks: Iterable[Task], jobs: int) -> Generator[Result]:
    """Run the tasks as `as_ready` does, and yield their results in the order of the tasks."""
    early: dict[int, Result] = {}
    due = 0
    with closing(as_ready(run, tasks, jobs)) as results:
        for position, result in results:
            early[position] = result
            while due in early:
                yield early.pop(due)
                due += 1


class _Worker:
    """A process that runs one task at a time."""

    def __init__(self, run: Callable[[Any], object], begin: Callable[[], None] | None) -> None:
        context = multiprocessing.get_context("spawn")
        self.pipe, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(theirs, run, begin), daemon=True)
        with theirs:
            self._process.start()

    def send(self, task: object) -> None:
        with self._alive():
            self.pipe.send(task)

    def receive(self) -> Any:
        with self._alive():
            result, error = self.pipe.recv()
        if error is not None:
            raise error
        return result

    def close(self) -> None:
        self._process.kill()
        self._process.join()
        self.pipe.close()

    @contextmanager
    def _alive(self) -> Iterator[None]:
        try:
            yield
        except EOFError, OSError:
            self._process.join()
            code = self._process.exitcode or 0
            how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            raise WorkerError(f"a process of --jobs {how}; if memory ran out, lower --jobs") from None


def _serve(pipe: Connection, run: Callable[[Any], object], begin: Callable[[], None] | None) -> None:
    threading.Thread(target=_end_with, args=(multiprocessing.parent_process(),), daemon=True).start()
    if begin is not None:
        begin()
    with suppress(EOFError, ConnectionError):  # the parent is gone
        while True:
            pipe.send(_outcome(run, pipe.recv()))


def _outcome(run: Callable[[Any], object], task: object) -> tuple[object, Exception | None]:
    try:
        return run(task), None
    except Exception as error:  # noqa: BLE001  # the parent raises it
        error.add_note(traceback.format_exc())  # a traceback is not pickled
        return None, error


def _end_with(parent: BaseProcess) -> None:
    parent.join()
    os._exit(1)
