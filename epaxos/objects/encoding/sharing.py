"""Finds an object that the state shares, and that a converter copies.

Say that two orders have the same crew, and that `attrs.asdict` converts them. After a restart each order has its own
crew, so a call that changes the crew has another effect than at the peers. A dry run misses that, since the copies are
equal. It is only a warning: a program that never changes the shared object works.
"""

from __future__ import annotations

import gc
import sys
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain, islice, pairwise
from typing import Any, Final

from epaxos.objects.encoding.converted import declared_fields, is_array
from epaxos.objects.encoding.forms import CONVERTED, MEMBER, RECORD, Form

SAMPLE_MAX: Final = 1000
"""Calls wait for the search, so it covers about this many objects for each converted type and each attribute."""


class SharingCheck:
    """Checks one snapshot, which must be encoded with the forms of `watching`."""

    def __init__(self, forms: Mapping[type, Form]) -> None:
        self._forms = forms
        self._kinds = {list, dict, *(kind for kind, form in forms.items() if form.tag != MEMBER)}
        self._converted = {kind for kind, form in forms.items() if form.tag == CONVERTED and not form.is_standard}
        self._counts: Counter[type] = Counter()
        self._kept: dict[int, Any] = {}
        """By id: the converted values, and the objects that their converters pass on to the encoder."""
        self._copied: dict[int, tuple[Any, Any]] = {}
        """By id: each other object inside a converted value, with that value."""
        self._made: dict[int, Any] = {}
        """By id: the converted values that another converter has made. They are not in the state."""
        self._copied_twice: set[int] = set()

    def watching(self) -> dict[type, Form]:
        """Return the forms that report to this check."""
        return {
            kind: form._replace(items=partial(self._items, form)) if kind in self._converted else form
            for kind, form in self._forms.items()
        }

    def _items(self, form: Form, value: Any) -> Iterable[Any]:
        items = tuple(form.items(value))
        if self._counts[type(value)] < SAMPLE_MAX and id(value) not in self._made:
            self._counts[type(value)] += 1
            self._kept[id(value)] = value
            if held := gc.get_referents(value):
                self._note(value, held, items[0])
        return items

    def _note(self, value: Any, held: list[Any], output: Any) -> None:
        direct = set(map(id, held))
        in_output = self._walk([output], lambda each: id(each) in direct or id(each) in self._kept)
        passed = {id(each): each for each in islice(in_output, SAMPLE_MAX)}
        self._counts[type(value)] += len(passed)
        if next(in_output, None) is not None:
            return  # the rest of the output may have any of the held objects
        for each in islice(self._walk(held, lambda each: id(each) in passed or id(each) in self._copied), SAMPLE_MAX):
            if id(each) in passed:
                self._kept[id(each)] = each
            elif id(each) not in self._copied:
                self._copied[id(each)] = each, value
                self._counts[type(value)] += 1
            # Within one value, `pickle` restores what is shared, and so does the constructor of a graph.
            elif self._copied[id(each)][1] is not value or (type(output) is not bytes and declared_fields(type(value))):
                self._copied_twice.add(id(each))
        self._made |= {
            at: each for at, each in passed.items() if type(each) in self._converted and at not in self._kept
        }

    def _walk(self, roots: Iterable[Any], is_leaf: Callable[[Any], bool], width: int | None = None) -> Iterator[Any]:
        """Yield each occurrence of a storable object that is not a scalar, in `width` items of each holder."""
        queue, opened = deque([[*roots]]), set[int]()
        while queue:
            for each in islice(_inside(queue.popleft()), width):
                if type(each) in self._kinds:
                    if id(each) not in opened and not is_leaf(each):
                        opened.add(id(each))
                        queue.append(each)
                    yield each

    def warning(self, attributes: Mapping[str, Any]) -> str:
        """Return what a restart would no longer share, or "". `attributes` are the encoded values by their names."""
        for shared, owner in self._shared(attributes):
            places = [
                place
                for place, value in attributes.items()
                if any(each is shared or each is owner for each in self._sample(value, set()))
            ]
            return (
                f"{' and '.join(places) or 'the state'}: the converter of {type(owner).__name__} copies a shared "
                f"{type(shared).__name__}. If a method changes that object, a restarted replica will differ from its "
                "peers: store a key, an index or a copy instead, or have the converter return the object itself"
            )
        return ""

    def _sample(self, value: Any, leaves: set[type]) -> Iterator[Any]:
        return islice(self._walk([value], lambda each: type(each) in leaves, SAMPLE_MAX), SAMPLE_MAX)

    def _shared(self, attributes: Mapping[str, Any]) -> Iterator[tuple[Any, Any]]:
        """Yield each shared object, with the converted value that would get a copy of it."""
        if self._copied:
            roots = *attributes.values(), [*self._kept.values()]
            elsewhere = {id(each) for root in roots for each in self._sample(root, self._converted)}
            elsewhere.update(self._kept, self._copied_twice)
            yield from (pair for at, pair in self._copied.items() if at in elsewhere and self._is_mutable(pair[0]))
        values = self._kept | {at: each for at, (each, _) in self._copied.items()}
        array_kinds = set(filter(is_array, self._converted))
        arrays = [each for each in values.values() if type(each) in array_kinds and each.size]
        arrays.sort(key=lambda each: (each.ctypes.data, -each.nbytes))
        yield from (pair for pair in pairwise(arrays) if _overlap(*pair))

    def _is_mutable(self, value: Any) -> bool:
        kind: Any = type(value)
        if kind.__hash__ is object.__hash__:
            return kind in self._converted or self._forms[kind].tag == RECORD
        with suppress(Exception):  # `__hash__` is code of the program
            hash(value)
            return False
        return not is_array(kind) or bool(value.flags.writeable)


def _inside(holder: Any) -> Iterable[Any]:
    """Return the objects that `holder` refers to, without running code of the program."""
    if type(holder) is dict:
        return chain.from_iterable(holder.items())
    return holder if type(holder) in (list, tuple, set, deque) else gc.get_referents(holder)


def _overlap(first: Any, second: Any) -> bool:
    """True if a write to one of the arrays may change the other."""
    is_writeable = first.flags.writeable or second.flags.writeable
    return bool(is_writeable and sys.modules["numpy"].may_share_memory(first, second, SAMPLE_MAX))
