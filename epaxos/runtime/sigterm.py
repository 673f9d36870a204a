"""Makes SIGTERM a clean stop of the replicas that need a last snapshot, in a program without a handler of its own.

The process still dies of the signal, as it would have, but only after its replicas have had their last snapshot taken.
The program runs on meanwhile. A second SIGTERM ends it at once. So does a method that has run for too long, an event
loop that the program blocks, or a lack of threads.
"""

import os
import signal
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from time import monotonic
from typing import Final

import trio

from epaxos.runtime import system, threads
from epaxos.runtime.long_calls import LOOK_S, long_call

_stops: Final[dict[Callable[[], Awaitable[None]], tuple[trio.lowlevel.TrioToken, int, float]]] = {}
"""The function that stops each replica, with its event loop, its thread, and the timeout of its snapshot."""
GRACE_S: Final = 5.0
"""The time that a stop gets for its other steps. Its own deadlines need an event loop that runs."""


@contextmanager
def before_sigterm(stop: Callable[[], Awaitable[None]], timeout_s: float) -> Iterator[None]:
    """Have `stop` awaited in the present event loop if SIGTERM arrives during the block.

    The signal does not wait for a call of the machine that has run for half of `timeout_s`.
    """
    _stops[stop] = trio.lowlevel.current_trio_token(), threading.get_ident(), timeout_s
    try:
        yield
    finally:
        _stops.pop(stop, None)


def install() -> None:
    """Install the handler if a replica needs it, and the program has none. Only the main thread can."""
    if _is_main() and _stops and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _on_sigterm)


def uninstall() -> None:
    """Remove the handler once no replica needs it."""
    if _is_main() and not _stops and signal.getsignal(signal.SIGTERM) is _on_sigterm:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _after_fork() -> None:
    """A child has no replica."""
    _stops.clear()
    uninstall()


system.after_fork(_after_fork)


def _is_main() -> bool:
    return threading.current_thread() is threading.main_thread()


def _on_sigterm(number: int, frame: object) -> None:
    signal.signal(number, signal.SIG_DFL)
    with threads.unless_refused():
        threads.start_in_signal_handler(_stop_and_die)
        return
    _die()


def _stop(stop: Callable[[], Awaitable[None]], token: trio.lowlevel.TrioToken) -> None:
    with suppress(trio.RunFinishedError, trio.Cancelled):
        trio.from_thread.run(stop, trio_token=token)


def _stop_and_die() -> None:
    try:
        for stop, (token, thread, timeout_s) in list(_stops.items()):
            stopping = threads.start("epaxos-stop", partial(_stop, stop, token))
            until_s = monotonic() + timeout_s + GRACE_S
            while stopping.is_alive() and monotonic() < until_s and not long_call(thread, timeout_s / 2):
                stopping.join(LOOK_S)
    finally:
        _die()


def _die() -> None:
    os.kill(os.getpid(), signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)  # the first process of a container is immune to the signal
