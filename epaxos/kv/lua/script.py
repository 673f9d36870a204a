"""Scripts, compiled once and run many times."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import Final, NamedTuple

from epaxos.kv.lua.compiler import compile_body
from epaxos.kv.lua.keys import Places, names_its_keys
from epaxos.kv.lua.lexer import Malformed
from epaxos.kv.lua.library import library
from epaxos.kv.lua.parser import parse
from epaxos.kv.lua.run import Run, Value, frames
from epaxos.kv.lua.values import Function

_NO_WRITES: Final = b"no-writes"
_FLAGS: Final = frozenset((_NO_WRITES, b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"))


class Script(NamedTuple):
    """A compiled script."""

    function: Function
    names_its_keys: bool
    """True if it certainly touches only keys that it is given."""
    only_reads: bool
    """True if its first line says `#!lua flags=no-writes`."""


class Scripts:
    """Compiled scripts. Those that were used last are kept."""

    def __init__(self, more: Mapping[bytes, Value], places: Places, kept_bytes: int) -> None:
        """`more` are global variables beside those of Lua, `places` are for `names_its_keys`. The source of kept
        scripts has `kept_bytes` together."""
        self._globals = library(more)
        self._places = places
        self._kept_bytes = kept_bytes
        self._scripts: OrderedDict[bytes, Script | Malformed] = OrderedDict()
        """source -> the script, or what is wrong with it."""
        self._bytes = 0

    def get(self, source: bytes) -> Script:
        """Return a script. Raises Malformed."""
        found = self._scripts.get(source)
        if found is None:
            found = self._scripts[source] = self._compile(source)
            self._bytes += len(source)
            while self._bytes > self._kept_bytes:
                self._bytes -= len(self._scripts.popitem(last=False)[0])
        else:
            self._scripts.move_to_end(source)
        if isinstance(found, Malformed):
            raise found.with_traceback(None)
        return found

    def _compile(self, source: bytes) -> Script | Malformed:
        try:
            flags = _flags(source)
            with frames():
                body = parse(source[source.find(b"\n") :] if source.startswith(b"#!") else source)
                function = compile_body(body, self._globals)([])
                names = names_its_keys(body, self._places)
        except Malformed as error:
            return error

        def run(budget: Run, arguments: list[Value]) -> list[Value]:
            with frames():
                found: list[Value] = function(budget, arguments)
                return found

        return Script(run, names, _NO_WRITES in flags)


def _flags(source: bytes) -> set[bytes]:
    """Return the flags in the first line of a script. Raises Malformed."""
    if not source.startswith(b"#!"):
        return set()
    engine, *options = source.partition(b"\n")[0].split()
    if engine != b"#!lua":
        raise Malformed(0, b"Unexpected engine in script shebang: " + engine)
    flags: set[bytes] = set()
    for option in options:
        name, _, value = option.partition(b"=")
        if name != b"flags":
            raise Malformed(0, b"Unknown lua shebang option: " + option)
        flags.update(filter(None, value.split(b",")))
    if unknown := flags - _FLAGS:
        raise Malformed(0, b"Unexpected flag in script shebang: " + min(unknown))
    return flags
