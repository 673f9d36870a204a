"""Keeps a host's filters of warnings from deciding a replicated write.

Say that only CA runs with `-W error`. A DeprecationWarning within a write would become its result there, while VA and
IR apply it. `catch_warnings` would change the filters of all threads, so a filter that matches by thread is used.
"""

import warnings
from collections.abc import Callable
from threading import get_ident
from typing import Final

_WRITING: Final[list[int]] = []
"""The threads that are within `without_raising_warnings`."""


class _ByThread(type):
    def __subclasscheck__(cls, category: type) -> bool:
        return get_ident() in _WRITING


class _InAWrite(Warning, metaclass=_ByThread):
    """As the category of a filter, it matches every warning of a thread that runs a write."""


def without_raising_warnings[T](function: Callable[..., T], *arguments: object) -> T:
    """Call a function. If any filter turns warnings into errors, the function's warnings are shown instead."""
    for action, _, category, _, _ in warnings.filters:
        if category is _InAWrite:
            break
        if action == "error":
            warnings.simplefilter("default", _InAWrite)  # that puts it first
            break
    _WRITING.append(thread := get_ident())
    try:
        return function(*arguments)
    finally:
        _WRITING.remove(thread)
