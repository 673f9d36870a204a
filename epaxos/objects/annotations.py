"""The annotations of a replicated class as data, so that one release of the class can compare them with another's.

An `Annotation` lists its options, and an empty one allows anything. An option is the stored name of a class, followed
by the annotations of its items: `dict[str, int] | None` is `[["dict", [["str"]], [["int"]]], ["NoneType"]]`. The name
is empty for a class that no stored value has, such as `Sequence`. A tuple of any length ends with None.
"""

import ast
import inspect
import textwrap
import types
import typing
from annotationlib import Format, call_evaluate_function
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from epaxos.machines.copying import FROZENDICT
from epaxos.node.embedding.recognition import is_model
from epaxos.objects.encoding.type_forms import SCALARS, Form

Annotation = list[list[Any]]
Forms = Mapping[type, Form]


def hints_of(owner: Any) -> dict[str, Any]:
    """Return the annotations of a function or class. A name that only type checkers know stays a `ForwardRef`."""
    return _hints_of(owner, Format.FORWARDREF)


def complete_hints_of(owner: Any) -> dict[str, Any]:
    """As `hints_of`, but return none unless all can be evaluated. Stored signatures were made by this rule."""
    return _hints_of(owner, Format.VALUE)


def _hints_of(owner: Any, format_: Format) -> dict[str, Any]:
    if is_model(owner):
        return {name: info.annotation for name, info in owner.model_fields.items()}
    with suppress(Exception):  # the program may never have evaluated them, and they may run a lazy import
        return typing.get_type_hints(owner, format=format_)
    return {}


def attribute_hints(cls: type, hints: Callable[[Any], dict[str, Any]] = hints_of) -> dict[str, Any]:
    """Return the annotations of a class's attributes: those in its body, and those in `__init__` if it has source."""
    found = hints(cls)
    for base in reversed(cls.__mro__):
        if inspect.isfunction(init := inspect.unwrap(vars(base).get("__init__", object))):
            found.update(_hints_in(init, hints))
    return found


def _hints_in(method: types.FunctionType, hints: Callable[[Any], dict[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Yield the annotation of each `self.name: … = …`. Python keeps none of them, so they come from the source."""
    with suppress(OSError, SyntaxError):
        for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(method)))):
            match node:
                case ast.AnnAssign(ast.Attribute(ast.Name(owner), name)) if (owner,) == method.__code__.co_varnames[:1]:
                    texts = {name: ast.unparse(node.annotation)}
                    annotated = types.SimpleNamespace(__annotations__=texts, __globals__=method.__globals__)
                    yield from hints(annotated).items()


def alias_of(hint: Any) -> Any:
    """Return the `type` statement or the `NewType` that a hint names, or None."""
    origin = typing.get_origin(hint) or hint
    return origin if isinstance(origin, typing.TypeAliasType | typing.NewType) else None


def behind_alias(hint: Any) -> tuple[Any, ...]:
    """Return what an alias stands for, and those of its arguments that occur in it. An alias may contain itself."""
    alias = alias_of(hint)
    if isinstance(alias, typing.NewType):
        return (alias.__supertype__,)
    with suppress(Exception):  # as in `_hints_of`
        value = call_evaluate_function(alias.evaluate_value, Format.FORWARDREF)
        used = (value, *getattr(value, "__parameters__", ()))
        arguments = zip(alias.__type_params__, typing.get_args(hint), strict=False)
        return (value, *(argument for parameter, argument in arguments if parameter in used))
    return (Any,)


def classes_in(hints: Iterable[Any], *, opens_aliases: bool = True) -> Iterator[type]:
    """Yield the classes that some hints name, from left to right."""
    stack = [*hints][::-1]
    opened = set()
    while stack:
        hint = stack.pop()
        if isinstance(hint, type):
            yield hint
        elif opens_aliases and (alias := alias_of(hint)):
            stack += reversed(behind_alias(hint)[alias in opened :])
            opened.add(alias)
        elif origin := typing.get_origin(hint):
            stack += reversed((origin, *typing.get_args(hint)))


def annotation_of(hint: Any, forms: Forms) -> Annotation:
    """Return a type hint as data. The parts that stored values cannot show, such as a `Literal`, allow anything.

    So does an alias, as in the annotations that are stored already. Otherwise unedited code would look changed.
    """
    origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    if origin in (typing.Union, types.UnionType):
        options = [annotation_of(each, forms) for each in arguments]
        return [option for each in options for option in each] if all(options) else []
    if not isinstance(origin, type):
        return []
    items = [None if each is ... else annotation_of(each, forms) for each in arguments]
    name = _name(origin, forms)
    return [[name, *items]] if name or items else []


def _name(kind: type, forms: Forms) -> str:
    if kind in forms:
        return "" if forms[kind].is_standard else forms[kind].name
    return kind.__name__ if kind in SCALARS or kind is list else ""


def misfit(value: Any, before: Annotation, now: Annotation, forms: Forms) -> str:
    """Return the difference if a value fits its earlier annotation and not its present one, or else an empty text.

    Python enforces no annotation. A value that fits neither has the meaning that it always had.
    """
    if before == now or _fits(value, now, forms) or not _fits(value, before, forms):
        return ""
    return f"is {_text(now)}, and {_text(before) if before else f'an unannotated {type(value).__name__}'}"


def _fits(value: Any, annotation: Annotation, forms: Forms) -> bool:
    return not annotation or any(_fits_option(value, name, items, forms) for name, *items in annotation)


def _fits_option(value: Any, name: str, items: list[Any], forms: Forms) -> bool:
    is_number = name == "float" and isinstance(value, int)
    if name and not is_number and all(_name(base, forms) != name for base in type(value).__mro__):
        return False
    if not items or not isinstance(value, dict | list | tuple | set | frozenset | deque | FROZENDICT):
        return True
    if name == "tuple" and items[-1] is not None:
        return len(value) == len(items) and all(_fits(*pair, forms) for pair in zip(value, items, strict=True))
    columns = (value, value.values()) if isinstance(value, Mapping) else (value,)
    return all(_fits(each, item, forms) for column, item in zip(columns, items, strict=False) for each in column)


def _text(annotation: Annotation | None) -> str:
    if not annotation:
        return "..." if annotation is None else "Any"
    texts = []
    for name, *items in annotation:
        inner = f"[{', '.join(map(_text, items))}]" if items else ""
        texts.append(f"{'None' if name == 'NoneType' else name or 'Collection'}{inner}")
    return " | ".join(texts)
