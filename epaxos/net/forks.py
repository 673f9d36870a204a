"""Keeps a forked child, such as a worker of `multiprocessing`, from inheriting a replica's sockets.

Otherwise, while the child lived, a restart would find the ports in use, and closing a connection would not end it.
"""

import os
import weakref
from contextlib import suppress
from typing import Final, Protocol as Interface

from epaxos.runtime import system


class _Socket(Interface):
    def fileno(self) -> int: ...


_SOCKETS: Final[weakref.WeakSet[_Socket]] = weakref.WeakSet()


def not_inherited[S: _Socket](socket: S) -> S:
    """Register a socket so that no forked child keeps it, and return it."""
    _SOCKETS.add(socket)
    return socket


def _forked() -> None:
    """Point the descriptors to the null device. If they were closed, the child's own files could get their numbers."""
    if descriptors := {each.fileno() for each in _SOCKETS} - {-1}:
        with suppress(OSError), open(os.devnull, "rb", buffering=0) as null:
            for descriptor in descriptors:
                os.dup2(null.fileno(), descriptor, inheritable=False)
    _SOCKETS.clear()


system.after_fork(_forked)
