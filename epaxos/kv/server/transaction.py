"""MULTI, EXEC, DISCARD, WATCH and UNWATCH: a step between the parser of a connection and the replica.

Commands after MULTI are queued. EXEC makes one command of the state machine of them (`commands/transactions.py`), so a
transaction is atomic across keys and sites. WATCH is a replicated command that leaves marks on its keys. EXEC does
nothing if a mark is missing, or if a WATCH has failed where that of Redis would not.
"""

import secrets
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import ClassVar, Final, TypeGuard

from epaxos.command import MAX_ENTRIES, READ, WHOLE, Command, Entry, count_entries
from epaxos.errors import Rejected
from epaxos.kv import replies
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.commands.transactions import WATCHER_BYTES, exec_command
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.parse.commands import EXEC_MISCALLED, packed_bytes, too_large
from epaxos.kv.parse.items import Blocking, Broken, Foreign, Item, Local, Packed, ParseLimits, Refused, Step, Unheard
from epaxos.kv.server.shares import marks_bytes
from epaxos.packing import pack_commands, unpack_commands

MAX_WATCHED: Final = 1024
"""The most keys that one connection can watch."""
MAX_QUEUED: Final = MAX_ENTRIES - MAX_WATCHED - 1
"""The most keys in one transaction. Together with the watched keys they fit a packed buffer."""
_ENTRY_BYTES: Final = 200
"""About the memory of a queued key, without its content."""

NOT_RUN: Final = Refused(replies.NIL_ARRAY)
"""The reply to EXEC after a failed WATCH, in RESP2."""
QUEUED: Final = Refused(replies.status(b"QUEUED"))
_OK: Final = Refused(replies.OK)
_NESTED: Final = Refused(replies.error(b"ERR MULTI calls can not be nested"))
_WATCH_INSIDE: Final = Refused(replies.error(b"ERR WATCH inside MULTI is not allowed"))
_ALONE_INSIDE: Final = Refused(replies.error(b"ERR Command not allowed inside a transaction"))
_EXEC_ALONE: Final = Refused(replies.error(b"ERR EXEC without MULTI"))
_DISCARD_ALONE: Final = Refused(replies.error(b"ERR DISCARD without MULTI"))
_ABORTED: Final = Refused(replies.error(b"EXECABORT Transaction discarded because of previous errors."))
_ALONE: Final = frozenset(
    {
        *(b"auth", b"hello", b"client setinfo", b"client setname", b"config resetstat"),
        *(arg + b"subscribe" for arg in (b"", b"un", b"p", b"pun", b"s", b"sun")),
        *(b"client kill", b"slowlog reset", b"epaxos change", b"epaxos scrub"),
        *(b"epaxos call", b"epaxos finishupgrade", b"epaxos resetstats", b"epaxos session", b"epaxos stale"),
        *(b"epaxos unordered", b"readonly", b"readwrite"),
    }
)
"""Commands that are refused in a transaction. Most change more than keys, so they would take effect although EXEC does
nothing. A stale read has no place in the order."""
_NO_WATCHER: Final = bytes(WATCHER_BYTES)


class Transactions:
    """The current transaction of one connection, and the keys that it watches."""

    def __init__(self, secret: bytes, limits: ParseLimits, answer: Callable[[Local], bytes]) -> None:
        self._secret = secret
        self._limits = limits
        self._exec_limits = limits._replace(packed_bytes=max(limits.packed_bytes, limits.transaction_bytes))
        self._answer = answer
        self._queue: list[Command | Local | Refused] | None = None
        self._lost = False
        self._bytes = 0
        self._entries = 0
        self._scripts: set[bytes] = set()
        self._watched: dict[bytes, None] = {}
        self._watcher = b""
        self._watch_failed = False

    @property
    def is_open(self) -> bool:
        """True between MULTI and EXEC. Otherwise `take` returns what is to be replicated as it is."""
        return self._queue is not None

    @property
    def is_watching(self) -> bool:
        """True if the next EXEC depends on a WATCH."""
        return bool(self._watched) or self._watch_failed

    @property
    def queued_bytes(self) -> int:
        """The memory of the commands in the open transaction."""
        return self._bytes + self._entries * _ENTRY_BYTES if self._queue else 0

    @property
    def watched_bytes(self) -> int:
        """The memory of the watched keys, here and in their marks."""
        return 2 * marks_bytes(self._watched)

    @property
    def watched(self) -> Collection[bytes]:
        """A live view of the watched keys."""
        return self._watched.keys()

    @property
    def scripts(self) -> set[bytes] | None:
        """The SHA1s of the scripts that the open transaction caches, or None. `scripts.py` fills it."""
        return self._scripts if self.is_open else None

    def take(self, item: Item) -> Sequence[Step]:
        """Return the steps that take the place of `item`."""
        if isinstance(item, Local):
            name = item.args[0].lower()
            verb = self._VERBS.get(name)
            if verb is not None and not (name == b"unwatch" and self._queue is not None):
                return verb(self, item)
            if self._queue is None or name == b"quit":
                return (item,)
            if name in _ALONE or b" ".join(arg.lower() for arg in item.args[:2]) in _ALONE:
                self._lost = True
                return (_ALONE_INSIDE,)
            return (self._keep(item),)
        if item is EXEC_MISCALLED:
            return [*self.forget(), item]
        if self._queue is None or isinstance(item, (Broken, Foreign)):
            return (item,)
        if isinstance(item, Packed):
            return [self._keep(command) for command in unpack_commands(item.packed)]
        if isinstance(item, Blocking):
            return (self._keep(item.first),)
        if item.fatal:
            self._lost = True
            return (item,)
        return (self._keep(item),)

    def take_whole(self, item: Item, following: deque[Item]) -> tuple[bytes, int, Sequence[Step]] | None:
        """Take MULTI, one packed buffer and EXEC at once, as clients send them, if `item` is that MULTI.

        Return the replies before that of EXEC, their number, and the steps of EXEC.
        """
        if len(following) < 2 or not _says(item, b"multi") or self._queue is not None:
            return None
        packed, last = following[0], following[1]
        if type(packed) is not Packed or not _says(last, b"exec") or count_entries(packed.packed) > MAX_QUEUED:
            return None
        following.popleft()
        following.popleft()
        self._queue, self._lost = [*unpack_commands(packed.packed)], False
        return _OK.reply + QUEUED.reply * packed.commands, 1 + packed.commands, self._exec(last)

    def answer_last(self, reply: bytes) -> None:
        """Give the command that was queued last a reply that has arrived since.

        An error is one that Redis would not give, so EXEC then does nothing.
        """
        if self._queue:
            self._lost |= reply.startswith(b"-")
            self._queue[-1] = Refused(reply)

    def forget(self) -> list[Unheard]:
        """Drop the transaction and the watched keys. Return the step that removes the marks of the keys."""
        self._queue, self._watch_failed = None, False
        keys, watcher = list(self._watched), self._watcher
        self._watched.clear()
        if not keys:
            return []
        return [Unheard(pack_commands(self._secret, [_marking(Op.UNWATCH, keys, watcher)]))]

    def distrust_marks(self) -> None:
        """Make EXEC do nothing if keys are watched now: a command has an unknown outcome, and may be their WATCH.

        `WATCH k` times out, `GET k` returns 1, another client writes 2, and only then the WATCH takes effect. EXEC
        would find the mark, and overwrite the 2.
        """
        if self._watched:
            self._watch_failed = True

    def refused(self, item: Item) -> None:
        """Make EXEC do nothing if `item` is a WATCH: it is refused by a limit that Redis does not have.

        Programs for Redis often ignore the reply to WATCH, and their EXEC would overwrite the writes of other clients.
        """
        is_watch = item.is_watch if isinstance(item, Refused) else _says(item, b"watch")
        if is_watch and not self.is_open:
            self._watch_failed = True

    # -- the verbs

    def _multi(self, item: Local) -> list[Step]:
        if self._queue is not None:
            return [_NESTED]
        self._queue, self._lost, self._bytes, self._entries = [], False, 0, 0
        self._scripts.clear()
        return [_OK]

    def _exec(self, item: Local) -> list[Step]:
        queue = self._queue
        if queue is None:
            return [_EXEC_ALONE]
        if self._lost:
            return [*self.forget(), _ABORTED]
        if self._watch_failed:
            return [*self.forget(), NOT_RUN]
        answered = self._answered(queue)
        if answered is None:
            detail = f"replies of more than {self._limits.packed_bytes} bytes that need no state, in one transaction"
            return [*self.forget(), Refused(replies.failure(Rejected("too_large", detail)))]
        first = next((each[0] for each in answered if not isinstance(each, bytes)), None)
        if not self._watched and first is None:
            self._queue = None
            return [Refused(replies.array(each for each in answered if isinstance(each, bytes)))]
        watched = list(self._watched)
        # A reply that is already known needs an entry. It gets the key of another one, so the footprint stays the same.
        if watched or first is None:
            place = Entry(Op.SAY, READ, watched[0], b"")
        else:
            place = Entry(Op.SAY, READ | first.flags & WHOLE, first.key, b"")
        commands = [
            (place._replace(payload=pack_args([each])),) if isinstance(each, bytes) else each for each in answered
        ]
        command = exec_command(Op.EXEC, Op.WATCH, self._watcher if watched else _NO_WATCHER, watched, commands)
        if refused := too_large(command, self._exec_limits):
            return [*self.forget(), refused]
        # An EXEC that runs removes the marks. At the memory limit none runs, and each attempt would add marks for ever.
        unwatch = [each._replace(if_failed=True) for each in self.forget()]
        return [Packed(pack_commands(self._secret, [command]), 1), *unwatch]

    def _discard(self, item: Local) -> list[Step]:
        return [_DISCARD_ALONE] if self._queue is None else [*self.forget(), _OK]

    def _watch(self, item: Local) -> list[Step]:
        if self._queue is not None:
            return [_WATCH_INSIDE]
        keys = [key for key in dict.fromkeys(item.args[1:]) if key not in self._watched]
        if not keys:
            return [_OK]
        if len(self._watched) + len(keys) > MAX_WATCHED:
            self.refused(item)
            return [Refused(replies.failure(Rejected("too_large", f"{MAX_WATCHED} keys are watched at most")))]
        if not self._watched:
            self._watcher = secrets.token_bytes(WATCHER_BYTES)
        # One command removes all marks of a connection. If that fit no batch, they would stay at every replica.
        if refused := too_large(_marking(Op.UNWATCH, [*self._watched, *keys], self._watcher), self._limits):
            self.refused(item)
            return [refused]
        self._watched |= dict.fromkeys(keys)
        return [Packed(pack_commands(self._secret, [_marking(Op.WATCH, keys, self._watcher)]), 1)]

    def _unwatch(self, item: Local) -> list[Step]:
        return [*self.forget(), _OK]

    def _reset(self, item: Local) -> list[Step]:
        return [*self.forget(), item]

    _VERBS: ClassVar[dict[bytes, Callable[[Transactions, Local], list[Step]]]] = {
        b"multi": _multi,
        b"exec": _exec,
        b"discard": _discard,
        b"watch": _watch,
        b"unwatch": _unwatch,
        b"reset": _reset,
    }

    # -- the queue

    def _keep(self, item: Command | Local | Refused) -> Step:
        """Queue an item, unless the transaction would be too large."""
        assert self._queue is not None
        self._bytes += len(item.reply) if isinstance(item, Refused) else _size(item)
        self._entries += 1 if isinstance(item, (Local, Refused)) else len(item)
        if self._bytes > self._exec_limits.packed_bytes or self._entries > MAX_QUEUED:
            self._lost = True
            self._queue.clear()
            detail = f"a transaction of more than {self._exec_limits.packed_bytes} bytes or {MAX_QUEUED} keys"
            return Refused(replies.failure(Rejected("too_large", detail)))
        self._queue.append(item)
        return QUEUED

    def _answered(self, queue: Sequence[Command | Local | Refused]) -> list[Command | bytes] | None:
        """Return the queue with the replies of items that need no state in their place, or None if these replies
        exceed `packed_bytes`."""
        answered: list[Command | bytes] = []
        left = self._limits.packed_bytes
        for item in queue:
            if not isinstance(item, (Local, Refused)):
                answered.append(item)
                continue
            if isinstance(item, Refused):
                reply = item.reply
            else:
                reply = replies.OK if item.args[0].lower() == b"unwatch" else self._answer(item)
            left -= len(reply)
            if left < 0:
                return None
            answered.append(reply)
        return answered


def _says(item: Item, name: bytes) -> TypeGuard[Local]:
    return type(item) is Local and item.args[0].lower() == name


def _size(item: Command | Local) -> int:
    return sum(map(len, item.args)) if isinstance(item, Local) else packed_bytes(item)


def _marking(op: int, keys: Sequence[bytes], watcher: bytes) -> Command:
    """Return the command that marks keys, or the one that removes the marks."""
    return tuple(Entry(op, 0, key, b"" if i else pack_args([watcher])) for i, key in enumerate(keys))
