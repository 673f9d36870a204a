"""The proof that a script touches only keys that it was given."""

from random import Random

import pytest

from epaxos.command import WHOLE
from epaxos.kv.parse.command_table import TABLE
from epaxos.kv.parse.commands import plan
from epaxos.kv.scripting.scripts import compiled, key_places
from tests.support.kv import LIMITS
from tests.support.kv_scripts import VOCABULARY

PROVED = (
    "return 1",
    "return redis.call('get', KEYS[1])",
    "return redis.pcall('GET', KEYS[1])",
    "local k = KEYS[1] if redis.call('get', k) == ARGV[1] then return redis.call('del', k) end",
    "for i = 1, #KEYS do redis.call('set', KEYS[i], i) end",
    "redis.call('del', KEYS[1], KEYS[2])",
    "redis.call('lpush', KEYS[1], unpack(ARGV))",
    "redis.call('mset', KEYS[1], 1, KEYS[2], 2)",
    "redis.call('rename', KEYS[1], KEYS[2])",
    "redis.call('xgroup', 'create', KEYS[1], unpack(ARGV))",
    "return redis.error_reply('x')",
    "return {redis.call('time'), redis.sha1hex('x')}",
    "local redis = {call = 1} return redis.call",
    "local function f() return redis.call('get', KEYS[1]) end return f()",
    "redis.call('nonsense', 'x')",
)
UNPROVED = (
    "return redis.call('get', 'k')",
    "return redis.call('get', ARGV[1])",
    "return redis.call('get', KEYS[1] .. 'x')",
    "return redis.call('del', KEYS[1], 'x')",
    "return redis.call('del', unpack(KEYS))",
    "return redis.call('del', KEYS[1], unpack(ARGV))",
    "return redis.call('mset', KEYS[1], unpack(ARGV))",
    "return redis.call('rename', KEYS[1], 'x')",
    "return redis.call(ARGV[1], KEYS[1])",
    "return redis.call(unpack(ARGV))",
    "return redis.call('keys', '*')",
    "return redis.call('dbsize')",
    "return redis.call('xgroup', KEYS[1], 'k', 'g', 0)",
    "return redis['call']('get', 'x')",
    "return redis[ARGV[1]]('get', 'x')",
    "local call = redis.call return call('get', 'x')",
    "local r = redis return r.call('get', 'x')",
    "return pcall(redis.call, 'get', 'x')",
    "return _G.redis.call('get', 'x')",
    "KEYS[1] = 'x' return redis.call('get', KEYS[1])",
    "table.insert(KEYS, 'x') return redis.call('get', KEYS[1])",
    "local k = KEYS k[1] = 'x' return redis.call('get', KEYS[1])",
    "for k, v in pairs(KEYS) do end return redis.call('get', KEYS[1])",
    "local k = KEYS[1] k = 'x' return redis.call('get', k)",
    "local k = KEYS[1] local function f() k = 'x' end f() return redis.call('get', k)",
    "local k = KEYS[1] k, k = 1, 2 return redis.call('get', k)",
    "local function f(k) return redis.call('get', k) end return f('x')",
)


@pytest.mark.parametrize("source", PROVED)
def test_this_script_names_its_keys(source: str) -> None:
    assert compiled(source.encode(), 3).names_its_keys


@pytest.mark.parametrize("source", UNPROVED)
def test_this_script_may_touch_others(source: str) -> None:
    assert not compiled(source.encode(), 3).names_its_keys


def test_a_command_touches_only_the_keys_in_its_places() -> None:
    """The proof relies on it."""
    chosen, words = Random(1), [word.encode() for word in VOCABULARY.split()]
    planned = 0
    for name in TABLE:
        for count in range(300):
            args = [name, *chosen.choices(words, k=count % 8)]
            command, places = plan(args, LIMITS), key_places(name, len(args))
            if type(command) is tuple and places is not None:
                planned += 1
                assert {entry.key for entry in command} <= {args[place] for place in places}, args
                assert not any(entry.flags & WHOLE for entry in command)
    assert planned > 1000
