"""The global variables of scripts. Nothing changes them, so all runs share them."""

import math
from collections.abc import Mapping

from epaxos.kv.lua import basics, bits, json, maths, msgpack, strings, tables
from epaxos.kv.lua.arguments import need
from epaxos.kv.lua.run import LuaError, Run, Value
from epaxos.kv.lua.values import NULL, STRINGS, Constants, to_string


def constants(content: Mapping[bytes, Value]) -> Constants:
    """Return a table that scripts cannot change."""
    table = Constants()
    table.hash.update(content)
    return table


def library(more: Mapping[bytes, Value]) -> Constants:
    """Return the global variables of Lua and of the libraries that Redis adds, and `more`."""
    STRINGS.hash.update(strings.FUNCTIONS)
    globals_ = constants(
        {
            **basics.FUNCTIONS,
            b"_VERSION": b"Lua 5.1",
            b"bit": constants(bits.FUNCTIONS),
            b"cjson": constants({**json.FUNCTIONS, b"null": NULL}),
            b"cmsgpack": constants(msgpack.FUNCTIONS),
            b"math": constants({**maths.FUNCTIONS, b"huge": math.inf, b"pi": math.pi}),
            b"string": STRINGS,
            b"table": constants(tables.FUNCTIONS),
            **more,
        }
    )
    globals_.hash[b"_G"] = globals_
    globals_.meta = constants({b"__index": _missing})
    return globals_


def _missing(run: Run, arguments: list[Value]) -> list[Value]:
    """Read a variable that `_G` does not have itself. Raises LuaError unless the run has it."""
    name, found = run.rules.pick(global_of_run)(run, arguments)
    if found is None:
        raise LuaError(b"Script attempted to access nonexistent global variable '%b'" % (to_string(name) or b"?"))
    return [found]


def global_of_run(run: Run, arguments: list[Value]) -> tuple[Value, Value]:
    """Return the name in `_G[name]`, and the value if it is one like `KEYS`."""
    name = need(b"__index", arguments, 1)
    return name, run.globals.get(name)
