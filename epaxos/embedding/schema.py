"""The methods and types of a replicated class."""

from __future__ import annotations

import functools
import inspect
import typing
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from epaxos.embedding.method import Method, hints_of
from epaxos.embedding.replicated import Replicated, access_of
from epaxos.embedding.values import Codec, is_record


def _records(candidates: Iterable[Any], seen: set[type]) -> Iterator[type]:
    """Yield the records among types and annotations, and those in the annotations of their fields."""
    for each in candidates:
        if is_record(each) and each not in seen:
            seen.add(each)
            yield each
            yield from _records(hints_of(each).values(), seen)
        elif origin := typing.get_origin(each):
            yield from _records((origin, *typing.get_args(each)), seen)


class Schema:
    """The replicated methods of a class, and the codec of its values."""

    def __init__(self, cls: type[Replicated]) -> None:
        self.cls = cls
        members = inspect.getmembers(cls)
        marked = [(name, each, access) for name, each in members if (access := access_of(each))]
        if not marked:
            raise TypeError(f"{cls.__name__} has no method that is marked with `@epaxos.writes` or `@epaxos.reads`")
        candidates = [hint for owner in (cls, *(each for _, each, _ in marked)) for hint in hints_of(owner).values()]
        candidates += [each for _, each in members]
        for _, function, _ in marked:
            candidates += [each for each in inspect.unwrap(function).__globals__.values() if isinstance(each, type)]
        self.codec = Codec(_records(candidates, set()))
        self.methods = {name: Method(name, each, access, self.codec) for name, each, access in marked}


_schema: Final[Callable[..., Schema]] = functools.cache(Schema)


def schema_of(cls: Callable[[], Replicated]) -> Schema:
    """Return the schema of a class. Raises TypeError if it is no replicated one."""
    if not (isinstance(cls, type) and issubclass(cls, Replicated)):
        raise TypeError(f"expected a class that derives from epaxos.Replicated, not {cls!r}")
    return _schema(cls)
