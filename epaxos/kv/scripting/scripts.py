"""EVAL and its relatives: scripts in Lua, run by every replica at their place in the order.

The keys that a script names are its footprint, or the whole state if its command says so. A script that touches another
key is undone. So is one that reaches a limit; one that ends with an error leaves what it has done, as in Redis.

What a script does belongs to its operation, since replicas of two releases run the same script. So the results of
`epaxos/kv/lua` and its limits stay as they are, and scripts call no command that is newer than the operation.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from epaxos.kv import replies
from epaxos.kv.commands.operations import ANY, TYPED, Call, Misfit
from epaxos.kv.commands.registry import operation
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.keyspace.numbers import parse_i64
from epaxos.kv.keyspace.store import Script as Source, refuse
from epaxos.kv.lua.lexer import Malformed
from epaxos.kv.lua.library import constants
from epaxos.kv.lua.run import Exhausted, LuaError, Run, Value
from epaxos.kv.lua.script import Script, Scripts
from epaxos.kv.lua.values import Table, first
from epaxos.kv.parse.table import TABLE, Shape
from epaxos.kv.scripting import calls as script_calls
from epaxos.kv.scripting.calls import Host, Strayed, sha1, to_word
from epaxos.kv.scripting.values import Replier

MAX_SOURCE_BYTES: Final = 1 << 16
"""The longest script."""
MAX_STORED: Final = 10_000
"""The most loaded scripts."""
STORED_BYTES: Final = 1 << 24
"""The size of all loaded scripts together."""
_COMPILED_BYTES: Final = 1 << 20
"""The size of the scripts that are kept compiled."""

STRAYED: Final = replies.error(b"ERR the script was undone: it touches a key that it does not name")
"""The reply of a script that has to run again, with the whole state as its footprint."""


_BROKEN: Final = replies.error(b"ERR the script was undone: the interpreter has a fault")
_FAULTS: Final = (ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError)
"""What a fault of the interpreter raises. It depends on the script and its data alone, so all replicas go on alike. If
they stopped, the script would stop them at every start. What depends on the machine, like MemoryError, is not here."""


@operation(Op.EVAL_RO, -3, keys=ANY, since=2, timed=True)
def eval_ro(call: Call) -> bytes:
    """EVAL_RO. `Host` refuses its writes."""
    return eval_.run(call)


@operation(Op.EVAL, -3, keys=ANY, grows=True, since=2, timed=True)
def eval_(call: Call) -> bytes:
    """EVAL: run a script and return its reply, or `STRAYED`."""
    store, _, words, command = call
    count = parse_i64(words[1])
    if count is None or not 0 <= count <= len(words) - 2:
        raise Misfit
    source = words[0]
    host = Host(store, command)
    globals_ = {b"KEYS": Table(words[2 : 2 + count]), b"ARGV": Table(words[2 + count :])}
    budget = Run(globals_, host)
    try:
        script = _compiled(source)
        host.may_write = host.may_write and not script.only_reads
        result = first(script.function(budget, []))
        reply = Replier(budget, typed=bool(command[0].flags & TYPED), has_types=host.dialect == 3).reply(result)
    except Malformed as error:
        return replies.error(b"ERR " + error.message)
    except LuaError as error:
        reply = _failed(error, source)
    except Strayed:
        host.undo()
        return STRAYED
    except Exhausted as error:
        host.undo()
        return replies.error(b"ERR the script was undone: %b" % str(error).encode())
    except _FAULTS:
        host.undo()
        return _BROKEN
    host.publish()
    return reply


def _failed(error: LuaError, source: bytes) -> bytes:
    """Return the reply to a script that ended with an error."""
    text = error.value.hash.get(b"err") if isinstance(error.value, Table) else None
    if type(text) is not bytes:
        text = b"ERR " + (error.value if type(error.value) is bytes else _shown(error.value))
    return replies.error(b"%b script: %b, on @user_script:%d." % (text, sha1(source), max(error.line, 1)))


def _shown(value: Value) -> bytes:
    return b"nil" if value is None else to_word(value) or b"unknown error"


# ------------------------------------------------------------------------------------------------------ loaded scripts


@operation(Op.SCRIPT_LOAD, 1, grows=True, since=2)
def script_load(call: Call) -> bytes:
    """SCRIPT LOAD."""
    source = call.words[0]
    try:
        _compiled(source)
    except Malformed as error:
        raise refuse(error.message) from None
    stored, name = call.store.scripts, sha1(source)
    if name not in stored:
        if sum(map(len, stored.values())) + len(source) > STORED_BYTES or len(stored) == MAX_STORED:
            raise refuse(b"there is no room for more scripts. SCRIPT FLUSH removes those that are loaded")
        stored[name] = Source(source)
    return replies.bulk(name)


@operation(Op.SCRIPT_FLUSH, since=2)
def script_flush(call: Call) -> bytes:
    """SCRIPT FLUSH."""
    call.store.scripts.clear()
    return replies.OK


def key_places(name: bytes, words: int) -> Sequence[int] | None:
    """Return the places of the keys of a command, or None if it may touch others. See `lua.keys`."""
    spec = TABLE.get(name.lower())
    if spec is None or spec.shape is Shape.LOCAL:
        return ()
    first_, last, step = spec.keys
    if spec.shape is Shape.WHOLE or not first_ or "movablekeys" in spec.flags or "pubsub" in spec.flags:
        return None
    return range(first_, last + 1 if last > 0 else words, step)


_SCRIPTS: Final = Scripts({b"redis": constants(script_calls.FUNCTIONS)}, key_places, _COMPILED_BYTES)
"""Compiled scripts. All machines of a process share them."""


def _compiled(source: bytes) -> Script:
    if len(source) > MAX_SOURCE_BYTES:
        raise Malformed(0, b"a script of more than %d bytes" % MAX_SOURCE_BYTES)
    return _SCRIPTS.get(source)


def names_its_keys(source: bytes) -> bool:
    """True if the script certainly touches only the keys that it is given, or nothing because it is malformed."""
    try:
        return _compiled(source).names_its_keys
    except Malformed:
        return True
