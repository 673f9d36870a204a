"""Generated programs in Lua: tame ones whose results Lua defines, and wild ones that only have to end."""

from collections.abc import Callable
from random import Random
from typing import Final

from epaxos.kv.lua.library import constants, library
from epaxos.kv.lua.values import Table
from epaxos.kv.parse.command_table import TABLE
from epaxos.kv.scripting.calls import FUNCTIONS

_PRELUDE: Final = """local out, a, b, c, s, list, map = {}, 1, 2, 3, 'ab', {4, 5}, {}
local function show(v)
  if type(v) == 'number' then return v ~= v and 'nan' or v == 0 and '0' or ('%.17g'):format(v) end
  if type(v) ~= 'table' then return type(v) == 'string' and v or type(v) == 'boolean' and tostring(v) or type(v) end
  local r = {} for k, each in pairs(v) do r[#r + 1] = show(k) .. '=' .. show(each) end
  table.sort(r) return '{' .. table.concat(r, ',') .. '}'
end
local function log(...) out[#out + 1] = select('#', ...) .. show({...}) return ... end
local function try(ok, ...) if ok then log(...) else log('failed') end end
local function bump() c = c + 1 return c, 7 end
local meta = {}
for event in ('add sub mul div mod concat eq lt le call index newindex'):gmatch('%a+') do
  meta['__' .. event] = function(x, y) log(event, type(x), type(y)) return #event end
end
local o, p = setmetatable({}, meta), setmetatable({}, meta)
"""
"""`log` records values and the order of evaluation. `list` never has a hole, where Lua leaves `#` open."""

_TAME: Final = {
    # A rule's first list has no symbol that leads back to it.
    "N": (
        "a ¦ b ¦ c ¦ «I» ¦ «I» ¦ 0.25 ¦ #list ¦ #s ¦ (bump())",
        "(«N» + «N») ¦ «N» - «N» ¦ «N» * «N» ¦ («N» % 7) ¦ «N» / 4 ¦ -(«N») ¦ (log(«N»)) ¦ («B» and «N» or «N»)"
        "¦ select('#', «L») ¦ math.floor(«N») ¦ math.max(«N», «N») ¦ (o + «N») ¦ ((«N») * p) ¦ o(«L») ¦ o[«K»]"
        "¦ bit.bxor(«G», «I») ¦ bit.ror(«G», «I») ¦ bit.bswap(«G») ¦ (tonumber(«S», 16) or 1) % 64",
    ),
    "I": ("1 ¦ 2 ¦ 3 ¦ 4 ¦ 5 ¦ 0 ¦ -1 ¦ -3", ""),
    "G": (
        "«I» ¦ 255 ¦ 65536 ¦ -129 ¦ 0.1 ¦ 2.5 ¦ 1e15 ¦ 2^31 ¦ 2^53 ¦ 17e17 ¦ -17e17 ¦ 2^62 ¦ 1e-7 ¦ 123456.789",
        "",
    ),
    "S": (
        "s ¦ '' ¦ 'a' ¦ 'a^b c' ¦ 'x=1, y=22' ¦ '(a(b))' ¦ '0x1F' ¦ '0b1' ¦ 'A\\n\"/\\\\' ¦ [[%d]]",
        "(«S» .. «S») ¦ («S» .. («G»)) ¦ («S»):sub(«I», «I») ¦ («S»):rep(«I») ¦ («S»):upper() ¦ (log(«S»))"
        "¦ («S»):reverse() ¦ ('%«F»«F»«W»«C»'):format(«G») ¦ ('%«W»s|%q'):format(«S», «S») ¦ type(«V»)"
        "¦ ('%«F»«W»G'):format(1 / 0) ¦ redis.sha1hex(«G») ¦ bit.tohex(«G», «I») ¦ cjson.encode(«J»)"
        "¦ ((«S»):gsub(«P», «R»))",
    ),
    "F": ("¦ ¦ - ¦ + ¦ # ¦ 0", ""),
    "W": ("¦ 6 ¦ .0 ¦ .3 ¦ 12.5", ""),
    "C": ("d ¦ i ¦ u ¦ o ¦ x ¦ X ¦ e ¦ E ¦ f ¦ g", ""),
    "P": ("'«Q»' ¦ '«Q»«Q»' ¦ '^«Q»' ¦ '(«Q»)«Q»$' ¦ '()«Q»(«Q»)' ¦ '(«Q»)%1' ¦ '%b()' ¦ '%f[%w]«Q»'", ""),
    "Q": ("«A» ¦ «A»* ¦ «A»+ ¦ «A»- ¦ «A»?", ""),
    "A": (". ¦ a ¦ b ¦ %a ¦ %D ¦ %s ¦ %p ¦ %W ¦ %( ¦ [a-c] ¦ [^%d,] ¦ [c-a] ¦ [%u-] ¦ []^]", ""),
    "R": ("'' ¦ '<%0>' ¦ '%1%%' ¦ log ¦ {a = 'A', b = false} ¦ '-', «I»", ""),
    "B": (
        "true ¦ false ¦ nil ¦ (o == p) ¦ (o < p) ¦ (o >= p)",
        "(«N» < «N») ¦ («N» >= «N») ¦ («V» == «V») ¦ (not «B») ¦ («B» or «B») ¦ («B» and «B»)",
    ),
    "K": ("«I» ¦ «I» ¦ 'x' ¦ true ¦ 1.5 ¦ (log(«I»))", ""),
    "V": ("«N» ¦ «S» ¦ «B» ¦ map[«K»] ¦ list[«I»]", "«N» ¦ «S» ¦ «B» ¦ {«E», «E», «E»} ¦ {«L»}"),
    "E": ("«V» ¦ «M» ¦ x = «V» ¦ [«K»] = «V»", ""),
    "J": ("«G» ¦ 'a/\\1' ¦ true ¦ {}", "{«J», «J»} ¦ {k = «J»}"),
    "L": ("«V» ¦ «M» ¦ «V», «M» ¦ «M», «V»", ""),
    "M": (
        "bump() ¦ log() ¦ unpack(list) ¦ unpack(map, «I», «I») ¦ ...",
        "log(«L») ¦ select(2, «L») ¦ («S»):find(«P», «I») ¦ («S»):match(«P») ¦ («S»):byte(«I», «I»)"
        "¦ (function(a, ...) «X» return «L» end)(«N», «L») ¦ cjson.decode(cjson.encode(«J»))"
        "¦ cmsgpack.pack(«J»):byte(1, -1) ¦ cmsgpack.unpack(cmsgpack.pack(«J», «J»)) ¦ math.modf(«N»)",
    ),
    "T": ("a ¦ b ¦ map[«K»] ¦ map.x ¦ o[«K»]", ""),
    "X": (
        "log(«L»); ¦ «T» = «N»; ¦ «T», «T» = «N», «N»; ¦ map[«K»], map[«K»] = «L»; ¦ map[«K»] = nil;"
        "¦ s = («S»):sub(1, 30); ¦ local a, b = «N», «N»; ¦ table.insert(list, «N»); ¦ table.insert(list, 1, «N»);"
        "¦ log(table.remove(list)); ¦ log(table.remove(list, «I»)); ¦ list[#list + 1], list[#list + 2] = a, b;"
        "¦ do local n = #list + 2 list[n] = 1 list[n] = nil end ¦ table.sort(list); ¦ map[c] = bump();"
        "¦ for k in pairs(map) do map[k] = nil end ¦ for x, y in («S»):gmatch(«P») do log(x, y) end"
        "¦ log(redis.call('incrby', 'n', «I»), redis.call('rpush', 'l', «S»), redis.call('lrange', 'l', «I», -1));",
        "«X» «X» ¦ «X» «X» ¦ if «B» then «X» elseif «B» then «X» else «X» end ¦ for a = «I», 2 do «X» end"
        "¦ for b = 2, «I», -1.5 do «X» if «B» then break end end ¦ for _, b in ipairs({«N», «N»}) do «X» end"
        "¦ do local n = 0 repeat local m = n n = n + 1 «X» until m > 0 or «B» end"
        "¦ do local n = 0 while n < 2 and «B» do n = n + 1 «X» end end"
        "¦ try(pcall(function(...) «X» return («V») + 1 end, «L»));"
        "¦ log(xpcall(function(...) «X» error({«N»}) end, function(e) return «I» > 0 and e or error() end));"
        "¦ do local f = {} for a = 1, 2 do f[a] = function(...) «X» return a end end log(f[1](), f[2](), f[1]()) end"
        "¦ do local function f(n, ...) if n == 0 then return «L» end return f(n - 1, n, ...) end log(f(3)) end",
    ),
}


def _library_names() -> str:
    names = []
    for name, value in library({b"redis": constants(FUNCTIONS)}).hash.items():
        names += [b"%b.%b" % (name, each) for each in value.hash] if isinstance(value, Table) else []
    return "¦".join(name.decode() for name in names)


_WILD_PRELUDE: Final = "local a, b, t = 1, 'b', {1, 2, x = 3} local function f(...) return ... end\n"
_WILD: Final = {
    **_TAME,
    "f": (_library_names(), ""),
    "c": ("¦".join(name.decode() for name in TABLE), ""),
    "n": ("«G» ¦ 0/0 ¦ 1/0 ¦ -1/0 ¦ 1e308 ¦ 5e-324 ¦ -2^63 ¦ 2^64 ¦ «z»", ""),
    "z": ("3 ¦ 200 ¦ 7000 ¦ 1e5 ¦ 3e7", ""),
    "s": (
        "'a' ¦ '9' ¦ ' ' ¦ '%' ¦ '\\0' ¦ '[' ¦ '\\145' ¦ '\\129' ¦ '%0' ¦ '%q' ¦ '%«F»«W»«C»' ¦ «P» ¦ '*' ¦ '\"'",
        "",
    ),
    "e": ("index ¦ newindex ¦ call ¦ tostring ¦ concat ¦ eq ¦ lt ¦ le ¦ add ¦ unm ¦ metatable", ""),
    "r": ("err ¦ ok ¦ map ¦ set ¦ double ¦ big_number ¦ verbatim_string ¦ format ¦ string ¦ __«e»", ""),
    "o": ("+ ¦ - ¦ * ¦ / ¦ % ¦ ^ ¦ .. ¦ == ¦ < ¦ <= ¦ and ¦ or", ""),
    "w": ("«n» ¦ «I» ¦ «s» ¦ b ¦ 'k'", ""),
    "v": (
        "a ¦ b ¦ b ¦ t ¦ t ¦ f ¦ nil ¦ true ¦ ... ¦ «n» ¦ «I» ¦ «s» ¦ «f» ¦ («s»):rep(«z») ¦ unpack(t)",
        "«f»(«l») ¦ select(2, pcall(«f», «l»)) ¦ («v» «o» «v») ¦ {«l»} ¦ {«r» = «v», [«v»] = «v»} ¦ t[«v»] ¦ f(«l»)"
        "¦ t(«l») ¦ #(«v») ¦ function(...) «x» return «l» end ¦ setmetatable({}, {__«e» = «v»})",
    ),
    "l": ("«v» ¦ «v», «v» ¦ «v», «v», «v»", ""),
    "x": (
        "a, b = «l»; ¦ b = («s»):rep(«z»); ¦ t[«w»] = «v»; ¦ t.«r» = «v»; ¦ t = {t, «l»}; ¦ setmetatable(t, t);"
        "¦ pcall(«f», «l»); ¦ pcall(«f», b, «w», «v»); ¦ pcall(«f», t, «l»); ¦ t[#t + 1] = «v»;"
        "¦ a = redis.pcall('«c»', 'k', «w»); ¦ a = redis.pcall('«c»', 'k', «w», «w»);",
        "«x» «x» ¦ for i = 1, «z» do «x» end ¦ for k, a in pairs(t) do «x» end ¦ pcall(function(...) «x» end, «l»);"
        "¦ function f(...) «x» return «l» end ¦ for a in «l» do «x» end",
    ),
}


def _expand(grammar: dict[str, tuple[str, str]], text: str, below: Callable[[int], int], depth: int) -> str:
    """Replace each «symbol» of a text by one of its alternatives."""
    head, *parts = text.split("«")
    for part in parts:
        flat, nested = grammar[part[0]]
        nests = bool(nested) and depth > 0 and below(2) == 1
        choices = (nested if nests else flat).split("¦")
        head += _expand(grammar, choices[below(len(choices))].strip(), below, depth - nests) + part[2:]
    return head


def tame_program(seed: int) -> str:
    """Return a program whose reply is the same in any Lua 5.1."""
    body = _expand(_TAME, "«X»\n" * 6, Random(seed).randrange, 3)
    return f"{_PRELUDE}redis.call('del', 'n', 'l')\n{body}log(a, b, c, s, list, #list, map) return out"


def wild_program(below: Callable[[int], int]) -> str:
    """Return a program that gives any values to any function. `below(n)` chooses a number from 0 to n - 1."""
    return _WILD_PRELUDE + _expand(_WILD, "«x»\n" * (1 + below(6)) + "return «v»", below, 3)
