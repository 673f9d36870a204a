"""Random small scripts in Lua, and chosen ones, for a comparison with Redis."""

from collections.abc import Iterator
from random import Random
from typing import Final

_NUMBERS: Final = ("0", "1", "2", "3", "-1", "7", "10", "0.5", "1e3", "2.25", "1e15", "1e16", "-0.1", "255", "0x1f")
_STRINGS: Final = (
    *('""', "'a'", "'abc'", "'10'", "' 7 '", "'0x10'", "'1e2'", "'x y z'", "'a,b,,c'", "'%d'", "'Hello World'"),
    *("'key=value'", "'aaa'", "'a.b.c'", "'[x]'", "'\\0\\255'", "'f(a(b)c)d'", "'THE (quick) fox'", "'\\n\\t'"),
)
_PATTERNS: Final = (
    *("'a'", "'.'", "'%a+'", "'%d*'", "'(%w+)=(%w+)'", "'^a'", "'c$'", "'[a-c]+'", "'[^,]*'", "'%s'", "'%b()'", "'()'"),
    *("'(a)(b)'", "'.-b'", "'a?b'", "'%w*$'", "'%.'", "'%f[%w]%w+'", "'(.)%1'", "'[%a_][%w_]*'", "'%d%d'"),
    *("'%u%l+'", "'x*'", "'%S+'", "'[]]'", "'[%]x]'", "'^(.-)%s*$'", "'a-$'", "'%z'", "'%p'"),
)
_REPLACEMENTS: Final = (
    *("'x'", "'%0%0'", "'%1'", "'<%1>'", "''", "string.upper", "{a='1', abc=2}", "function(c) return nil end"),
)
_FORMATS: Final = (
    *("'%d'", "'%5d|'", "'%-5d|'", "'%05d'", "'%+d'", "'%x'", "'%X'", "'%#x'", "'%o'", "'%c'", "'%e'", "'%.3f'"),
    *("'%g'", "'%10.4g|'", "'%s'", "'%10s|'", "'%-10s|'", "'%.2s'", "'%q'", "'%i'", "'%u'", "'%%'", "'%5.1f'", "'%y'"),
)
_ARITHMETIC: Final = ("+", "-", "*", "/", "%", "^")
_COMPARISONS: Final = ("==", "~=", "<", "<=", ">", ">=")
_MATHS: Final = ("floor", "ceil", "abs", "sqrt", "modf", "frexp", "log", "exp", "log10", "deg", "rad")


class Scripts:
    """Random expressions from one seed."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)

    def script(self) -> str:
        """Return a script that shows the results or the errors of some expressions."""
        shown = "local function show(ok, ...) local r = {tostring(ok)} for i = 1, select('#', ...) do "
        shown += "local v = select(i, ...) r[#r + 1] = type(v) == 'table' and 'table' or tostring(v) end "
        shown += "return table.concat(r, ' ') end return {"
        calls = (f"show(pcall(function() return {self._any(2)} end))" for _ in range(4))
        return shown + ", ".join(calls) + "}"

    def _pick(self, *choices: str) -> str:
        return self._random.choice(choices)

    def _any(self, depth: int) -> str:
        if depth <= 0:
            return self._pick(*_NUMBERS, *_STRINGS, "nil", "true", "false")
        make = self._random.choice((self._number, self._string, self._truth, self._library, self._table))
        return make(depth)

    def _number(self, depth: int) -> str:
        if not depth:
            return self._pick(*_NUMBERS)
        kind = self._random.randrange(8)
        if kind < 4:
            return f"({self._operand(depth)} {self._pick(*_ARITHMETIC)} {self._operand(depth)})"
        if kind == 4:
            return f"#{self._string(depth - 1)}"
        if kind == 5:
            return f"-{self._number(depth - 1)}"
        if kind == 6:
            return f"tonumber({self._string(depth - 1)})"
        return f"math.{self._pick('max', 'min', 'fmod', 'pow')}({self._number(depth - 1)}, {self._number(depth - 1)})"

    def _operand(self, depth: int) -> str:
        return self._random.choices((self._number, self._string), (9, 1))[0](depth - 1)

    def _string(self, depth: int) -> str:
        if not depth:
            return self._pick(*_STRINGS)
        text = self._string(depth - 1)
        small = self._random.randint(-4, 6)
        return self._pick(
            f"({text} .. {self._any(depth - 1)})",
            f"string.sub({text}, {small}, {self._random.randint(-4, 6)})",
            f"string.rep({text}, {small})",
            f"({text}):{self._pick('upper', 'lower', 'reverse')}()",
            f"string.format({self._pick(*_FORMATS)}, {self._any(0)})",
            f"tostring({self._number(depth - 1)})",
        )

    def _truth(self, depth: int) -> str:
        left, right = self._any(max(depth - 1, 0)), self._any(max(depth - 1, 0))
        how = self._pick(*_COMPARISONS, "and", "or")
        return self._pick("nil", "true", "false", f"({left} {how} {right})", f"not {left}")

    def _library(self, depth: int) -> str:
        text, pattern = self._string(max(depth - 1, 0)), self._pick(*_PATTERNS)
        operation = self._pick("band", "bor", "bxor", "lshift", "rshift", "arshift")
        return self._pick(
            f"string.find({text}, {pattern}, {self._random.randint(-3, 4)})",
            f"string.match({text}, {pattern})",
            f"string.gsub({text}, {pattern}, {self._pick(*_REPLACEMENTS)})",
            f"string.byte({text}, 1, 3)",
            f"math.{self._pick(*_MATHS)}({self._number(max(depth - 1, 0))})",
            f"tonumber({text}, {self._pick('2', '8', '16', '36')})",
            f"bit.{operation}({self._random.randint(-9, 999)}, 3)",
            f"cjson.encode({self._any(0)})",
        )

    def _table(self, depth: int) -> str:
        values = ", ".join(self._any(0) for _ in range(self._random.randrange(5)))
        return self._pick(
            f"#{{{values.replace('nil', '0')}}}",
            f"select('#', unpack({{{values}}}))",
            f"table.concat({{{values}}}, '-')",
            f"(function(...) return select('#', ...), ... end)({values})",
            f"({{{values}}})[{self._pick(*_NUMBERS)}]",
            f"next({{{values}}})",
        )


def random_scripts(seed: int, count: int) -> Iterator[str]:
    """Yield so many scripts."""
    scripts = Scripts(seed)
    for _ in range(count):
        yield scripts.script()
