"""Scripts that do the most work for their steps. `python -m tests.search.fuzz.lua_costs [NAME …]` measures them."""

import multiprocessing
import resource
import sys
import time
from typing import Final

from epaxos.command import LAST_VERSION
from epaxos.kv.machine import PyKv
from epaxos.node.config.limits import LimitsConfig
from tests.search.fuzz.lua import batch_of

_LONG: Final = "local s = ('a'):rep(1e7)"
_LIST: Final = "local t = {} for i = 1, 7000 do t[i] = 1 end"
_KEYS: Final = "for i = 1, 5000 do redis.call('set', 'k' .. i, 1) end"
_SET: Final = "for i = 1, 5000 do redis.call('sadd', 's', i) end"
_QUEUE: Final = "for i = 1, 20000 do redis.call('rpush', 'l', i) end"
_SCORES: Final = "for i = 1, 20000 do redis.call('zadd', 'z', i, i) end"
_NAMES: Final = ",".join(f"v{number}" for number in range(3000))

HEAVY: Final = {
    "arguments": (_LIST, "math.max(unpack(t))"),
    "bits": (_LIST, "bit.band(unpack(t))"),
    "varargs": (_LIST + " local function f(...) for _ = 1, 9 do local a, b = ... end end", "f(unpack(t))"),
    "frames": (f"local function f() if nil then local {_NAMES} end end", "f()"),
    "variables": ("", f"local {_NAMES}"),
    "captures": (f"local t, {_NAMES} = {{}}", f"t[#t + 1] = function() return {_NAMES} end"),
    "metatables": ("local t = {} for _ = 1, 98 do t = setmetatable({}, {__index = t}) end", "local _ = t.x"),
    "foreach": (_LIST, "table.foreachi(t, redis.set_repl)"),
    "error texts": (_LONG, "pcall(function() error(s) end)"),
    "digits in a base": (_LONG, "tonumber(s, 16)"),
    "sorted strings": (_LONG + " local t = {s .. 1, s .. 2}", "table.sort(t)"),
    "long needle": (_LONG, "('a'):find(s)"),
    "pattern sets": ("local p = ('[^a]'):rep(1e4)", "('a'):find(p)"),
    "replacements": ("local s = ('%0'):rep(1e4)", "(''):gsub('', s)"),
    "percent signs": ("local s = ('%%'):rep(1e4)", "s:format()"),
    "quoting": ("local s = ('\\0'):rep(1e5)", "('%q'):format(s)"),
    "json spaces": ("local s = (' '):rep(1e6) .. 1", "cjson.decode(s)"),
    "status lines": (_LONG + " local t = {}", "t[#t + 1] = redis.status_reply(s)"),
    "pushes": (_LONG, "redis.call('rpush', 'l', s)"),
    "messages": (_LONG, "redis.call('publish', 'c', s)"),
    "ranges": ("local n = 0", "n = n + 1 redis.call('setrange', n, 1e7, 'x')"),
    "bitmaps": ("local n = 0", "n = n + 1 redis.call('setbit', n, 8e7, 1)"),
    "words": (_LIST, "redis.call('exists', unpack(t))"),
    "scans": (_KEYS, "redis.call('scan', 0, 'match', '*:job', 'count', 1000)"),
    "list searches": (_QUEUE, "redis.call('lpos', 'l', 'x')"),
    "unions": (_SET + " local n = 0", "n = n + 1 redis.call('zunionstore', n, 1, 's')"),
    "copies": (_SET + " local n = 0", "n = n + 1 redis.call('sunionstore', n, 's')"),
}
"""name -> a preparation, and a short statement whose work depends on its data."""

LIGHT: Final = {
    "nothing": ("", ""),
    "tables": ("local t", "t = {t, {}, {}, {a = 1}}"),
    "closures": ("local t = {}", "local a t[#t + 1] = function() return a end"),
    "iterators": ("local t = {}", "t[#t + 1] = ('a'):gmatch('')"),
    "errors": ("", "pcall(function() return x end)"),
    "digits": ("local s = ('1'):rep(199) .. 'x'", "tonumber(s)"),
    "conversions": ("local s = ('1'):rep(199)", "local _ = s + s"),
    "large numbers": ("", "local _ = 1e300 .. 1e-300"),
    "formats": ("", "('%99.99f'):format(1e308)"),
    "powers": ("", "local _ = 1e-300 ^ 0.3"),
    "logarithms": ("", "math.log10(1e-300)"),
    "long match": ("local s = ('a'):rep(6e7)", "s:find('a*')"),
    "calls": ("", "redis.call('hincrby', 'h', 'f', 1)"),
    "lexical ranges": (_SCORES, "redis.call('zlexcount', 'z', '[a', '[b')"),
    "new keys": ("local n = 0", "n = n + 1 redis.call('sadd', n, 1)"),
    "library depth": ("", "tostring(setmetatable({}, {__tostring = tostring}))"),
    "large read": (_LIST + " redis.call('set', 1, ('a'):rep(9e5))", "redis.call('mget', unpack(t, 1, 1000))"),
    "deep reply": ("local t = ('a'):rep(3e7) for _ = 1, 120 do t = {t} end", "return t"),
    "wide reply": ("local t = {ok = ('a'):rep(1e6)} for _ = 1, 60 do t = {t, t} end", "return t"),
}
"""The same for statements with a fixed cost, or that run once."""


def _measure(name: str, source: str) -> None:
    batch = batch_of((source.encode(), b"0"), LAST_VERSION, steps=LimitsConfig().script_steps)
    before_kib, began_s = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, time.process_time()
    (reply,) = PyKv().apply_batch(batch, [1])
    used_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kib
    print(f"{name:18}{time.process_time() - began_s:5.1f} s{used_kib // 1024:5} MiB  {reply[:70]!r}", flush=True)


def main() -> None:
    """Repeat each statement until a limit ends its script, in a process of its own."""
    for name, (before, statement) in (HEAVY | LIGHT).items():
        if name in sys.argv[1:] or len(sys.argv) == 1:
            process = multiprocessing.Process(target=_measure, args=(name, f"{before} while true do {statement} end"))
            process.start()
            process.join()


if __name__ == "__main__":
    main()
