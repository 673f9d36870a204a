"""From a syntax tree to nested Python functions.

Each expression becomes a function from the frame to its value. Each statement becomes one that returns None, the
results of a `return`, or `loops.BREAK`. A frame is a list: the run, the extra arguments, the cells of captured
variables, the variables. A block counts the steps of all its expressions when it begins.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from epaxos.kv.lua import loops, operators
from epaxos.kv.lua.loops import Statement
from epaxos.kv.lua.operators import Evaluator, Field, Frame, Many, Site, Store, TailCall
from epaxos.kv.lua.run import FUNCTION_OBJECTS, VALUES_A_STEP, LuaError, Rules, Run, TooDeep, Value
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
    TableOf,
    Unary,
    Varargs,
    Variable,
    While,
)
from epaxos.kv.lua.values import Function, Table

RUN: Final = 0
EXTRA: Final = 1
CELLS: Final = 2
"""The places in a frame. The variables follow the cells."""

_CALL_STEPS: Final = 4
"""The work of calling a function, or of making a table, besides that of its parts."""
_CLOSURE_STEPS: Final = 12
"""The memory of a new function, in steps."""
_HEIGHT_A_LEVEL: Final = 4
"""The number of nested expressions that count as one of `run.LEVELS`."""


def compile_body(body: Body, globals_: Table, rules: Rules) -> Callable[[Frame], Function]:
    """Return the function that makes this function of Lua, given the frame around it."""
    return _Compiler(body, globals_, rules).function()


class _Compiler:
    def __init__(self, body: Body, globals_: Table, rules: Rules) -> None:
        self._body = body
        self._globals = globals_
        self._rules = rules
        self._height = 0
        """The number of expressions around the one that is compiled."""
        self._first = CELLS + len(body.captured)
        """The place of the first variable."""
        self._steps = 0
        """The steps of the block that is compiled."""
        self._expressions: dict[type, Callable[[Any], Evaluator]] = {
            Constant: lambda e: operators.constant(e.value),
            Varargs: lambda _: _first_extra,
            Local: lambda e: self._local(e.variable),
            Global: self._global,
            Index: self._index,
            Call: lambda e: _only_first(self._call(e)),
            MethodCall: lambda e: _only_first(self._method_call(e)),
            Closure: lambda e: self._closure(e.body),
            TableOf: self._table,
            Binary: self._binary,
            Unary: self._unary,
            Single: lambda e: self._value(e.inner),
        }
        self._statements: dict[type, Callable[[Any], Statement]] = {
            Declare: self._declare,
            Define: self._define,
            Assign: self._assign,
            Evaluate: self._evaluate,
            Do: lambda s: self._block(s.block),
            While: self._while,
            Repeat: self._repeat,
            If: self._if,
            Count: self._count,
            Iterate: self._iterate,
            Return: self._return,
            Break: lambda _: lambda f: loops.BREAK,
        }

    # -- functions

    def function(self) -> Callable[[Frame], Function]:
        body = self._body
        boxed = 2 * sum(each.is_captured for each in body.variables[: body.parameters])
        run_block = self._block(
            body.block, 1 + self._surcharge((self._first + len(body.variables)) // VALUES_A_STEP + boxed)
        )
        parameters, has_extra = body.parameters, body.has_varargs
        cells = [self._outer_place(variable) for variable in body.captured]
        own = [None] * (len(body.variables) - parameters)
        missing = [None] * parameters
        captured = [self._place(each) for each in body.variables[:parameters] if each.is_captured]
        depth = 2 * body.depth + 6

        def make(outer: Frame) -> Function:
            held = [outer[place] for place in cells]

            def lua_function(run: Run, arguments: list[Value], is_tail: bool = False) -> list[Value]:
                extra = arguments[parameters:] if has_extra else None
                frame = [run, extra, *held, *arguments[:parameters], *missing[len(arguments) :], *own]
                for place in captured:
                    frame[place] = [frame[place]]
                run.depth -= depth
                if run.depth < 0:
                    raise TooDeep
                results = run_block(frame)
                run.depth += depth
                if results is None:
                    return []
                return _finish(run, results) if type(results) is TailCall and not is_tail else results

            return lua_function

        return make

    def _closure(self, body: Body) -> Evaluator:
        self._steps += self._surcharge(_CLOSURE_STEPS + len(body.captured) // 4)
        make, objects = compile_body(body, self._globals, self._rules), FUNCTION_OBJECTS + len(body.captured) // 4

        def closure(f: Frame) -> Function:
            f[RUN].create(objects)
            return make(f)

        return closure

    def _surcharge(self, steps: int) -> int:
        """See `Run.surcharge`."""
        return steps if self._rules.surcharges else 0

    def _outer_place(self, variable: Variable) -> int:
        """Return the place of a captured variable's cell in the frame around this function."""
        outer = self._body.outer
        assert outer is not None
        if variable.owner is outer:
            return CELLS + len(outer.captured) + variable.index
        return CELLS + outer.captured[variable]

    def _place(self, variable: Variable) -> int:
        if variable.owner is self._body:
            return self._first + variable.index
        return CELLS + self._body.captured[variable]

    # -- blocks

    def _block(self, block: Block, steps: int = 1) -> Statement:
        """Return a block that counts its steps, and `steps` for what belongs to it."""
        outside, self._steps = self._steps, steps
        statements = [self._statements[type(each)](each) for each in block]
        steps, self._steps = self._steps + len(block), outside
        return loops.block(statements, steps)

    def _declare(self, statement: Declare) -> Statement:
        variables, values = statement.variables, statement.values
        if len(variables) == len(values) == 1:
            return self._declare_one(variables[0], self._value(values[0]))
        self._steps += self._surcharge(2 * len(variables))
        stores = [self._fresh(variable) for variable in variables]
        return operators.assign_all(stores, self._many(values)) if values else operators.clear_all(stores)

    def _declare_one(self, variable: Variable, value: Evaluator) -> Statement:
        place = self._place(variable)

        def declare(f: Frame) -> None:
            f[place] = value(f)

        def declare_cell(f: Frame) -> None:
            f[place] = [value(f)]

        return declare_cell if variable.is_captured else declare

    def _fresh(self, variable: Variable) -> Store:
        """Return the function that gives a new variable its first value."""
        place = self._place(variable)

        def store(f: Frame, value: Value) -> None:
            f[place] = value

        def store_cell(f: Frame, value: Value) -> None:
            f[place] = [value]

        return store_cell if variable.is_captured else store

    def _define(self, statement: Define) -> Statement:
        variable = statement.variable
        place, closure = self._place(variable), self._value(statement.closure)

        def define(f: Frame) -> None:
            f[place] = closure(f)

        def define_cell(f: Frame) -> None:
            f[place] = cell = [None]
            cell[0] = closure(f)

        return define_cell if variable.is_captured else define

    def _assign(self, statement: Assign) -> Statement:
        targets, values = statement.targets, statement.values
        if len(targets) == len(values) == 1:
            if isinstance(targets[0], Index):
                return self._assign_field(targets[0], self._value(values[0]))
            return operators.assign_one(self._target(targets[0]), self._value(values[0]))
        self._steps += self._surcharge(2 * len(targets))
        stores = [self._field(each) if isinstance(each, Index) else self._target(each) for each in targets]
        return self._rules.pick(operators.assign_many)(stores, self._many(values))

    def _target(self, target: Expression) -> Store:
        if isinstance(target, Local):
            place = self._place(target.variable)
            if target.variable.is_captured:
                return lambda f, value: f[place].__setitem__(0, value)
            return lambda f, value: f.__setitem__(place, value)
        assert isinstance(target, Global)
        globals_, site = self._globals, Site(target.line)
        return lambda f, value: operators.store_field(f, globals_, target.name, value, site)

    def _field(self, target: Index) -> Field:
        return Field(self._value(target.table), self._value(target.key), self._site(target.line, target.table))

    def _assign_field(self, target: Index, value: Evaluator) -> Statement:
        table, key, site = self._field(target)
        key, value = self._operands(target.key, key, value)

        def assign(f: Frame) -> None:
            operators.store_field(f, table(f), key(f), value(f), site)

        return assign

    def _evaluate(self, statement: Evaluate) -> Statement:
        many = self._many([statement.call])

        def evaluate(f: Frame) -> None:
            many(f)

        return evaluate

    def _return(self, statement: Return) -> Statement:
        return self._many(statement.values, is_tail=self._rules.pick(operators.is_tail_call)(statement.values))

    # -- control

    def _if(self, statement: If) -> Statement:
        branches = [(self._value(condition), self._block(block)) for condition, block in statement.branches]
        return loops.choose(branches, self._block(statement.otherwise) if statement.otherwise else None)

    def _while(self, statement: While) -> Statement:
        return loops.while_(*self._conditional(statement))

    def _repeat(self, statement: Repeat) -> Statement:
        return loops.repeat(*self._conditional(statement))

    def _conditional(self, statement: While | Repeat) -> tuple[Evaluator, Statement]:
        """Return the condition and the block of a loop. The block counts the steps of the condition, too."""
        before = self._steps
        condition = self._value(statement.condition)
        return condition, self._block(statement.block, 1 + self._steps - before)

    def _count(self, statement: Count) -> Statement:
        bounds = [self._value(bound) for bound in statement.bounds]
        store = self._fresh(statement.variable)
        return loops.count(store, bounds, self._block(statement.block, 2), Site(statement.line))

    def _iterate(self, statement: Iterate) -> Statement:
        stores = [self._fresh(variable) for variable in statement.variables]
        block = self._block(statement.block, 2 + _CALL_STEPS + self._surcharge(2 * len(stores[2:])))
        return loops.iterate(stores, self._many(statement.values), block, Site(statement.line))

    # -- expressions

    def _value(self, expression: Expression) -> Evaluator:
        """Return an expression with one value."""
        self._steps += 1
        self._height += 1
        value = self._expressions[type(expression)](expression)
        self._height -= 1
        # `Body.depth` misses chains that are the left operand of a chain, as in `(a + b + c) + d + e`.
        is_uncounted = self._height > self._body.depth and not self._height % _HEIGHT_A_LEVEL
        return operators.nested(value) if is_uncounted else value

    def _operands(self, first: Expression, left: Evaluator, right: Evaluator) -> tuple[Evaluator, Evaluator]:
        """Return two operands in Lua's order of evaluation. `first` is the source of the left one."""
        if isinstance(first, Local) and first.variable.is_captured and first.variable.owner is self._body:
            return self._rules.pick(operators.read_late)(left, right)
        return left, right

    def _many(self, expressions: Sequence[Expression], *, is_tail: bool = False) -> Many:
        """Return an expression list. Its last element gives all its values."""
        if not expressions:
            return lambda f: []
        *heads, last = expressions
        before = [self._value(head) for head in heads]
        if isinstance(last, Call | MethodCall | Varargs):
            self._steps += 1
            all_of = self._all(last, is_tail=is_tail)
            if not before:
                return all_of
            return lambda f: [*[value(f) for value in before], *all_of(f)]
        final = self._value(last)
        if not before:
            return lambda f: [final(f)]
        if len(before) == 1:
            one = before[0]
            return lambda f: [one(f), final(f)]
        each = [*before, final]
        return lambda f: [value(f) for value in each]

    def _all(self, expression: Call | MethodCall | Varargs, *, is_tail: bool) -> Many:
        if isinstance(expression, Call):
            return self._call(expression, is_tail=is_tail)
        return _all_extra if isinstance(expression, Varargs) else self._method_call(expression, is_tail=is_tail)

    def _local(self, variable: Variable) -> Evaluator:
        place = self._place(variable)
        return (lambda f: f[place][0]) if variable.is_captured else (lambda f: f[place])

    def _global(self, expression: Global) -> Evaluator:
        """Return a global variable. Nothing changes them, so their values are known here, except those of the run."""
        name, site = expression.name, Site(expression.line)
        value = self._globals.get(name)
        if value is not None:
            return operators.constant(value)
        return operators.global_of_run(name, site)

    def _index(self, expression: Index) -> Evaluator:
        if isinstance(expression.key, Constant) and isinstance(expression.table, Global):
            known = self._globals.get(expression.table.name)
            if isinstance(known, Table) and (value := known.get(expression.key.value)) is not None:
                return operators.constant(value)  # such as `redis.call`: these tables never change
        table, site = self._value(expression.table), self._site(expression.line, expression.table)
        if isinstance(expression.key, Constant) and isinstance(expression.key.value, bytes):
            return operators.field(table, expression.key.value, site)
        return operators.element(table, self._value(expression.key), site)

    def _call(self, expression: Call, *, is_tail: bool = False) -> Many:
        self._steps += _CALL_STEPS
        function, arguments = self._value(expression.function), self._many(expression.arguments)
        return operators.call(function, arguments, self._site(expression.line, expression.function), is_tail=is_tail)

    def _method_call(self, expression: MethodCall, *, is_tail: bool = False) -> Many:
        self._steps += _CALL_STEPS
        table, arguments = self._value(expression.table), self._many(expression.arguments)
        site = self._site(expression.line, expression.table)
        return operators.call_method(table, expression.name, arguments, site, is_tail=is_tail)

    def _table(self, expression: TableOf) -> Evaluator:
        self._steps += _CALL_STEPS + self._surcharge(_CALL_STEPS)
        if all(key is None for key, _ in expression.fields):
            return operators.new_list(self._many([value for _, value in expression.fields]))
        fields: list[tuple[Evaluator | None, Evaluator]] = [
            (None, self._many([value])) if key is None else (self._value(key), self._value(value))
            for key, value in expression.fields
        ]
        return self._rules.pick(operators.new_table)(fields, Site(expression.line))

    def _binary(self, expression: Binary) -> Evaluator:
        operator, left, right = expression.operator, self._value(expression.left), self._value(expression.right)
        if isinstance(expression.right, Constant) and operator in ("==", "~="):
            return operators.equals_constant(left, expression.right.value, is_equal=operator == "==")
        site = Site(expression.line, self._name_of(expression.left), self._name_of(expression.right))
        if operator not in ("and", "or", ".."):
            left, right = self._operands(expression.left, left, right)
        return operators.BINARY[operator](left, right, site)

    def _unary(self, expression: Unary) -> Evaluator:
        operand = self._value(expression.operand)
        return operators.UNARY[expression.operator](operand, self._site(expression.line, expression.operand))

    # -- errors

    def _site(self, line: int, operand: Expression) -> Site:
        return Site(line, self._name_of(operand))

    def _name_of(self, expression: Expression) -> bytes:
        """Return the name of an operand as errors have it, or nothing."""
        if isinstance(expression, Local):
            kind = b"local" if expression.variable.owner is self._body else b"upvalue"
            return b"%b '%b'" % (kind, expression.variable.name)
        if isinstance(expression, Global):
            return b"global '%b'" % expression.name
        if isinstance(expression, Index):
            key = expression.key.value if isinstance(expression.key, Constant) else None
            return b"field '%b'" % (key if isinstance(key, bytes) else b"?")
        return b""


def _finish(run: Run, results: list[Value]) -> list[Value]:
    """Make tail calls until a function returns values."""
    calls = 0
    try:
        while type(results) is TailCall:
            calls += 1
            results = results[0](run, results[1], True)
    except LuaError as error:
        error.level = max(error.level - calls, 0)  # the callers that have ended have no line
        raise
    return results


def _first_extra(f: Frame) -> Value:
    return f[EXTRA][0] if f[EXTRA] else None


def _all_extra(f: Frame) -> list[Value]:
    f[RUN].surcharge(len(f[EXTRA]) // VALUES_A_STEP)
    return list(f[EXTRA])


def _only_first(many: Many) -> Evaluator:
    def value(f: Frame) -> Value:
        found = many(f)
        return found[0] if found else None

    return value
