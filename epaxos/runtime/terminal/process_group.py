"""A command in a process group of its own, which does not outlive this process."""

import subprocess
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final, TextIO

import trio

from epaxos.runtime import system
from epaxos.runtime.unix import os, signal

GRACE_S: Final = 5.0
"""The time between SIGTERM and SIGKILL."""
_POLL_S: Final = 0.1
_GUARD: Final = ("/bin/sh", "-c", 'read group && { read ended || kill -s KILL -- "-$group"; }')
"""Kills the group if its input closes early. That also happens when this process gets SIGKILL."""


class ProcessGroup:
    """A command and the processes that it starts. Made by `process_group`."""

    def __init__(self, leader: subprocess.Popen[bytes]) -> None:
        self._leader = leader
        self._is_interrupted = False

    def interrupt(self, number: int) -> None:
        """Send a signal that asks the command to exit."""
        self._is_interrupted = True
        self.send(number)
        self.send(signal.SIGCONT)

    def send(self, number: int) -> None:
        """Send a signal to all processes of the group."""
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._leader.pid, number)

    async def wait(self) -> int:
        """Return the command's `returncode`. Also wait for its background processes, unless it was interrupted."""
        await _until(self._poll)
        code = self._leader.returncode
        await _until(lambda: code < 0 or self._is_interrupted or not self._is_running())
        return code

    def _poll(self) -> bool:
        """Return True if the command has exited."""
        self._resume()
        return self._leader.poll() is not None

    async def stop(self) -> None:
        """Terminate the remaining processes, and take the terminal back. This cannot be cancelled."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            if self._is_running():
                self.interrupt(number)
            with trio.move_on_after(GRACE_S, shield=True):
                await _until(lambda: self._poll() and not self._is_running())
        _pass_terminal(self._leader.pid, os.getpgrp())

    def _resume(self) -> None:
        """Continue the command after Ctrl-Z, or give it the terminal if it was stopped for using that."""
        with suppress(ChildProcessError):  # it has just exited
            stop = os.waitid(os.P_PID, self._leader.pid, os.WSTOPPED | os.WNOHANG | os.WNOWAIT)
            if stop is None or stop.si_status == signal.SIGSTOP:
                return
            if stop.si_status == signal.SIGTSTP or _pass_terminal(os.getpgrp(), self._leader.pid):
                self.send(signal.SIGCONT)

    def _is_running(self) -> bool:
        """True if the group has a process that is not a zombie. In a container, orphans may never be reaped."""
        if not system.IS_LINUX:  # there is no /proc, and orphans are always reaped
            self._leader.poll()
            try:
                os.killpg(self._leader.pid, 0)
            except OSError:
                return False
            return True
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError):  # it has just exited
                if os.getpgid(int(pid)) == self._leader.pid and not _is_zombie(pid):
                    return True
        return False


@asynccontextmanager
async def process_group(
    command: Sequence[str], env: Mapping[str, str], stdout: TextIO | None
) -> AsyncIterator[ProcessGroup]:
    """Start `command`, and stop its group when the block ends. Raises OSError if it cannot be started.

    No other task runs between the start and the block, so a signal handler always knows whether the command runs.
    """
    with _start_guard() as guard:
        assert guard.stdin is not None
        group = ProcessGroup(_start(command, env, stdout, guard.stdin.fileno()))
        try:
            yield group
        finally:
            await group.stop()
            with suppress(BrokenPipeError):  # a supervisor has signalled all processes of its service
                guard.stdin.write(b"\n")


def _start(
    command: Sequence[str], env: Mapping[str, str], stdout: TextIO | None, guard_fd: int
) -> subprocess.Popen[bytes]:
    def notify_guard() -> None:  # in the child, so that the command never runs unguarded
        os.write(guard_fd, b"%d\n" % os.getpid())

    return subprocess.Popen(command, stdout=stdout, env=env, process_group=0, preexec_fn=notify_guard)


async def _until(holds: Callable[[], bool]) -> None:
    while not holds():  # noqa: ASYNC110  # the kernel has no event for the end of a group
        await trio.sleep(_POLL_S)


def _is_zombie(pid: str) -> bool:
    return Path("/proc", pid, "stat").read_bytes().rpartition(b") ")[2].startswith(b"Z")


def _start_guard() -> subprocess.Popen[bytes]:
    quiet = subprocess.DEVNULL
    return subprocess.Popen(_GUARD, bufsize=0, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet, process_group=0)


def _pass_terminal(owner: int, to: int) -> bool:
    """Make `to` the foreground process group if `owner` is. Return True if that was done."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
    try:
        with suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
            if os.tcgetpgrp(terminal.fileno()) == owner:
                os.tcsetpgrp(terminal.fileno(), to)
                return True
        return False
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
