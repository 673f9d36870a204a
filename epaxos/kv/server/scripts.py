"""EVAL, EVALSHA and SCRIPT: a step between the parser of a connection and its transactions.

A script travels with its source, so every replica can run it. This replica knows the sources that its clients have
sent, and those that were loaded anywhere (`kv/scripting/scripts.py`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Final

from epaxos.command import READ, Command, Entry, whole
from epaxos.kv import replies
from epaxos.kv.commands.operations import TYPED, pack_words
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.keyspace.numbers import parse_i64
from epaxos.kv.parse.commands import too_large
from epaxos.kv.parse.encode import NOT_AN_INTEGER
from epaxos.kv.parse.items import Item, Local, ParseLimits, Refused, Run
from epaxos.kv.scripting.calls import sha1
from epaxos.kv.scripting.scripts import names_its_keys
from epaxos.packing import encode_run

KNOWN_BYTES: Final = 1 << 24
"""The size of the scripts that this replica remembers from its clients."""

_NO_SCRIPT: Final = Refused(replies.error(b"NOSCRIPT No matching script. Please use EVAL."))
_NEGATIVE: Final = Refused(replies.error(b"ERR Number of keys can't be negative"))
_TOO_MANY: Final = Refused(replies.error(b"ERR Number of keys can't be greater than number of args"))
_WRONG_FLUSH: Final = Refused(replies.error(b"ERR SCRIPT FLUSH only support SYNC|ASYNC option"))

_SCRIPTS_KEY: Final = b"\0scripts"
"""The key under which the commands that change the loaded scripts conflict."""

_EVALS: Final = {b"eval": Op.EVAL, b"evalsha": Op.EVAL, b"eval_ro": Op.EVAL_RO, b"evalsha_ro": Op.EVAL_RO}
_BY_NAME: Final = frozenset((b"evalsha", b"evalsha_ro"))


class Scripts:
    """The scripts that this replica knows."""

    def __init__(
        self,
        secret: bytes,
        loaded: Callable[[bytes], bytes | None],
        widened: Callable[[bytes], None] = lambda name: None,
    ) -> None:
        """`loaded` returns a script that SCRIPT LOAD has stored, by its SHA1. `widened` is called with that of a script
        that has to touch the whole state."""
        self._secret = secret
        self._loaded = loaded
        self._widened = widened
        self._known: OrderedDict[bytes, bytes] = OrderedDict()
        """SHA1 -> source, the last used at the end."""
        self._bytes = 0

    def take(self, item: Item, limits: ParseLimits) -> Item:
        """Return the item, or what takes the place of a command of scripts."""
        if not isinstance(item, Local):
            return item
        found = self.command(item.args, limits)
        if found is None:
            return item
        return found if isinstance(found, Refused) else Run(encode_run(self._secret, [found]), 1)

    def command(self, args: Sequence[bytes], limits: ParseLimits) -> Command | Refused | None:
        """Return the command to be replicated or the reply, or None if this is no command of scripts."""
        name = args[0].lower()
        if name in _EVALS:
            found = self._eval(name, args, limits)
        elif name == b"script" and args[1].lower() in (b"load", b"exists", b"flush"):
            found = self._script(args)
        else:
            return None
        return found if isinstance(found, Refused) else too_large(found, limits) or found

    def _eval(self, name: bytes, args: Sequence[bytes], limits: ParseLimits) -> Command | Refused:
        count = parse_i64(args[2])
        if count is None:
            return Refused(NOT_AN_INTEGER)
        if count < 0 or count > len(args) - 3:
            return _NEGATIVE if count < 0 else _TOO_MANY
        source = self._source(args[1].lower()) if name in _BY_NAME else args[1]
        if source is None:
            return _NO_SCRIPT
        self._know(source)
        op = _EVALS[name]
        flags = (READ if op == Op.EVAL_RO or not count else 0) | (TYPED if limits.dialect == 3 else 0)
        payload = pack_words((source, *args[2:]))
        keys = args[3 : 3 + count] or [b""]  # without keys it reads one that does not exist
        command = tuple(Entry(op, flags, key, b"" if i else payload) for i, key in enumerate(keys))
        if names_its_keys(source):
            return command
        self._widened(sha1(source))
        return whole(command)

    def _source(self, name: bytes) -> bytes | None:
        return self._known.get(name) or self._loaded(name)

    def _know(self, source: bytes) -> None:
        name = sha1(source)
        if name not in self._known:
            self._bytes += len(source)
        self._known[name] = source
        self._known.move_to_end(name)
        while self._bytes > KNOWN_BYTES:
            self._bytes -= len(self._known.popitem(last=False)[1])

    def _script(self, args: Sequence[bytes]) -> Command | Refused:
        verb = args[1].lower()
        if verb == b"exists":
            return Refused(replies.array(replies.integer(self._source(name.lower()) is not None) for name in args[2:]))
        if verb == b"load":
            self._know(args[2])
            return (Entry(Op.SCRIPT_LOAD, 0, _SCRIPTS_KEY, pack_words((args[2],))),)
        if len(args) > 3 or (len(args) == 3 and args[2].lower() not in (b"sync", b"async")):
            return _WRONG_FLUSH
        self._known.clear()
        self._bytes = 0
        return (Entry(Op.SCRIPT_FLUSH, 0, _SCRIPTS_KEY, b""),)
