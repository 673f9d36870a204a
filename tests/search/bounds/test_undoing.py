"""Each bound that Redis lacks undoes the whole transaction or script. An error that Redis gives too undoes nothing.

`docs/reference/budget.md` lists these bounds.
"""

import re

import hiredis
import pytest

from epaxos.command import MAX_ENTRIES, MAX_KEY_BYTES
from epaxos.kv.keyspace.store import MAX_VALUE_BYTES
from epaxos.kv.scripting.scripts import MAX_SOURCE_BYTES
from epaxos.node.health import heap
from tests.support.redis_link import linked_store

pytestmark = pytest.mark.trio

MIB = 1 << 20
COMMANDS = {
    "steps": (("SRANDMEMBER", "set", -100_000_000), "steps"),
    "a reply": (("MGET", *["longest"] * 5), "over budget|too much memory"),
    "APPEND": (("APPEND", "longest", "x"), "maximum allowed size"),
    "SETRANGE": (("SETRANGE", "new", MAX_VALUE_BYTES, "x"), "maximum allowed size"),
    "SETBIT": (("SETBIT", "new", 8 * MAX_VALUE_BYTES, 1), "maximum allowed size"),
    "a key": (("SET", "k" * (MAX_KEY_BYTES + 1), 1), "too_large|EXECABORT"),
}
"""name -> a command that crosses the bound, and a pattern of its error."""
IN_LITTLE_MEMORY = {
    "the room": (("GET", "longest"), "memory"),
    "new data": (("COPY", "longest", "new"), "memory"),
}
IN_A_SMALL_BATCH = {"the new data of a batch": (("COPY", "longest", "new"), "too much")}
OF_LUA = {
    "steps": ("local s = string.rep('x', 1e6) while true do s:find('y', 1, true) end", "steps"),
    "memory": ("string.rep('x', 2e8)", "memory"),
    "calls": ("local function f() return 1 + f() end f()", "nested too deeply"),
    "a value": (f"redis.call('SET', 'new', string.rep('x', {MAX_VALUE_BYTES + 1}))", "too_large"),
    "a pattern": ("string.find('a', string.rep('a?', 201))", "too complex"),
}
SOURCES = {
    "the depth of a reply": ("redis.call('INCR', 'n') local t = {} for _ = 1, 200 do t = {t} end return t", "deeply"),
    "the length of a source": ("redis.call('INCR', 'n') --" + "x" * MAX_SOURCE_BYTES, "more than|EXECABORT"),
    "the depth of a source": ("redis.call('INCR', 'n') return 1" + " + #KEYS" * 300, "levels|EXECABORT"),
}
OF_THE_PORT = {
    "a value": [("SET", "new", bytes(2 * MIB))],
    "the keys of a command": [("DEL", *range(MAX_ENTRIES + 1))],
    "the size of a transaction": [("SET", "new", bytes(MIB // 2))] * 20,
}
"""A script cannot cross these."""


def around(statement):
    """Return a script that catches all it can of a statement, between two writes."""
    return f"redis.call('INCR', 'n') pcall(function() {statement} end) redis.call('INCR', 'n')"


def calling(command):
    return "EVAL", around("redis.call(unpack(ARGV))"), 0, *command


async def check_undone(kv, name, commands, error, *, is_transaction):
    if is_transaction:
        reply = await kv.transaction(("INCR", "n"), *commands, ("INCR", "n"))
    else:
        (reply,) = await kv.pipeline(*commands)
    assert isinstance(reply, hiredis.ReplyError) and re.search(error, str(reply)), (name, str(reply)[:200])
    assert await kv("EXISTS", "n", "new") == 0, name


async def check_commands(kv, rows):
    for name, (command, error) in rows.items():
        await check_undone(kv, name, [command], error, is_transaction=True)
        for is_transaction in False, True:
            await check_undone(kv, name, [calling(command)], error, is_transaction=is_transaction)


async def test_each_bound_that_redis_lacks_undoes_its_transaction_and_its_script(autojump_clock, monkeypatch):
    monkeypatch.setattr(heap, "sizes", lambda: heap.Sizes(10 * MIB, 0, 0))
    monkeypatch.setattr(heap, "allowed", lambda _: (4_000 * MIB, "the machine"))
    async with linked_store() as (cluster, link):
        kv = await link("CA")
        assert await kv.pipeline(("SADD", "set", 1), ("SETRANGE", "longest", MAX_VALUE_BYTES - 1, "x")) == [1, 32 * MIB]
        await check_commands(kv, COMMANDS)
        scripts = {name: (around(statement), error) for name, (statement, error) in OF_LUA.items()} | SOURCES
        for name, (source, error) in scripts.items():
            for is_transaction in False, True:
                await check_undone(kv, name, [("EVAL", source, 0)], error, is_transaction=is_transaction)
        for name, commands in OF_THE_PORT.items():
            await check_undone(kv, name, commands, "EXECABORT", is_transaction=True)
        with monkeypatch.context() as patch:
            patch.setattr("epaxos.kv.keyspace.budget.BATCH_BYTES", MIB)
            await check_commands(kv, IN_A_SMALL_BATCH)
        assert [len(machine) for machine in cluster.machines.values()] == [2] * 3


async def test_the_free_memory_undoes_a_transaction_and_a_script(autojump_clock, monkeypatch):
    monkeypatch.setattr(heap, "sizes", lambda: heap.Sizes(10 * MIB, 0, 0))
    monkeypatch.setattr(heap, "allowed", lambda _: (110 * MIB, "the machine"))
    async with linked_store() as (_, link):
        kv = await link("CA")
        for part in range(1, 5):
            assert await kv("SETRANGE", "longest", part * 8 * MIB - 1, "x") == part * 8 * MIB
        await check_commands(kv, IN_LITTLE_MEMORY)


@pytest.mark.parametrize("command", [("SETRANGE", "k", 1 << 29, "x"), ("SETBIT", "k", 1 << 32, 1), ("LPUSH", "n", 1)])
async def test_an_error_that_redis_gives_too_undoes_nothing(autojump_clock, command):
    async with linked_store() as (_, link):
        kv = await link("CA")
        first, error, second = await kv.transaction(("INCR", "n"), command, ("INCR", "n"))
        assert (first, type(error), second) == (1, hiredis.ReplyError, 2)
        assert await kv.pipeline(calling(command), ("GET", "n"), ("GETBIT", "n", (1 << 32) - 1)) == [None, b"4", 0]
