"""The interpreter of scripts: what Redis answers as well is in `tests/e2e/lua_corpus.lua`; here is what is our own.

Results, orders, steps and limits must be the same on every machine, so they are pinned.
"""

import sys
from typing import Any

import pytest

from epaxos.kv.lua.lexer import Malformed
from epaxos.kv.lua.parser import MAX_DEPTH
from epaxos.kv.lua.run import BYTES, STEPS, Exhausted, LuaError, Run
from epaxos.kv.lua.script import Scripts
from epaxos.kv.lua.values import Table

SCRIPTS = Scripts({}, lambda name, words: (1,), 1 << 20)


def run(source: str, budget: Run | None = None) -> list[Any]:
    return SCRIPTS.get(source.encode()).function(budget or Run({b"KEYS": Table([b"k"])}), [])


def shown(source: str) -> str:
    """The first result, which is a string."""
    (text,) = run(source)
    assert isinstance(text, bytes)
    return text.decode()


# -------------------------------------------------------------------------------------------------------------- orders


LIST_KEYS = "local r = {} for k in pairs(t) do r[#r + 1] = tostring(k) end return table.concat(r, ' ')"


@pytest.mark.parametrize(
    ("made", "keys"),
    [
        ("local t = {b=1, a=2, 10, 20, c=3}", "1 2 b a c"),
        ("local t = {} for i = 5, 1, -1 do t[i] = i end", "1 2 3 4 5"),
        ("local t = {} t[10] = 1 t[3] = 1 t[-1] = 1 t[true] = 1 t[1] = 1", "1 10 3 -1 true"),
        ("local t = {x=1, y=2, z=3} t.x = nil t.w = 4 t.x = 5", "x y z w"),
        ("local t = {} for i = 1, 100 do t['k' .. i] = 1 t['k' .. i] = nil end t.last = 1 t.k1 = 1", "last k1"),
        ("local t = {} t[1.5] = 1 t['1'] = 1 t[1] = 1 t[false] = 1", "1 1.5 1 false"),
    ],
)
def test_pairs_gives_the_list_then_the_keys_as_they_came(made: str, keys: str) -> None:
    assert shown(f"{made} {LIST_KEYS}") == keys


def test_a_loop_may_remove_and_change_what_it_visits() -> None:
    made = "local t = {1, 2, 3, a=1, b=2, c=3} local n = 0 "
    assert run(made + "for k, v in pairs(t) do n = n + v t[k] = nil end return n, next(t)") == [12.0, None]
    assert run(made + "for k, v in pairs(t) do t[k] = v * 2 end return t[3], t.c") == [6.0, 6.0]
    inner = "for k in pairs(t) do t[k] = nil for _ in pairs(t) do n = n + 1 end end return n"
    assert run(made + inner) == [15.0]


def test_nothing_shows_an_address() -> None:
    assert shown("return tostring({})") == "table: 0x0"
    assert shown("return tostring(tostring)") == "function: 0x0"


def test_sorting_by_a_foolish_order_has_one_result() -> None:
    source = "local t = {3, 1, 4, 1, 5, 9, 2, 6} table.sort(t, function(a, b) return {} end) return table.concat(t)"
    assert shown(source) == "62951413"


@pytest.mark.parametrize(
    ("expression", "value"),
    [
        ("2 ^ 0.5", 2**0.5),
        ("2 ^ -1074", 5e-324),
        ("10 ^ 308 * 10", float("inf")),
        ("math.exp(1)", 2.718281828459045),
        ("math.log(10)", 2.302585092994046),
        ("(-8) ^ 3", -512.0),
        ("(-2) ^ -3", -0.125),
        ("0 ^ -1", float("inf")),
        ("1 / 0", float("inf")),
    ],
)
def test_numbers_do_not_depend_on_a_c_library(expression: str, value: float) -> None:
    assert run(f"return {expression}") == [value]


# -------------------------------------------------------------------------------------------------------------- limits


STEP_COUNTS = {
    "return 1": 3,
    "local s = 0 for i = 1, 10 do s = s + i end return s": 68,
    "local function f(n) if n < 2 then return n end return f(n - 1) + f(n - 2) end return f(10)": 4715,
    "return string.rep('ab', 1000):gsub('a', 'b')": 12099,
    "local t = {} for i = 1, 100 do t[i] = (i * 7) % 100 end table.sort(t) return #t": 1112,
    "local t = {3, 2, 1} table.sort(t, function(a, b) return a < b end) return t[1]": 64,
}


@pytest.mark.parametrize("source", STEP_COUNTS)
def test_the_steps_of_a_script_never_change(source: str) -> None:
    """A script must end at the same point at replicas of all releases that know its cluster version."""
    budget = Run({})
    run(source, budget)
    assert STEPS - budget.steps == STEP_COUNTS[source]


ENDLESS = {
    "a loop": "while true do end",
    "an empty loop": "for i = 1, 1e18 do end",
    "a repetition": "repeat until false",
    "behind pcall": "while true do pcall(function() while true do end end) end",
    "behind xpcall": "xpcall(function() while true do end end, function() while true do end end)",
    "in a metatable": "return setmetatable({}, {__index = function() while true do end end}).x",
    "in an iterator": "for _ in function() return 1 end do end",
    "in an order": "while true do table.sort({1, 2, 3, 4, 5, 6, 7, 8, 9}, function() return true end) end",
    "in a pattern": "return string.find(string.rep('a', 150), string.rep('a-', 30) .. 'b')",
    "in captures": "return string.find(string.rep('a', 1e4), '(.*)(.*)(.*)(.*)b')",
    "in a replacement": "local s = string.rep('a', 1e5) while true do s = s:gsub('a', 'a') end",
    "in next": "local t = {} for i = 1, 1e5 do t['k' .. i] = i end while true do next(t, 'k9') next(t, 'k99') end",
    "in powers": "local x = 1.5 while true do x = (x ^ 1.1) % 7 + 1 end",
    "in json": "local t = {} for i = 1, 1e4 do t[i] = i end while true do cjson.decode(cjson.encode(t)) end",
    "in insertions": "local t = {} while true do table.insert(t, 1, 1) end",
    "in long strings": "local s = string.rep('a', 1e6) while true do s = s:lower() end",
    "in joins": "local s = 'a' while true do s = s .. s end",
    "in a repeated string": "return string.rep('a', 1e18)",
    "in a formatted string": "local s = string.rep('x', 1e6) while true do s = string.format('%s', s) end",
    "in a list of itself": "local t = {} while true do t[#t + 1] = {} end",
    "in unpacked lists": "local t = {} for i = 1, 7e3 do t[i] = i end while true do local u = {unpack(t)} end",
    "in calls": "local function f() return f() end return f()",
    "in calls of pcall": "local function f() return pcall(f) end return f()",
    "in metatables": "local t = {} setmetatable(t, {__index = function(t, k) return t[k] end}) return t.x",
    "in names": "return tostring(setmetatable({}, {__tostring = function(t) return tostring(t) end}))",
}


@pytest.mark.parametrize("source", ENDLESS.values(), ids=ENDLESS)
def test_a_script_that_does_not_end_is_ended(source: str) -> None:
    left = []
    for _ in range(2):
        budget = Run({})
        budget.steps = 200_000
        with pytest.raises(Exhausted):
            run(source, budget)
        left.append((budget.steps, budget.bytes, budget.depth))
    assert left[0] == left[1], "it ends at the same point"


def test_what_a_script_makes_is_counted_before_it_is_there() -> None:
    budget = Run({})
    with pytest.raises(Exhausted):
        run("return string.rep('a', 1e12)", budget)
    assert budget.bytes < -BYTES


DEEP = {
    "brackets": lambda n: f"return {'(' * n}1{')' * n}",
    "tables": lambda n: f"return {'{' * n}{'}' * n}",
    "blocks": lambda n: "do " * n + "end " * n,
    "functions": lambda n: "return " + "function() return " * n + "1" + " end" * n,
    "joins": lambda n: "return 'a'" + " .. 'a'" * n,
    "sums": lambda n: "return 1" + " + 1" * n,
    "negations": lambda n: "return " + "not " * n + "1",
    "indexes": lambda n: "local t = {} return t" + "[1]" * n,
}


@pytest.mark.parametrize("make", DEEP.values(), ids=DEEP)
def test_the_nesting_of_a_script_has_a_bound(make: Any) -> None:
    with pytest.raises(Malformed, match="too many syntax levels"):
        SCRIPTS.get(make(MAX_DEPTH + 1).encode())
    with pytest.raises(Malformed, match="too many syntax levels"):
        SCRIPTS.get(make(10_000).encode())
    SCRIPTS.get(make(MAX_DEPTH // 3).encode())


def test_the_deepest_calls_fit_pythons_limit_wherever_a_script_begins() -> None:
    """Each level is as deep as a function may be, and all calls are of the deepest kind."""
    nested = "(" * 150 + "f(n + 1)" + ")" * 150
    source = f"local n = 0 local function f(n) count = nil return 1 + {nested} end".replace("count = nil ", "")

    def below(frames: int) -> None:
        if frames:
            below(frames - 1)
            return
        with pytest.raises(Exhausted, match="nested too deeply"):
            run(source + " return f(1)")

    before = sys.getrecursionlimit()
    below(800)
    assert sys.getrecursionlimit() == before


def test_deep_values_are_freed_and_refused() -> None:
    source = "local t = {} for i = 1, 1e5 do t = {t} end local ok, why = pcall(cjson.encode, t) return why"
    assert shown(source) == "Cannot serialise, excessive depth (1001)"
    text = "local ok, why = pcall(cjson.decode, string.rep('[', 1e5)) return why"
    assert shown(text) == "Found too many nested data structures (1001)"


def test_the_library_cannot_be_changed() -> None:
    for change in ("string.rep = nil", "_G.x = 1", "x = 1", "setmetatable(_G, {})", "rawset(math, 'pi', 3)"):
        with pytest.raises(LuaError, match="readonly"):
            run(change)


def test_kept_scripts_have_a_bound() -> None:
    scripts = Scripts({}, lambda name, words: (), 6000)
    first = scripts.get(b"return 1")
    assert scripts.get(b"return 1") is first
    scripts.get(b"return 2" + b" " * 1000)
    assert scripts.get(b"return 1") is not first
    with pytest.raises(Malformed):
        scripts.get(b"return (")
    with pytest.raises(Malformed):
        scripts.get(b"return (")
