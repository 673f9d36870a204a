"""Descriptors of processes. Each stands for one process and never for a later one with the same number.

`os` and `signal` have these functions only if the kernel's headers named the calls when Python was built. The headers
that conda-forge uses are older: its Python calls the kernel through the C library.
"""

import ctypes
from typing import Final

from epaxos.runtime.unix import os, signal

# The numbers are the same on all processors except Alpha and MIPS, where the kernel refuses these.
_PIDFD_SEND_SIGNAL: Final = 424
_PIDFD_OPEN: Final = 434


def pidfd_open(pid: int) -> int:
    """Return a descriptor that can be read once the process has ended. Raises ProcessLookupError if there is none."""
    if hasattr(os, "pidfd_open"):
        return int(os.pidfd_open(pid))
    return _call(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, number: int) -> None:
    """Send a signal. Raises ProcessLookupError if the process has ended and its parent knows."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(descriptor, number)
    else:
        _call(_PIDFD_SEND_SIGNAL, descriptor, number, None, 0)


def _call(number: int, *arguments: int | None) -> int:
    """Raises OSError."""
    words = [None if each is None else ctypes.c_long(each) for each in arguments]
    result: int = ctypes.CDLL(None, use_errno=True).syscall(ctypes.c_long(number), *words)
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result
