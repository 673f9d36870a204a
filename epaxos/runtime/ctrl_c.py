"""Makes Ctrl-C a clean stop of a replica that shares the main thread with a program under trio.

Trio raises KeyboardInterrupt in whichever task runs. In a task of the replica that would be a crash, without a last
snapshot. So those tasks get trio's protection, and trio raises the error in the program's main task. The handler of the
signal stays the program's own.

A method that loops for ever would then be immune to Ctrl-C. So `long_calls.py` lifts the protection during a long call.
"""

import threading
from types import CodeType, SimpleNamespace
from typing import Final

import trio

_protected: Final[set[CodeType]] = set()
"""The code of each function of this library that has begun a task. Trio protects all that such code calls."""


class _Protector(trio.abc.Instrument):
    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        frame = task.coro.cr_frame
        if frame and frame.f_code not in _protected and frame.f_globals.get("__name__", "").startswith("epaxos."):
            _protected.add(frame.f_code)
            trio.lowlevel.enable_ki_protection(SimpleNamespace(__code__=frame.f_code))


_PROTECTOR: Final = _Protector()


def protect_tasks() -> None:
    """Protect the tasks that this library starts in the present event loop from now on."""
    if threading.current_thread() is threading.main_thread():
        trio.lowlevel.add_instrument(_PROTECTOR)


def set_protection(thread: int, *, is_on: bool) -> None:
    """Lift or restore the protection of the tasks in a thread. Any thread may call this."""
    if thread == threading.main_thread().ident:
        mark = trio.lowlevel.enable_ki_protection if is_on else trio.lowlevel.disable_ki_protection
        for code in _protected.copy():
            mark(SimpleNamespace(__code__=code))
