"""`Replicated` and its decorators: how a program declares a replicated class."""

from __future__ import annotations

import inspect
from collections.abc import Callable, MutableMapping, MutableSequence, MutableSet
from functools import cached_property
from typing import Any, ClassVar, Final, NamedTuple, TypeVar, overload

from epaxos.embedding.values import builtin_base

F = TypeVar("F", bound=Callable[..., Any])

_ACCESS: Final = "__epaxos_access__"


class Access(NamedTuple):
    """The declaration of a replicated method."""

    writes: bool
    keys: tuple[str, ...]
    """The parameters whose arguments are its keys."""


def access_of(function: object) -> Access | None:
    """Return the declaration of a function, or None if it is no replicated method."""
    return getattr(function, _ACCESS, None)


class Replicated:
    """The base of a class whose attributes are replicated state. `replicate` runs it.

    `__init__` takes no arguments. Methods that are marked with `writes` or `reads` can be called, and must be
    deterministic.
    """

    machine_name: ClassVar[str] = ""
    """As `StateMachine.machine_name`. By default it is the name of the class: set it before you rename that."""
    snapshot_version: ClassVar[int] = 0
    """As `StateMachine.snapshot_version`. Raise it when the state gets a new attribute or field."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if any(vars(base).get("__slots__") for base in cls.__mro__):
            raise TypeError(f"{cls.__name__} has __slots__, whose values a snapshot would lack")
        if base := builtin_base(cls):
            raise TypeError(f"{cls.__name__} is a {base.__name__}, whose items a snapshot would lack: use an attribute")
        for name, value in vars(cls).items():
            is_constant = name.isupper() or name.endswith("__")
            if isinstance(value, MutableMapping | MutableSequence | MutableSet) and not is_constant:
                raise TypeError(
                    f"{cls.__name__}.{name} belongs to the class, so a snapshot would lack it: assign it in "
                    "`__init__`, or name it in capitals if it is a constant"
                )
            if isinstance(value, cached_property):
                raise TypeError(f"{cls.__name__}.{name} would change the state when it is read: use `property`")
            if access_of(getattr(value, "fget", None) or getattr(value, "__func__", None)):
                raise TypeError(f"{cls.__name__}.{name} is a {type(value).__name__}: only plain methods are replicated")


@overload
def writes(method: F, /) -> F: ...
@overload
def writes(*keys: str) -> Callable[[F], F]: ...
def writes(*keys: Any) -> Any:
    """Mark a method that changes the state. `keys` name the parameters whose arguments are its keys.

    Calls without a common key must commute. Without `keys` a call conflicts with every other. Raises TypeError for a
    name that is no parameter.
    """
    return _declare(keys, writes=True)


@overload
def reads(method: F, /) -> F: ...
@overload
def reads(*keys: str) -> Callable[[F], F]: ...
def reads(*keys: Any) -> Any:
    """Mark a method that changes nothing. Its calls are linearizable. `keys` are as for `writes`."""
    return _declare(keys, writes=False)


def _declare(keys: tuple[Any, ...], *, writes: bool) -> Any:
    if len(keys) == 1 and callable(keys[0]):
        return _declare((), writes=writes)(keys[0])

    def mark(method: F) -> F:
        lazy = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
        if not inspect.isfunction(method) or any(is_lazy(method) for is_lazy in lazy):
            raise TypeError(f"{method!r} is no plain method: write it with `def`, and without `yield`")
        name = method.__qualname__
        if name.endswith("__"):
            raise TypeError(f"{name} is a special method, which cannot be replicated: give it a plain name")
        if access_of(method):
            raise TypeError(f"{name} is marked twice: name all its keys in one `writes`")
        parameters = list(inspect.signature(method).parameters)[1:]
        for key in keys:
            if key not in parameters:
                raise TypeError(f"{name} has no parameter {key!r}: its keys are among ({', '.join(parameters)})")
        setattr(method, _ACCESS, Access(writes, keys))
        return method

    return mark
