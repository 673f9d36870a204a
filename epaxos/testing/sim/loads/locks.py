"""Sites that race for one lock while their clocks differ and jump. Each holder's token is larger than all before.

A resource that refuses smaller tokens is then safe, however wrong the clocks are.
"""

import re
from random import Random
from typing import Final

from epaxos.client.lock import RELEASE, TOKEN_SUFFIX
from epaxos.command import READ, Entry
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.fencing import TAKE
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.machine import Kv
from epaxos.testing.checkers.record import Call, Form, Outcome, Part
from epaxos.testing.invariants import OF_ANY_MACHINE
from epaxos.testing.invariants.base import FinalState, Invariant
from epaxos.testing.invariants.common.serial import StrictlySerializable
from epaxos.testing.sim.loads.expiry import AnyReply
from epaxos.testing.sim.random_streams import chance, log_between
from epaxos.testing.sim.world import Play

_LIFETIME_MS: Final = (1, 2_000)
_LOCK: Final = b"hot"
_TOKEN: Final = _LOCK + TOKEN_SUFFIX
_TAKEN: Final = re.compile(rb"\*2\r\n:1\r\n:(\d+)\r\n")


class _Source:
    """The `Source`."""

    keys = (_LOCK, _TOKEN)
    run_max = 1

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._number = 0

    def next(self) -> Form:
        """As `Source.next`."""
        self._number += 1
        if chance(self._rng, 0.2):  # of some holder, who may have lost it long ago
            holder = b"%d" % self._rng.randrange(self._number)
            return self._script(RELEASE, (_LOCK,), holder, "release", b"%d" % self._number)
        ttl_ms = b"%d" % log_between(self._rng, *_LIFETIME_MS)
        return self._script(TAKE, (_LOCK, _TOKEN), b"%d" % self._number, "take", ttl_ms)

    def survey(self) -> Form:
        """As `Source.survey`."""
        self._number += 1
        command = (Entry(Op.GET, READ, _LOCK, b"%d" % self._number),)
        return Form(command, "get", (Part(_LOCK, "get"),), pure=True)

    def _script(self, source: str, keys: tuple[bytes, ...], holder: bytes, verb: str, *more: bytes) -> Form:
        """Return a script with these arguments. No two commands are equal."""
        payload = pack_args((source.encode(), b"%d" % len(keys), *keys, holder, *more))
        command = tuple(Entry(Op.EVAL, 0, key, b"" if i else payload) for i, key in enumerate(keys))
        return Form(command, verb, (Part(_LOCK, verb, holder),), pure=False)


class TokensGrow(Invariant):
    """Who takes the lock later gets a larger token."""

    name = "tokens_grow"
    reason = "What the lock protects refuses smaller tokens, and must not refuse the present holder."

    def finished(self, final: FinalState) -> None:
        taken = [(call, int(found[1])) for call in self.record.calls if (found := _TAKEN.fullmatch(call.reply or b""))]
        before: list[tuple[int, int]] = []
        """(when the reply came, token)."""
        for call, token in sorted(taken, key=lambda each: _returned(each[0])):
            largest = max((other for returned, other in before if returned < call.invoked), default=0)
            if token <= largest or token in (other for _, other in before):
                raise self.no(f"{call} got token {token} after {largest}")
            before.append((_returned(call), token))


def _returned(call: Call) -> int:
    assert call.outcome is Outcome.DONE and call.returned is not None
    return call.returned


def locks() -> Play:
    """Return the machine, commands and invariants of this load, for one run."""
    of_any = tuple(kind for kind in OF_ANY_MACHINE if kind is not StrictlySerializable)
    return Play(Kv, _Source, AnyReply(), (*of_any, TokensGrow), tells_clocks=True, name="locks")
