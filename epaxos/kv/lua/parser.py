"""From the words of a script to its syntax tree.

The nesting of the source has a bound, since it is read by functions that call each other.
"""

from collections.abc import Callable
from typing import Final

from epaxos.kv.lua.lexer import END, NAME, NUMBER, STRING, Malformed, Token, tokens
from epaxos.kv.lua.syntax import (
    Assign,
    Binary,
    Block,
    Body,
    Break,
    Call,
    Closure,
    Constant,
    Count,
    Declare,
    Define,
    Do,
    Evaluate,
    Expression,
    Global,
    If,
    Index,
    Iterate,
    Local,
    MethodCall,
    Repeat,
    Return,
    Single,
    Statement,
    TableOf,
    Unary,
    Varargs,
    Variable,
    While,
)

MAX_DEPTH: Final = 200
"""The deepest nesting of blocks and expressions. A long chain of operators is nested, too."""
TOO_DEEP: Final = b"chunk has too many syntax levels"

_PRIORITIES: Final = {
    "or": (1, 1),
    "and": (2, 2),
    **dict.fromkeys(("<", ">", "<=", ">=", "~=", "=="), (3, 3)),
    "..": (5, 4),
    "+": (6, 6),
    "-": (6, 6),
    "*": (7, 7),
    "/": (7, 7),
    "%": (7, 7),
    "^": (10, 9),
}
"""operator -> its priorities to the left and to the right."""
_UNARY: Final = 8

_BLOCK_ENDS: Final = frozenset(("end", "else", "elseif", "until", END))


def parse(source: bytes) -> Body:
    """Return the tree of a script. Raises Malformed."""
    return _Parser(tokens(source)).script()


class _Parser:
    def __init__(self, found: list[Token]) -> None:
        self._tokens = found
        self._at = 0
        self._depth = 0
        self._outside = 0
        """The depth at which the current function began."""
        self._body = Body(None, 0)
        self._scopes: list[dict[bytes, Variable]] = []
        self._loops = 0
        self._statements: dict[str, Callable[[], Statement]] = {
            "if": self._if,
            "while": self._while,
            "do": self._do,
            "for": self._for,
            "repeat": self._repeat,
            "function": self._function,
            "local": self._local,
            "return": self._return,
            "break": self._break,
        }

    def script(self) -> Body:
        self._body.has_varargs = True
        self._body.block = self._block()
        if self._now.kind != END:
            raise self._expected(END)
        return self._body

    # -- words

    @property
    def _now(self) -> Token:
        return self._tokens[self._at]

    def _take(self) -> Token:
        token = self._tokens[self._at]
        self._at += 1
        return token

    def _skip(self, kind: str) -> bool:
        """Take the next word if it is of this kind."""
        if self._now.kind != kind:
            return False
        self._at += 1
        return True

    def _expected(self, kind: str) -> Malformed:
        return self._fault(b"'%b' expected" % kind.encode())

    def _fault(self, why: bytes) -> Malformed:
        return Malformed(self._now.line, why, self._now.text)

    def _need(self, kind: str) -> Token:
        if self._now.kind != kind:
            raise self._expected(kind)
        return self._take()

    def _close(self, kind: str, opening: str, line: int) -> None:
        """Take the word that ends what began with `opening` in that line."""
        if self._now.kind != kind:
            if line == self._now.line:
                raise self._expected(kind)
            raise self._fault(b"'%b' expected (to close '%b' at line %d)" % (kind.encode(), opening.encode(), line))
        self._at += 1

    def _deeper(self, levels: int = 1) -> None:
        self._depth += levels
        if self._depth > MAX_DEPTH:
            raise Malformed(self._now.line, TOO_DEEP)
        self._body.depth = max(self._body.depth, self._depth - self._outside)

    # -- variables

    def _declare(self, name: bytes) -> Variable:
        variable = Variable(name, self._body)
        self._scopes[-1][name] = variable
        return variable

    def _name(self, token: Token) -> Expression:
        for scope in reversed(self._scopes):
            if variable := scope.get(token.value):
                if variable.owner is not self._body:
                    self._body.capture(variable)
                return Local(variable)
        return Global(token.value, token.line)

    # -- statements

    def _block(self, *variables: bytes) -> Block:
        """Return the statements up to the end of a block. `variables` are declared in it first."""
        self._scopes.append({})
        for name in variables:
            self._declare(name)
        statements = self._open_block()
        self._scopes.pop()
        return statements

    def _open_block(self) -> Block:
        self._deeper()
        statements: Block = []
        while self._now.kind not in _BLOCK_ENDS:
            statement = self._statement()
            statements.append(statement)
            self._skip(";")
            if isinstance(statement, Return | Break):
                break
        self._depth -= 1
        return statements

    def _statement(self) -> Statement:
        special = self._statements.get(self._now.kind)
        return self._expression_statement() if special is None else special()

    def _if(self) -> Statement:
        line = self._now.line
        branches: list[tuple[Expression, Block]] = []
        while not branches or self._now.kind == "elseif":
            self._at += 1
            condition = self._expression()
            self._need("then")
            branches.append((condition, self._block()))
        otherwise = self._block() if self._skip("else") else []
        self._close("end", "if", line)
        return If(branches, otherwise)

    def _while(self) -> Statement:
        line = self._take().line
        condition = self._expression()
        self._need("do")
        block = self._loop()
        self._close("end", "while", line)
        return While(condition, block)

    def _loop(self, *variables: bytes) -> Block:
        self._loops += 1
        block = self._block(*variables)
        self._loops -= 1
        return block

    def _do(self) -> Statement:
        line = self._take().line
        block = self._block()
        self._close("end", "do", line)
        return Do(block)

    def _repeat(self) -> Statement:
        line = self._take().line
        self._scopes.append({})  # the condition sees the variables of the block
        self._loops += 1
        block = self._open_block()
        self._loops -= 1
        self._close("until", "repeat", line)
        condition = self._expression()
        self._scopes.pop()
        return Repeat(block, condition)

    def _for(self) -> Statement:
        line = self._take().line
        names = [self._need(NAME).value]
        if self._skip("="):
            bounds = self._expressions()
            if not 2 <= len(bounds) <= 3:
                raise self._expected("," if len(bounds) < 2 else "do")
        else:
            while self._skip(","):
                names.append(self._need(NAME).value)
            if self._now.kind != "in":
                raise self._fault(b"'=' or 'in' expected")
            self._at += 1
            bounds = []
            values = self._expressions()
        self._need("do")
        first = len(self._body.variables)
        block = self._loop(*names)
        variables = self._body.variables[first : first + len(names)]
        self._close("end", "for", line)
        return Count(variables[0], bounds, block, line) if bounds else Iterate(variables, values, block, line)

    def _function(self) -> Statement:
        line = self._take().line
        target = self._name(self._need(NAME))
        is_method = False
        while self._now.kind in (".", ":") and not is_method:
            is_method = self._take().kind == ":"
            target = Index(target, Constant(self._need(NAME).value), line)
        return Assign([target], [self._closure(line, is_method=is_method)])

    def _local(self) -> Statement:
        line = self._take().line
        if self._skip("function"):
            variable = self._declare(self._need(NAME).value)
            return Define(variable, self._closure(line))
        names = [self._need(NAME).value]
        while self._skip(","):
            names.append(self._need(NAME).value)
        values = self._expressions() if self._skip("=") else []
        return Declare([self._declare(name) for name in names], values)

    def _return(self) -> Statement:
        self._at += 1
        if self._now.kind in _BLOCK_ENDS or self._now.kind == ";":
            return Return([])
        return Return(self._expressions())

    def _break(self) -> Statement:
        self._at += 1
        if not self._loops:
            raise self._fault(b"no loop to break")
        return Break()

    def _expression_statement(self) -> Statement:
        target = self._suffixed()
        if isinstance(target, Call | MethodCall):
            return Evaluate(target)
        targets: list[Expression] = [target]
        while self._skip(","):
            targets.append(self._suffixed())
        if any(not isinstance(each, Local | Global | Index) for each in targets):
            raise self._fault(b"syntax error")
        self._need("=")
        return Assign(targets, self._expressions())

    # -- expressions

    def _expressions(self) -> list[Expression]:
        found = [self._expression()]
        while self._skip(","):
            found.append(self._expression())
        return found

    def _expression(self, limit: int = 0) -> Expression:
        """Return an expression whose operators bind more tightly than `limit`."""
        self._deeper()
        levels = 1
        token = self._now
        found: Expression
        if token.kind in ("not", "-", "#"):
            self._at += 1
            found = Unary(token.kind, self._expression(_UNARY), token.line)
        else:
            found = self._simple()
        while (priority := _PRIORITIES.get(self._now.kind)) and priority[0] > limit:
            operator = self._take()
            self._deeper()
            levels += 1
            found = Binary(operator.kind, found, self._expression(priority[1]), operator.line)
        self._depth -= levels
        return found

    def _simple(self) -> Expression:
        token = self._now
        if token.kind in (NUMBER, STRING):
            self._at += 1
            return Constant(token.value)
        if token.kind in ("nil", "true", "false"):
            self._at += 1
            return Constant({"nil": None, "true": True, "false": False}[token.kind])
        if token.kind == "...":
            if not self._body.has_varargs:
                raise self._fault(b"cannot use '...' outside a vararg function")
            self._at += 1
            return Varargs()
        if token.kind == "{":
            return self._table()
        if self._skip("function"):
            return self._closure(token.line)
        return self._suffixed()

    def _suffixed(self) -> Expression:
        """Return a name or an expression in brackets, with all that is indexed and called after it."""
        token = self._now
        found: Expression
        if self._skip("("):
            inner = self._expression()
            self._close(")", "(", token.line)
            found = Single(inner) if isinstance(inner, Call | MethodCall | Varargs) else _bracketed(inner)
        elif token.kind == NAME:
            self._at += 1
            found = self._name(token)
        else:
            raise self._fault(b"unexpected symbol")
        levels = 0
        while self._now.kind in (".", "[", ":", "(", "{", STRING):
            self._deeper()
            levels += 1
            found = self._suffix(found)
        self._depth -= levels
        return found

    def _suffix(self, found: Expression) -> Expression:
        token = self._now
        if self._skip("."):
            return Index(found, Constant(self._need(NAME).value), token.line)
        if self._skip("["):
            key = self._expression()
            self._need("]")
            return Index(found, key, token.line)
        if self._skip(":"):
            name = self._need(NAME).value
            return MethodCall(found, name, self._arguments(), token.line)
        return Call(found, self._arguments(), token.line)

    def _arguments(self) -> list[Expression]:
        token = self._now
        if token.kind == STRING:
            self._at += 1
            return [Constant(token.value)]
        if token.kind == "{":
            return [self._table()]
        if not self._skip("("):
            raise self._fault(b"function arguments expected")
        if self._skip(")"):
            return []
        found = self._expressions()
        self._close(")", "(", token.line)
        return found

    def _table(self) -> Expression:
        line = self._need("{").line
        fields: list[tuple[Expression | None, Expression]] = []
        while self._now.kind != "}":
            if self._skip("["):
                key = self._expression()
                self._need("]")
                self._need("=")
                fields.append((key, self._expression()))
            elif self._now.kind == NAME and self._tokens[self._at + 1].kind == "=":
                name = self._take().value
                self._at += 1
                fields.append((Constant(name), self._expression()))
            else:
                fields.append((None, self._expression()))
            if not self._skip(",") and not self._skip(";"):
                break
        self._close("}", "{", line)
        return TableOf(fields, line)

    def _closure(self, line: int, *, is_method: bool = False) -> Closure:
        """Return a function whose parameters come next."""
        self._need("(")
        names = [b"self"] if is_method else []
        body = self._body = Body(self._body, line)
        while self._now.kind != ")":
            if self._skip("..."):
                body.has_varargs = True
                break
            names.append(self._need(NAME).value)
            if not self._skip(","):
                break
            if self._now.kind == ")":
                raise self._fault(b"<name> or '...' expected")
        self._need(")")
        body.parameters = len(names)
        loops, self._loops, outside, self._outside = self._loops, 0, self._outside, self._depth
        body.block = self._block(*names)
        self._loops, self._outside = loops, outside
        self._close("end", "function", line)
        assert body.outer is not None
        self._body = body.outer
        return Closure(body)


def _bracketed(inner: Expression) -> Expression:
    """Return an expression in brackets that has one value anyway. It cannot be assigned to."""
    return Single(inner) if isinstance(inner, Local | Global | Index) else inner
