"""From a syntax tree to nested Python functions.

Each expression becomes a function from the frame to its value. Each statement becomes one that returns None, the
results of a `return`, or `loops.BREAK`. A frame is a list: the run, the extra arguments, the cells of captured
variables, the variables. A block counts the steps of all its expressions when it begins.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from epaxos.kv.lua import loops, operators
from epaxos.kv.lua.operators import Evaluator, Site
from epaxos.kv.lua.run import Exhausted, Run, Value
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

Frame = list[Any]
Statement = Callable[[Frame], "list[Value] | None"]
Store = Callable[[Frame, Value], None]
Many = Callable[[Frame], list[Value]]
"""An expression list: it returns all values."""

RUN: Final = 0
EXTRA: Final = 1
CELLS: Final = 2
"""The places in a frame. The variables follow the cells."""

_CALL_STEPS: Final = 4
"""The work of calling a function, or of making a table, beside that of its parts."""


def compile_body(body: Body, globals_: Table) -> Callable[[Frame], Function]:
    """Return the function that makes this function of Lua, given the frame around it."""
    return _Compiler(body, globals_).function()


class _Compiler:
    def __init__(self, body: Body, globals_: Table) -> None:
        self._body = body
        self._globals = globals_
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
            Closure: lambda e: compile_body(e.body, self._globals),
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
        run_block = self._block(body.block)
        parameters, has_extra = body.parameters, body.has_varargs
        cells = [self._outer_place(variable) for variable in body.captured]
        own = [None] * (len(body.variables) - parameters)
        missing = [None] * parameters
        captured = [self._place(each) for each in body.variables[:parameters] if each.is_captured]
        depth = 2 * body.depth + 6

        def make(outer: Frame) -> Function:
            held = [outer[place] for place in cells]

            def function(run: Run, arguments: list[Value]) -> list[Value]:
                extra = arguments[parameters:] if has_extra else None
                frame = [run, extra, *held, *arguments[:parameters], *missing[len(arguments) :], *own]
                for place in captured:
                    frame[place] = [frame[place]]
                run.depth -= depth
                if run.depth < 0:
                    raise Exhausted("its calls are nested too deeply")
                results = run_block(frame)
                run.depth += depth
                return [] if results is None else results

            return function

        return make

    def _outer_place(self, variable: Variable) -> int:
        """Return the place of a captured variable's cell in the frame around this function."""
        outer = self._body.outer
        assert outer is not None
        if variable.owner is outer:
            return CELLS + len(outer.captured) + variable.index
        return CELLS + outer.captured.index(variable)

    def _place(self, variable: Variable) -> int:
        if variable.owner is self._body:
            return self._first + variable.index
        return CELLS + self._body.captured.index(variable)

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
        stores = [self._target(target) for target in targets]
        return operators.assign_all(stores, self._many(values))

    def _target(self, target: Expression) -> Store:
        if isinstance(target, Local):
            place = self._place(target.variable)
            if target.variable.is_captured:
                return lambda f, value: f[place].__setitem__(0, value)
            return lambda f, value: f.__setitem__(place, value)
        if isinstance(target, Global):
            site = Site(target.line)
            return lambda f, value: operators.store_field(f, self._globals, target.name, value, site)
        assert isinstance(target, Index)
        table, key, site = self._value(target.table), self._value(target.key), self._site(target.line, target.table)
        return lambda f, value: operators.store_field(f, table(f), key(f), value, site)

    def _assign_field(self, target: Index, value: Evaluator) -> Statement:
        table, key, site = self._value(target.table), self._value(target.key), self._site(target.line, target.table)

        def assign(f: Frame) -> None:
            operators.store_field(f, table(f), key(f), value(f), site)

        return assign

    def _evaluate(self, statement: Evaluate) -> Statement:
        many = self._many([statement.call])

        def evaluate(f: Frame) -> None:
            many(f)

        return evaluate

    def _return(self, statement: Return) -> Statement:
        return self._many(statement.values)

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
        block = self._block(statement.block, 2 + _CALL_STEPS)
        return loops.iterate(stores, self._many(statement.values), block, Site(statement.line))

    # -- expressions

    def _value(self, expression: Expression) -> Evaluator:
        """Return an expression with one value."""
        self._steps += 1
        return self._expressions[type(expression)](expression)

    def _many(self, expressions: Sequence[Expression]) -> Many:
        """Return an expression list. Its last element gives all its values."""
        if not expressions:
            return lambda f: []
        *heads, last = expressions
        before = [self._value(head) for head in heads]
        if isinstance(last, Call | MethodCall | Varargs):
            self._steps += 1
            all_of = self._all(last)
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

    def _all(self, expression: Call | MethodCall | Varargs) -> Many:
        if isinstance(expression, Call):
            return self._call(expression)
        return _all_extra if isinstance(expression, Varargs) else self._method_call(expression)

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

    def _call(self, expression: Call) -> Many:
        self._steps += _CALL_STEPS
        function, arguments = self._value(expression.function), self._many(expression.arguments)
        return operators.call(function, arguments, self._site(expression.line, expression.function))

    def _method_call(self, expression: MethodCall) -> Many:
        self._steps += _CALL_STEPS
        table, arguments = self._value(expression.table), self._many(expression.arguments)
        site = self._site(expression.line, expression.table)
        return operators.call_method(table, expression.name, arguments, site)

    def _table(self, expression: TableOf) -> Evaluator:
        self._steps += _CALL_STEPS
        array = self._many(expression.array)
        fields = [(self._value(key), self._value(value)) for key, value in expression.fields]
        return operators.new_table(array, fields, Site(expression.line))

    def _binary(self, expression: Binary) -> Evaluator:
        operator, left, right = expression.operator, self._value(expression.left), self._value(expression.right)
        if isinstance(expression.right, Constant) and operator in ("==", "~="):
            return operators.equals_constant(left, expression.right.value, is_equal=operator == "==")
        site = Site(expression.line, self._name_of(expression.left), self._name_of(expression.right))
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


def _first_extra(f: Frame) -> Value:
    return f[EXTRA][0] if f[EXTRA] else None


def _all_extra(f: Frame) -> list[Value]:
    return list(f[EXTRA])


def _only_first(many: Many) -> Evaluator:
    def value(f: Frame) -> Value:
        found = many(f)
        return found[0] if found else None

    return value
