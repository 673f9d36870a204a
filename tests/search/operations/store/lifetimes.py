"""Clients that set, renew and read TTLs. No key may end early or late, and its time never goes back."""

import math
from collections import defaultdict
from collections.abc import Hashable, Sequence
from random import Random
from typing import Any, Final

from epaxos.testing.checkers.linearizability import Operation, Verdict
from epaxos.testing.checkers.timed import TIME_SCRIPT, Timed, Verb, judge
from epaxos.testing.virtual.cluster import BEGAN_US
from tests.search.operations.ledger import Caller, Violation
from tests.search.operations.store.calls import Call, Words
from tests.search.operations.store.sites import Sites
from tests.search.operations.store.users import anyone
from tests.search.operations.store.workload import Role, Workload

KEYS: Final = ("ttl:a", "ttl:b")
_VERBS: Final = (*Verb, Verb.SET, Verb.PEXPIRE, Verb.TIME)
_STEPS_MAX: Final = 30_000
"""Each unknown outcome doubles the search. A history that takes longer stays undecided."""


class Lifetimes(Workload):
    """The calls of `checkers/timed.py`, from real clients."""

    def __init__(self, sites: Sites) -> None:
        super().__init__(sites)
        self._histories: dict[str, list[Operation]] = defaultdict(list)

    def roles(self) -> Sequence[Role]:
        """As `Workload.roles`."""
        return [self._use] * 4

    async def _use(self, rng: Random) -> None:
        async with anyone(self.sites, rng) as user:
            while await self.sites.pause(rng, 0.15):
                key, verb, value = rng.choice(KEYS), rng.choice(_VERBS), b"%d" % self.sites.unique()
                ttl_ms = rng.randint(20, rng.choice([200, 1_000, 5_000]))
                call = await user.call(*_command(verb, key, value, ttl_ms))
                if not call.has_failed:
                    self._histories[key].append(_operation(call, verb, value, ttl_ms))

    async def check(self, store: Caller) -> None:
        """As `Workload.check`."""
        for key, history in self._histories.items():
            verdict = judge(history, _STEPS_MAX)
            self.sites.tell(f"the {len(history)} calls on {key} are {verdict.value}")
            if verdict is Verdict.BROKEN:
                for each in history:
                    self.sites.tell(f"  {each.action} -> {each.result}")
                raise Violation(f"no order and no times explain the replies about {key}")


def _command(verb: Verb, key: str, value: bytes, ttl_ms: int) -> Words:
    match verb:
        case Verb.SET:
            return "SET", key, value, "PX", ttl_ms
        case Verb.SET_NX:
            return "SET", key, value, "NX", "PX", ttl_ms
        case Verb.PEXPIRE:
            return "PEXPIRE", key, ttl_ms
        case Verb.TIME:
            return "EVAL", TIME_SCRIPT, 1, key, value
        case _:
            return verb.name, key


def _operation(call: Call, verb: Verb, value: bytes, ttl_ms: int) -> Operation:
    if not call.is_done:
        return Operation(call.begun, None, Timed(verb, _wall_ms(call.begun_s), math.inf, value, ttl_ms))
    timed = Timed(verb, _wall_ms(call.begun_s), _wall_ms(call.ended_s), value, ttl_ms)
    return Operation(call.begun, call.ended, timed, _result(verb, call.reply))


def _wall_ms(at_s: float) -> int:
    return (BEGAN_US + round(at_s * 1e6)) // 1_000


def _result(verb: Verb, reply: Any) -> Hashable:
    """Return a reply in the form that `Verb` describes."""
    if verb is Verb.PEXPIRETIME:
        return {-2: None, -1: math.inf}.get(reply, int(reply))
    result: Hashable = tuple(reply) if isinstance(reply, list) else reply
    return result
