"""Tells a converted value from its copy by what `pickle` would see of both, and so knows no library.

It finds a lost attribute, `dtype` or order, and an object that is no longer shared. It also flags a dropped cache, so
a difference is only a warning. It runs no pickle hook of the program: one that flushes a buffer or deletes a lock
would change the state of a single replica.
"""

import copyreg
import inspect
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice
from typing import Any, Final

from epaxos.machines.release import is_own
from epaxos.objects.encoding.type_forms import CONVERTED, SCALARS, Form, slot_values, slots_of

STEPS_MAX: Final = 4000
"""Calls wait for the walk, so it ends after this many objects."""
_HOOKS: Final = "__reduce_ex__", "__reduce__", "__getstate__", "__getnewargs__", "__getnewargs_ex__"


def is_converted(form: Form) -> bool:
    """True if the program has written the converter."""
    return form.tag == CONVERTED and not form.is_standard


def likenesses(values: Iterable[Any], forms: Mapping[type, Form], home: str) -> list[int]:
    """Return a hash of each value, which is valid within this process. `home` is `Codec.home`."""
    found, left, seen = [], STEPS_MAX, dict[int, tuple[int, Any]]()
    with suppress(Exception):  # a proxy may raise at any look, and another thread may change a dict
        for value in values:
            steps = tuple(islice(_walk(value, forms, home, seen), left))
            found.append(hash(steps))
            left -= len(steps)
    return found


def _walk(root: Any, forms: Mapping[type, Form], home: str, seen: dict[int, tuple[int, Any]]) -> Iterator[object]:
    """Yield a step for each object. `seen` numbers the mutable objects, and keeps their ids in use."""
    stack, end = [iter([root])], object()
    while stack:
        kind: Any = type(value := next(stack[-1], end))
        if value is end:
            stack.pop()
        elif kind in SCALARS:
            yield kind, repr(value) if kind is float else hash(value)
        elif issubclass(kind, type) or inspect.isroutine(value):
            yield getattr(value, "__qualname__", "")
        elif id(value) in seen:
            yield seen[id(value)][0]
        else:
            if kind.__hash__ in (None, object.__hash__):
                seen[id(value)] = len(seen), value
            yield kind, len(stack)
            with suppress(Exception):  # `pickle` refuses some objects, such as a lock
                stack.append(iter(_inside(value, forms.get(kind), home)))


def _inside(value: Any, form: Form | None, home: str) -> Iterable[Any]:
    if (kind := type(value)) in (list, dict):
        return chain.from_iterable(value.items()) if kind is dict else iter(value)
    if isinstance(value, set | frozenset):  # a copy has another order
        return [len(value)]
    if form is not None and not is_converted(form):
        return form.items(value)
    hooks = copyreg.dispatch_table.get(kind), *(getattr(kind, name, None) for name in _HOOKS)
    if any(inspect.isfunction(each) and is_own(home, each.__module__) for each in hooks):
        return getattr(value, "__dict__", None), slot_values(value, slots_of(kind))
    reduced = copyreg.dispatch_table[kind](value) if kind in copyreg.dispatch_table else value.__reduce_ex__(4)
    return [*reduced[:3], *(list(islice(items or (), STEPS_MAX)) for items in reduced[3:5])]
