"""Keys that end, at sites whose clocks differ and jump. What a client has seen gone never comes back.

Each value is written once, with a lifetime of milliseconds. Whether a key has ended by some moment is left open: clocks
decide that. But a reply without a value proves that the last one is gone for good.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable
from random import Random
from typing import Any, Final

from epaxos.command import READ, Entry
from epaxos.kv.commands.expiry import SET_FORM
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.machine import Kv
from epaxos.machines.interface import BatchMachine
from epaxos.testing.checkers.kv_model import bulk
from epaxos.testing.checkers.linearizability import Operation, Verdict, check
from epaxos.testing.checkers.record import Call, Form, OnePart, Outcome, Part
from epaxos.testing.invariants import OF_ANY_MACHINE
from epaxos.testing.invariants.base import FinalState, Invariant
from epaxos.testing.invariants.common.serial import StrictlySerializable
from epaxos.testing.sim.random_streams import chance, log_between
from epaxos.testing.sim.world import Play
from epaxos.testing.tolerated import Tolerated

_LIFETIME_MS: Final = (1, 2_000)
_GONE: Final = bulk(None)


class _Source:
    """The `Source`."""

    keys = (b"hot", b"cold")
    run_max = 1

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._number = 0

    def next(self) -> Form:
        """As `Source.next`."""
        key = self.keys[chance(self._rng, 0.2)]
        if chance(self._rng, 0.75):
            return self._mget(key) if chance(self._rng, 0.3) else self._get(key)
        tag = self._tag()
        form = SET_FORM.pack(0, 0, log_between(self._rng, *_LIFETIME_MS))
        command = (Entry(Op.SETEX, 0, key, pack_args((tag, form))),)
        return Form(command, "set", (Part(key, "set", tag),), pure=False)

    def survey(self) -> Form:
        """As `Source.survey`."""
        return self._get(b"hot")

    def _get(self, key: bytes) -> Form:
        return Form((Entry(Op.GET, READ, key, self._tag()),), "get", (Part(key, "get"),), pure=True)

    def _mget(self, key: bytes) -> Form:
        """Read `key` first and then the other one, which may have expired. Only the first value is judged."""
        tag = self._tag()
        command = tuple(Entry(Op.MGET, READ, each, tag) for each in sorted(self.keys, key=key.__ne__))
        return Form(command, "mget", (Part(key, "get"),), pure=True)

    def _tag(self) -> bytes:
        self._number += 1
        return b"%d" % self._number


class AnyReply(OnePart):
    """The `Model`, which judges nothing: replies depend on clocks."""

    def step(self, state: Hashable, part: Part) -> tuple[bytes, Hashable]:
        """As `Model.step`."""
        raise NotImplementedError


class GoneForGood(Invariant):
    """Linearizability, where a key may end at any moment."""

    name = "gone_for_good"
    reason = "A lock that a client has seen free must not turn out to be taken by an earlier holder."

    def finished(self, final: FinalState) -> None:
        histories: dict[bytes, list[Operation]] = defaultdict(list)
        replies = {_value(call) for call in self.record.calls}
        for call in self.record.calls:
            (part,) = call.form.parts
            # A command of unknown outcome explains no reply, unless its value was read. Each doubles the search.
            is_taken = call.outcome is not Outcome.REJECTED
            is_seen = is_taken and isinstance(part.argument, bytes) and bulk(part.argument) in replies
            if call.outcome is Outcome.DONE or is_seen:
                returned = call.returned if call.outcome is Outcome.DONE else None
                reply = _value(call)
                pure = call.form.pure and reply != _GONE
                histories[part.key].append(Operation(call.invoked, returned, part, reply, pure))
        for key, history in histories.items():
            verdict = check(history, None, _step)
            if verdict is Verdict.BROKEN:
                raise self.no(f"a value of {key!r} came back, or an older one was read")
            if verdict is Verdict.UNDECIDED:
                self.record.tolerated[Tolerated.UNDECIDED_HISTORY] += 1


def _value(call: Call) -> bytes | None:
    """Return the reply to a call. Of an MGET only the first value counts."""
    if call.reply is None or call.form.verb != "mget":
        return call.reply
    lines = call.reply.splitlines(keepends=True)
    return _GONE if lines[1] == _GONE else lines[1] + lines[2]


def _step(state: Any, operation: Operation) -> tuple[bool, Any]:
    part = operation.action
    assert isinstance(part, Part)
    if part.verb == "set":
        return True, part.argument
    if operation.returned is None:
        return True, state
    if operation.result == _GONE:
        return True, None
    return operation.result == bulk(state), state


def lifetimes(make_machine: Callable[[], BatchMachine] = Kv) -> Play:
    """Return the machine, commands and invariants of this load, for one run."""
    of_any = tuple(kind for kind in OF_ANY_MACHINE if kind is not StrictlySerializable)
    return Play(make_machine, _Source, AnyReply(), (*of_any, GoneForGood), tells_clocks=True, name="lifetimes")
