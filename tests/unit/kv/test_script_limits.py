"""No script raises out of the machine, or takes time or memory that its counts do not show."""

import gc
import tracemalloc
from random import Random

import pytest

from epaxos.command import LAST_VERSION, TRIES_SINCE, Batch, whole
from epaxos.ids import BatchNumber
from epaxos.kv.commands.transactions import exec_command
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.keyspace.store import List
from epaxos.kv.lua.run import MEMORY_STEPS, STEPS, Run
from epaxos.kv.lua.script import Scripts
from epaxos.kv.machine import PyKv
from epaxos.kv.scripting import scripts
from epaxos.packing import pack_commands
from tests.search.fuzz.lua import batch_of, check
from tests.search.fuzz.lua_costs import HEAVY, LIGHT
from tests.support.kv_allowed import AMPLE, run
from tests.support.kv_scripts import evaluated

UNDONE = b"-ERR the script was undone: "


def reply(source: str, *, version: int = 3, number: int = 1) -> bytes:
    return PyKv().apply_batch(batch_of((source.encode(), b"0"), version, number), [1])[0]


CHAINS = "(" * 40 + "f()" + (" + 1" * 100 + ")") * 40
TOO_DEEP = {
    "tostring": "return tostring(setmetatable({}, {__tostring = tostring}))",
    "pcall": "return setmetatable({}, {__call = pcall})()",
    "xpcall": "local function f() xpcall(error, f) end f()",
    "chains of chains": f"local function f() return {CHAINS} end f()",
    "a long name": f"function KEYS{'.a' * 32_000}() end",
}


@pytest.mark.slow
@pytest.mark.parametrize("version", [2, 3])
@pytest.mark.parametrize("name", TOO_DEEP)
def test_all_nesting_ends_with_an_error(name: str, version: int) -> None:
    expected = b"attempt to index" if name == "a long name" else UNDONE + b"its calls are nested too deeply"
    assert expected in reply(TOO_DEEP[name], version=version)


@pytest.mark.slow
@pytest.mark.parametrize("name", HEAVY)
def test_work_that_depends_on_data_is_counted(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of these takes at least the time or memory of 200 steps, and more than version 2 counts."""
    runs: list[Run] = []
    monkeypatch.setattr(scripts, "Run", lambda *arguments: runs.append(Run(*arguments)) or runs[-1])
    before, statement = HEAVY[name]
    for version in (2, 3):
        for times in (0, 1):
            reply(f"{before} for _ = 1, {times} do {statement} end", version=version)
    then, now = runs[0].steps - runs[1].steps, runs[2].steps - runs[3].steps
    assert now >= max(200, 1.5 * then)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "version"), [("large read", 2), ("large read", 3), ("wide reply", 3), ("ranges", 3)])
def test_memory_is_counted_before_it_is_taken(name: str, version: int) -> None:
    before, statement = (HEAVY | LIGHT)[name]
    tracemalloc.start()
    try:
        assert reply(f"{before} while true do {statement} end", version=version).startswith(UNDONE)
        assert tracemalloc.get_traced_memory()[1] < 200 << 20
    finally:
        tracemalloc.stop()


def test_reference_cycles_of_a_script_are_freed() -> None:
    was_on = gc.isenabled()
    tracemalloc.start()
    try:
        assert reply("KEYS[1] = KEYS KEYS[2] = ('a'):rep(2e7) return 1") == b":1\r\n"
        assert tracemalloc.get_traced_memory()[0] < 1 << 20
    finally:
        tracemalloc.stop()
    assert gc.isenabled() == was_on


@pytest.mark.parametrize(
    ("fill", "words"),
    [
        ("zadd k" + " 0 m{}" * 1_600, "'zrange', 'k', 0, 0"),
        ("rpush k" + " {}" * 1_600, "'lindex', 'k', -1"),
        ("sadd k" + " {}" * 1_600, "'srandmember', 'k'"),
        ("mset" + " k{} v" * 1_600, "'randomkey'"),
    ],
    ids=["zrange", "lindex", "srandmember", "randomkey"],
)
def test_a_short_command_on_a_large_value_takes_few_steps(fill: str, words: str) -> None:
    """The limit has 170 steps for each call. An older batch must still count 100 more for the size, and fail."""
    kv = PyKv()
    run(kv, fill.format(*range(1_600)))
    (entry,) = evaluated(f"for _ = 1, 10 do redis.call({words}) end return 1", b"k", args=(b"1700",))
    script = whole((entry._replace(flags=entry.flags | scripts.WITH_LIMIT),))
    assert run(kv, script, allowance=AMPLE) == [b":1\r\n"]
    assert b"too many steps" in run(kv, script, allowance=AMPLE, version=TRIES_SINCE - 1)[0]


def test_steps_do_not_depend_on_earlier_scripts() -> None:
    library = Scripts({}, lambda name, words: (), 1 << 20)

    def steps(source: bytes) -> int:
        run = Run({})
        library.get(source).function(run, [])
        return STEPS - run.steps

    first = steps(b"next(math, 'ceil') next(bit)")
    steps(b"next(math, 'abs')")
    assert steps(b"next(math, 'ceil') next(bit)") == first


@pytest.mark.parametrize("nan", ["0/0", "-(0/0)", "math.huge - math.huge", r"cmsgpack.unpack('\202\127\128\0\1')"])
def test_no_bit_of_a_nan_shows(nan: str) -> None:
    shown = "local n = %s return {cmsgpack.pack(n), bit.tobit(n), n .. '', ('%%f %%x'):format(n, n), {double = n}, n}"
    assert reply(shown % nan) == reply(shown % "tonumber('nan')")


def test_random_numbers_follow_from_the_batch() -> None:
    source = "return {math.random(1e9), math.random(1e9)}"
    assert reply(source) == reply(source)
    assert len({reply(source, number=number) for number in range(1, 21)}) == 20
    assert reply(source, version=2) == reply(source, version=2, number=2)


@pytest.mark.slow
def test_seeded_inputs_pass_the_fuzz_target() -> None:
    replies = [check(Random(seed).randbytes(200)) for seed in range(600)]
    assert sum(each.startswith(UNDONE) for each in replies) > 20
    assert sum(not each.startswith(b"-") for each in replies) > 60


def test_the_scripts_of_a_transaction_share_its_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("epaxos.kv.keyspace.budget.STEPS", 50_000)
    script = evaluated("redis.call('incr', KEYS[1]) for _ = 1, 10000 do end", b"n")
    together = pack_commands(bytes(16), [exec_command(Op.EXEC, Op.WATCH, bytes(16), [], [script] * 5)])
    kv = PyKv()
    (found,) = kv.apply_batch(Batch.of(BatchNumber(0, 1, 1), together, time_ms=1, version=3), [1])
    assert found.count(b"-ERR") == 3 and kv.get(b"n") == b"2"


def test_a_limit_of_steps_is_added_to_the_budget_of_a_transaction_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("epaxos.kv.keyspace.budget.STEPS", 1_000)
    source = "redis.call('incr', KEYS[1]) for _ = 1, 10000 do end"
    (entry,) = evaluated(source, b"n", args=(b"50000",))
    kv = PyKv()
    for calls in 2, 3:
        together = exec_command(Op.EXEC, Op.WATCH, bytes(16), [], [(entry._replace(flags=scripts.WITH_LIMIT),)] * calls)
        kv.apply_batch(Batch.of(BatchNumber(0, 1, 1), pack_commands(bytes(16), [together]), 0, 1, LAST_VERSION), [1])
        assert kv.get(b"n") == b"2"


HOARDS = (
    *("t = {t}", "t = {a = t}", "t[#t + 1] = n", "t[-n] = n", "local u = t t = function() return u end"),
    *("t[n] = ('a'):gmatch('')", "t[n] = cjson.decode('[[[[[]]]]]')", r"t[n] = cmsgpack.unpack('\145\145\145\144')"),
    *("redis.call('sadd', n, 1)", "redis.call('publish', 'c', n)", "t[n] = redis.call('time')"),
    *(f"local u = redis.{made} u[next(u)] = t t = u" for made in ("status_reply('')", "pcall()", "call('time')")),
    "redis.setresp(3) redis.call('zadd', 'z', 1, 1) t[n] = redis.call('zmscore', 'z'" + ", 1" * 200 + ")",
)


@pytest.mark.parametrize("statement", HOARDS, ids=lambda each: each[:70])
def test_many_steps_do_not_let_a_script_fill_the_memory(statement: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("epaxos.kv.lua.run.OBJECTS", 10_000)
    source = f"local t = {{}} for n = 1, 1e9 do {statement} end".encode()
    tracemalloc.start()
    try:
        (found,) = PyKv().apply_batch(batch_of((source, b"0"), LAST_VERSION, steps=1_000_000), [1])
        assert tracemalloc.get_traced_memory()[1] < 10_000 * 256
    finally:
        tracemalloc.stop()
    assert found == UNDONE + b"it takes too much memory for limits.script_steps = 1000000\r\n"


@pytest.mark.parametrize("source", [b"local s = ('a'):rep(1500)", b"for _ = 1, 300 do local t = {} end"])
def test_a_higher_limit_of_steps_allows_more_memory(source: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("epaxos.kv.lua.run.OBJECTS", 1_000)
    monkeypatch.setattr("epaxos.kv.lua.run.BYTES", 1_000)
    for times, expected in ((1, UNDONE), (2, b"$-1")):
        batch = batch_of((source, b"0"), LAST_VERSION, steps=times * MEMORY_STEPS)
        assert PyKv().apply_batch(batch, [1])[0].startswith(expected)


def test_a_copy_for_undoing_is_counted_and_del_needs_none(monkeypatch: pytest.MonkeyPatch) -> None:
    kv = PyKv()
    kv.store.put(b"l", List([b"a"] * 1000))
    monkeypatch.setattr("epaxos.kv.lua.run.BYTES", 10_000)
    for call, expected in ((b"'lrem', 'l', 1, 'a'", UNDONE), (b"'llen', 'l'", b":1000"), (b"'del', 'l'", b":1\r\n")):
        assert kv.apply_batch(batch_of((b"return redis.call(%b)" % call, b"0")), [1])[0].startswith(expected)
