"""Lists in strings. Commands, MULTI, scripts, WATCH and compare-and-set are strictly serializable, and keep order."""

import re
from collections.abc import Sequence
from itertools import pairwise
from random import Random
from typing import Final, NamedTuple

import trio

from epaxos.testing.checkers.cycles import Append, Read, Transaction, find_anomaly
from tests.search.operations.ledger import Caller, Violation
from tests.search.operations.store.calls import Call, Words
from tests.search.operations.store.sites import Sites
from tests.search.operations.store.users import Native, Plain, anyone
from tests.search.operations.store.workload import Role, Workload, account

KEYS: Final = ("list:a", "list:b", "list:c")
_APPEND_AND_READ: Final = """
local lists = {}
for i = 1, #KEYS do
  if ARGV[i] ~= '' then redis.call('APPEND', KEYS[i], ARGV[i]) end
  lists[i] = redis.call('GET', KEYS[i])
end
if ARGV[#KEYS + 1] == 'long' then string.find(string.rep('x', 2e4), string.rep('y', 2e4)) end
return lists
"""
"""A long call counts more steps than a first try has, but takes little time. It must be undone, and tried again."""
_SWAP: Final = """
if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then return 0 end
return redis.call('SET', KEYS[1], ARGV[2])
"""

_Lists = dict[str, tuple[bytes, ...]]


class _Effect(NamedTuple):
    """A call with the element that it appends to each key, and the lists that it saw afterwards."""

    call: Call
    appends: dict[str, bytes]
    seen: _Lists


class Appends(Workload):
    """Clients that append and read, and optimists that write back a longer value."""

    def __init__(self, sites: Sites) -> None:
        super().__init__(sites)
        self._effects: list[_Effect] = []
        self._pipelines: list[list[_Effect]] = []
        self._after: dict[Call, Call] = {}
        """The call before each one of a FIFO client."""

    def roles(self) -> Sequence[Role]:
        """As `Workload.roles`."""
        return [self._append] * 3 + [self._write_back] * 2

    def _draw(self, rng: Random) -> tuple[Words, dict[str, bytes], list[str]]:
        """Return a command, its appends, and the keys whose values are its reply."""
        keys, element = rng.sample(KEYS, rng.randint(1, 3)), b"%d," % self.sites.unique()
        match rng.randrange(4):
            case 0:
                return ("MGET", *keys), {}, keys
            case 1:
                appends = {key: element for key in keys if rng.random() < 0.6}
                return _script(rng, keys, appends), appends, keys
            case _:
                return ("APPEND", keys[0], element), {keys[0]: element}, []

    async def _append(self, rng: Random) -> None:
        async with anyone(self.sites, rng) as user:
            while await self.sites.pause(rng):
                if isinstance(user, Plain) and rng.random() < 0.3:
                    await self._transact(user, rng)
                    continue
                drawn = [self._draw(rng) for _ in range(rng.choice([1, 1, 2, 5]))]
                calls = await user.send(*(words for words, _, _ in drawn))
                effects = [
                    _Effect(call, appends, _lists(keys, call.reply) if keys and call.is_done else {})
                    for call, (_, appends, keys) in zip(calls, drawn, strict=True)
                ]
                self._effects += effects
                if isinstance(user, Plain) and user.is_ordered:
                    self._pipelines.append([each for each in effects if each.call.is_done])
                elif isinstance(user, Native) and user.is_fifo:
                    self._after |= {later: call for call, later in pairwise(each for each in calls if each.is_done)}

    async def _transact(self, user: Plain, rng: Random) -> None:
        appends = dict.fromkeys(rng.sample(KEYS, 2), b"%d," % self.sites.unique())
        body = (("APPEND", key, element) for key, element in appends.items())
        read = ("MGET", *KEYS) if rng.random() < 0.5 else _script(rng, KEYS, {})
        *_, call = await user.send(("MULTI",), *body, read, ("EXEC",))
        if call.is_done and call.reply is None:
            raise Violation(f"an EXEC without WATCH is nil: {call}")
        self._effects.append(_Effect(call, appends, _lists(KEYS, call.reply[-1]) if call.is_done else {}))

    async def _write_back(self, rng: Random) -> None:
        """Append by a read and a conditional write. One that succeeds on an old value overwrites other appends."""
        async with anyone(self.sites, rng) as user:
            while await self.sites.pause(rng):
                key, element = rng.choice(KEYS), b"%d," % self.sites.unique()
                if isinstance(user, Plain):  # like many programs, it ignores the reply to WATCH
                    _, read = await user.begin(("WATCH", key), ("GET", key))
                else:
                    read = await user.call("GET", key)
                if not read.is_done:
                    if isinstance(user, Plain):
                        await user.go_on(("UNWATCH",))
                    continue
                self._effects.append(_Effect(read, {}, _lists([key], [read.reply])))
                old = read.reply or b""
                await trio.sleep(rng.choice([0, 0, 0.1, 1]) * rng.random())
                if isinstance(user, Plain):
                    *_, write = await user.go_on(("MULTI",), ("SET", key, old + element), ("EXEC",))
                else:
                    write = await user.call("EVAL", _SWAP, 1, key, old, old + element)
                write.fail_if_empty()
                seen = _lists([key], [old + element]) if write.is_done else {}
                self._effects.append(_Effect(write, {key: element}, seen))

    async def check(self, store: Caller) -> None:
        """As `Workload.check`."""
        last = Call("the check", ("MGET", *KEYS))
        last.settle(await store.execute(*last.words))
        final = _lists(KEYS, last.reply)
        for key in KEYS:
            account({each.appends[key]: each.call for each in self._effects if key in each.appends}, final[key])
        for pipeline in self._pipelines:
            _check_order(pipeline, final)
        effects = [each for each in (*self._effects, _Effect(last, {}, final)) if not each.call.has_failed]
        if anomaly := find_anomaly([*map(self._transaction, effects)]):
            raise Violation(f"commands are not strictly serializable: {anomaly.kind}: {anomaly.text}")

    def _transaction(self, effect: _Effect) -> Transaction:
        """A call of a FIFO client counts as issued when the one before it has ended."""
        call = effect.call
        begun = self._after[call].ended + 1 if call in self._after else call.begun
        if begun > call.ended:
            raise Violation(f"a FIFO client gets its replies in another order: {self._after[call]} {call}")
        appends = (Append(key.encode(), element) for key, element in effect.appends.items())
        reads = (Read(key.encode(), elements) for key, elements in effect.seen.items())
        return Transaction(str(call), begun, call.ended if call.is_done else None, (*appends, *reads))


def _script(rng: Random, keys: Sequence[str], appends: dict[str, bytes]) -> Words:
    elements = (appends.get(key, b"") for key in keys)
    return "EVAL", _APPEND_AND_READ, len(keys), *keys, *elements, rng.choice(["short", "long"])


def _lists(keys: Sequence[str], values: Sequence[bytes | None]) -> _Lists:
    return {key: tuple(re.findall(rb"\d+,", value or b"")) for key, value in zip(keys, values, strict=True)}


def _check_order(pipeline: Sequence[_Effect], final: _Lists) -> None:
    """The commands of a pipeline that have a key in common take effect as sent."""
    for key in KEYS:
        length = 0
        for call, appends, seen in pipeline:
            if key in appends or key in seen:
                found = final[key].index(appends[key]) if key in appends else len(seen[key])
                if found < length:
                    raise Violation(f"a command overtakes an earlier one of its pipeline: {call}, on {key}")
                length = found + (key in appends)
