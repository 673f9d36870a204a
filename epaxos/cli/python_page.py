"""The reference page of the Python API, written from the signatures and docstrings of the public names."""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Iterator
from types import FunctionType
from typing import Any, Final

import epaxos
from epaxos import testing
from epaxos.client.commands import Key
from epaxos.client.link import Word
from epaxos.client.lock import Held
from epaxos.observe.log import Log
from epaxos.sessions.session import Session

_PUBLIC: Final[dict[type, frozenset[str]]] = {
    epaxos.Replica: frozenset(
        {
            *("append", "barrier", "propose", "propose_many", "read", "session", "serve_forever"),
            *("backup", "cursor", "log", "log_id", "snapshot"),
            *("add_members", "members", "remove_members", "replace_member", "settle", "switch_protocol"),
            *("cluster_version", "finish_upgrade", "local_reads", "prometheus", "reset_stats", "status"),
        }
    ),
    Held: frozenset({"check", "is_lost"}),
    Log: frozenset({"close", "dropped", "event"}),
}
"""The methods for programs, of the classes that also have methods for other parts of the package."""

_RETURNED: Final = (
    Held,
    epaxos.AsyncHandle,
    epaxos.LogEntry,
    epaxos.Replica,
    epaxos.SyncReplica,
    epaxos.Snapshot,
    epaxos.Call,
    epaxos.Stale,
    Session,
    testing.MachineReport,
    testing.Simulated,
)
"""Classes of which programs get objects, and make none."""

_PLAIN: Final = (bool, int, float, str, bytes, tuple, type(None))
"""Types whose values are shown as defaults."""


def python_page(generated: str) -> str:
    """Return `docs/reference/python.md`. `generated` is the note that stands in all generated pages."""
    lines = [
        "# The Python API\n",
        generated,
        f"The names of `epaxos` and of `epaxos.testing`. `Key` is `{Key}`, and `Word` is `{Word}`.",
        "[Embed it](../how-to/embed.md) shows how they fit together.\n",
    ]
    for name in epaxos.__all__:
        if name != "__version__":
            lines += _entry(name, getattr(epaxos, name))
            if name == "Replica":
                lines += _entry("Session", Session)
    lines += [*_entry("client.lock.Held", Held), *_entry("observe.log.Log", Log)]
    lines += ["## `__version__`\n", "The release, as a string.\n"]
    for name in testing.__all__:
        lines += _entry(f"testing.{name}", getattr(testing, name))
    return "\n".join(lines)


def _entry(name: str, value: Any) -> Iterator[str]:
    """Yield the lines of one name."""
    yield f"## `{name}`\n"
    if value not in _RETURNED and not (isinstance(value, type) and issubclass(value, BaseException)):
        yield f"```python\n{_signature(value, name)}\n```\n"
    yield _text(value)
    if isinstance(value, type):
        start = inspect.getattr_static(value, "__init__")
        if isinstance(start, FunctionType) and start.__doc__:
            yield _text(start)
        members = [*_fields(value), *_members(value)]
        yield from [*members, ""] if members else []


def _text(value: Any) -> str:
    """Return the paragraphs of a docstring, each in one line."""
    paragraphs = inspect.cleandoc(value.__doc__ or "").split("\n\n")
    return "".join(f"{' '.join(each.split())}\n\n" for each in paragraphs)[:-1]


def _fields(cls: type) -> Iterator[str]:
    """Yield an item for each public attribute that the body of a class declares, with the text below it."""
    body = ast.parse(textwrap.dedent(inspect.getsource(cls))).body[0]
    assert isinstance(body, ast.ClassDef)
    for at, each in enumerate(body.body):
        if isinstance(each, ast.AnnAssign) and isinstance(each.target, ast.Name) and each.target.id[0] != "_":
            below = body.body[at + 1] if at + 1 < len(body.body) else None
            text = ""
            if isinstance(below, ast.Expr) and isinstance(below.value, ast.Constant):
                text = f": {' '.join(str(below.value.value).split())}"
            yield f"- `{each.target.id}: {ast.unparse(each.annotation)}`{text}"


def _members(cls: type) -> Iterator[str]:
    """Yield an item for each public method and property that a class of this package gives it, by name."""
    if cls in (epaxos.AsyncioClient, epaxos.SyncClient):
        yield f"The methods are those of `Client`{'' if cls is epaxos.AsyncioClient else ', without `await`'}."
        return
    for name in sorted(dir(cls)):
        value = inspect.getattr_static(cls, name)
        function = getattr(value, "fget", None) or getattr(value, "__func__", value)
        ours = isinstance(function, FunctionType) and function.__module__.startswith("epaxos.")
        if name[0] != "_" and ours and (cls not in _PUBLIC or name in _PUBLIC[cls]):
            head = name if isinstance(value, property) else _signature(getattr(cls, name), name)
            yield f"- `{head}`: {' '.join((function.__doc__ or '').split())}"


def _signature(value: Any, name: str) -> str:
    """Return a call as a program writes it, with types and simple defaults."""
    found = inspect.signature(value)
    parameters = [
        each.replace(
            annotation=_Text(getattr(each.annotation, "__forward_arg__", each.annotation)),
            default=each.default if isinstance(each.default, _PLAIN) or each.default is each.empty else _Text("…"),
        )
        for each in found.parameters.values()
        if each.name != "self"
    ]
    is_context = hasattr(value, "__wrapped__") and inspect.isgeneratorfunction(value.__wrapped__)
    is_async_context = hasattr(value, "__wrapped__") and inspect.isasyncgenfunction(value.__wrapped__)
    if isinstance(value, type) or is_context or is_async_context:
        call = str(found.replace(parameters=parameters, return_annotation=found.empty))
    else:
        call = str(found.replace(parameters=parameters, return_annotation=_Text(found.return_annotation)))
    before = {is_context: "with ", is_async_context: "async with ", inspect.iscoroutinefunction(value): "await "}
    return f"{before.get(True, '')}{name}{call}"


class _Text:
    """Stands in a signature as it is, without quotation marks."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return self._text
