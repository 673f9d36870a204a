"""Translates the specification into proof obligations in SMT-LIB. The proof trusts this file and the solver.

An obligation is a script that is unsatisfiable if its goal holds. Syntax that is not handled here is an error.
"""

import ast
import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tests.proof.spec import ROLES, SORTS

BOOL: Final = "Bool"
_PRELUDE: Final = (
    *(f"(declare-sort {sort}_ 0)" for sort in SORTS),
    "(declare-fun in_Set (Replica_ Set_) Bool)",
    "(declare-fun in_Value (Instance_ Value_) Bool)",
    "(declare-fun below (Ballot_ Ballot_) Bool)",
)


class Term(NamedTuple):
    """An expression of SMT-LIB."""

    text: str
    sort: str = BOOL


class Symbol(NamedTuple):
    """The signature of a constant or of a part of the state."""

    takes: list[str]
    gives: str


class Obligation(NamedTuple):
    """A script that is unsatisfiable if the named goal holds."""

    name: str
    script: str


Scope = dict[str, Term]
"""The term of each variable."""
Versions = dict[str, str]
"""The present name of each symbol. Every assignment defines a new one."""


@dataclass
class Transition:
    """The translation of an action."""

    versions: Versions
    commands: list[str]
    guards: list[str] = field(default_factory=list)
    """The labels of all guards."""
    without: str | None = None
    """The label of a guard that `commands` leave out."""


def conjunction(terms: Iterable[str]) -> str:
    """Return the conjunction of any number of terms."""
    return f"(and true true {' '.join(terms)})"


def sort_name(sort: str) -> str:
    """Return the name of a sort in a script. The suffix avoids the solver's own `Set`."""
    return sort if sort == BOOL else f"{sort}_"


def binders(variables: Iterable[tuple[str, str]]) -> str:
    """Return the declarations of variables, each given with its sort."""
    return " ".join(f"({name} {sort_name(sort)})" for name, sort in variables)


def _name(node: ast.expr | None) -> str:
    if not isinstance(node, ast.Name):
        raise SyntaxError(f"a name is needed, not {node and ast.unparse(node)}")
    return node.id


def _body(function: ast.FunctionDef) -> list[ast.stmt]:
    return function.body[1:] if ast.get_docstring(function) else function.body


def _returned(function: ast.FunctionDef) -> ast.expr:
    match _body(function):
        case [ast.Return(ast.expr() as value)]:
            return value
    raise SyntaxError(f"{function.name} is used as a formula, and must consist of one `return`")


class Logic:
    """A parsed specification."""

    def __init__(self, text: str) -> None:
        self.symbols: dict[str, Symbol] = {}
        self.state: list[str] = []
        """The symbols that actions may change."""
        self.roles: dict[str, list[str]] = {role: [] for role in ROLES}
        """The names of the functions with each decorator."""
        self._functions: dict[str, ast.FunctionDef] = {}
        self._premises: dict[str, list[str]] = {}
        """The invariants and lemmas that the proof of each claim may assume."""
        self._only_for: dict[str, str] = {}
        """The one goal that may use an axiom, if the axiom would slow the solver elsewhere."""
        for node in ast.parse(text).body:
            self._read(node)
        self._refuse_circles()
        self._fresh = itertools.count()
        self._before: Versions = {name: f"{name}@0" for name in self.symbols}

    def _read(self, node: ast.stmt) -> None:
        match node:
            case ast.Assign([ast.Name("PROOFS")], value):
                self._premises |= ast.literal_eval(value)
            case ast.Assign([ast.Name(name)], ast.Call(ast.Name("fixed" | "state" as kind), args, gives)):
                self._refuse_second(name)
                self.symbols[name] = Symbol([_name(arg) for arg in args], _name(gives[0].value) if gives else BOOL)
                if kind == "state":
                    self.state.append(name)
            case ast.FunctionDef(name):
                self._refuse_second(name)
                self._functions[name] = node
                for decorator in node.decorator_list:
                    call = decorator if isinstance(decorator, ast.Call) else ast.Call(decorator, [], [])
                    self.roles[_name(call.func)].append(name)
                    self._premises[name] = [ast.literal_eval(arg) for arg in call.args]
                    for keyword in call.keywords:
                        self._only_for[name] = ast.literal_eval(keyword.value)
            case ast.Expr(ast.Constant(str())):
                pass
            case _:
                raise SyntaxError(ast.unparse(node))

    def _refuse_second(self, name: str) -> None:
        if name in self._functions or name in self.symbols:
            raise SyntaxError(f"{name} is defined twice")

    def _refuse_circles(self) -> None:
        """Raise SyntaxError if a proof assumes a claim that is not established before it.

        An invariant may assume all invariants and lemmas, since it does so in the state before the action.
        """
        known = set(self.roles["invariant"])
        for name in (*self.roles["lemma"], *self.roles["invariant"], *self.roles["theorem"]):
            if unknown := set(self._premises[name]) - known:
                raise SyntaxError(f"the proof of {name} may not assume {sorted(unknown)}")
            known.add(name)

    # -- formulas

    def _term(self, node: ast.expr, scope: Scope, now: Versions) -> Term:
        def of(*children: ast.expr) -> str:
            return " ".join(self._term(child, scope, now).text for child in children)

        match node:
            case ast.Constant(bool(value)):
                return Term(str(value).lower())
            case ast.Name(name) if name not in scope and name not in self.symbols:
                raise SyntaxError(f"the specification uses the unknown name {name}")
            case ast.Name(name):
                return scope[name] if name in scope else Term(now[name], self.symbols[name].gives)
            case ast.BoolOp(op, values):
                return Term(f"({'and' if isinstance(op, ast.And) else 'or'} {of(*values)})")
            case ast.UnaryOp(ast.Not(), operand):
                return Term(f"(not {of(operand)})")
            case ast.IfExp(test, then, otherwise):
                return Term(f"(ite {of(test, then, otherwise)})")
            case ast.Compare(left, [ast.Eq() | ast.NotEq() | ast.Lt() | ast.In() | ast.NotIn() as op], [right]):
                other = self._term(right, scope, now)
                word = {ast.Eq: "=", ast.NotEq: "=", ast.Lt: "below"}.get(type(op), f"in_{other.sort}")
                atom = f"({word} {of(left)} {other.text})"
                return Term(f"(not {atom})" if isinstance(op, ast.NotEq | ast.NotIn) else atom)
            case ast.Call(ast.Name("implies"), [premise, conclusion]):
                return Term(f"(=> {of(premise, conclusion)})")
            case ast.Call(ast.Name("all" | "any" as word), [ast.GeneratorExp() as generator]):
                return self._quantified(word, generator, scope, now)
            case ast.Call(ast.Name(name), args) if name in self.symbols:
                return Term(f"({now[name]} {of(*args)})", self.symbols[name].gives)
            case ast.Call(ast.Name(name)) if name not in self._functions:
                raise SyntaxError(f"the specification calls the unknown name {name}")
            case ast.Call(ast.Name(name), args):
                return self._term(_returned(self._functions[name]), self._bind(name, args, scope, now), now)
        raise SyntaxError(ast.unparse(node))

    def _quantified(self, word: str, generator: ast.GeneratorExp, scope: Scope, now: Versions) -> Term:
        bound = {_name(loop.target): self._variable(loop.target, loop.iter) for loop in generator.generators}
        scope = scope | bound
        tests = conjunction([self._term(test, scope, now).text for loop in generator.generators for test in loop.ifs])
        shape = "(forall ({}) (=> {} {}))" if word == "all" else "(exists ({}) (and {} {}))"
        return Term(shape.format(binders(bound.values()), tests, self._term(generator.elt, scope, now).text))

    def _variable(self, name: ast.expr, sort: ast.expr) -> Term:
        """Return a variable with a new name, so that no quantifier captures the argument of an abbreviation."""
        return Term(f"{_name(name)}_{next(self._fresh)}", _name(sort))

    def _bind(self, function: str, args: list[ast.expr], scope: Scope, now: Versions) -> Scope:
        formal = self._functions[function].args.args
        return {one.arg: self._term(arg, scope, now) for one, arg in zip(formal, args, strict=True)}

    def parameters(self, function: str, suffix: str = "!") -> Scope:
        """Return the parameters of an action or a claim. Their names in a script end with `suffix`."""
        return {one.arg: Term(one.arg + suffix, _name(one.annotation)) for one in self._functions[function].args.args}

    def _claim(self, name: str, now: Versions) -> str:
        self._fresh, scope = itertools.count(), self.parameters(name, "_")
        return f"(forall ({binders(scope.values())}) {self._term(_returned(self._functions[name]), scope, now).text})"

    # -- actions

    def transition(self, action: str, without: str | None = None) -> Transition:
        """Translate an action. `without` is the label of a guard to leave out."""
        scope = self.parameters(action)
        constants = [f"(declare-const {name} {sort_name(sort)})" for name, sort in scope.values()]
        found = Transition(dict(self._before), constants, without=without)
        self._fresh = itertools.count(1000)  # above the variables of claims
        self._run(found, _body(self._functions[action]), scope, [], [])
        return found

    def _run(self, into: Transition, body: list[ast.stmt], scope: Scope, tests: list[str], loops: list[str]) -> None:
        """Translate statements that stand under the conditions `tests`, in loops over the variables `loops`."""
        now = into.versions
        for node in body:
            match node:
                case ast.Assert(test, ast.Constant(str(label))) if not tests and not loops:
                    into.guards.append(label)
                    if label != into.without:
                        into.commands.append(f"(assert {self._term(test, scope, now).text})")
                case ast.If(test, then, []):
                    self._run(into, then, scope, [*tests, self._term(test, scope, now).text], loops)
                case ast.For(target, sort, inner, []):  # all rounds happen at once
                    variable = self._variable(target, sort)
                    self._run(into, inner, scope | {_name(target): variable}, tests, [*loops, variable.text])
                case ast.Expr(ast.Call(ast.Name(name), args)):
                    self._run(into, _body(self._functions[name]), self._bind(name, args, scope, now), tests, loops)
                case ast.Assign([ast.Subscript(ast.Name(name), index)], value) if name in self.state:
                    indices = index.elts if isinstance(index, ast.Tuple) else [index]
                    places = [self._term(one, scope, now).text for one in indices]
                    if any(places.count(variable) != 1 for variable in loops):
                        raise SyntaxError(f"each variable of a loop must be one index of {ast.unparse(node)}")
                    self._assign(into, name, places, self._term(value, scope, now).text, tests, loops)
                case _:
                    raise SyntaxError(ast.unparse(node))

    def _assign(
        self, into: Transition, name: str, places: list[str], value: str, tests: list[str], loops: list[str]
    ) -> None:
        """Define the next version of a symbol. It differs only at `places`, and only if the tests hold."""
        formal = [place if place in loops else f"at_{i}" for i, place in enumerate(places)]
        hit = conjunction([f"(= {a} {b})" for a, b in zip(formal, places, strict=True) if a != b] + tests)
        new = f"(ite {hit} {value} ({into.versions[name]} {' '.join(formal)}))"
        into.versions[name] = version = f"{name}@{len(into.commands)}"
        takes, gives = self.symbols[name]
        head = f"{version} ({binders(zip(formal, takes, strict=True))})"
        into.commands.append(f"(define-fun {head} {sort_name(gives)} {new})")

    # -- obligations

    def obligations(self) -> Iterator[Obligation]:
        """Yield the whole proof: the invariant holds at first, each action keeps it, and the theorems follow."""
        empty = [self._is_empty(name) for name in self.state if self.symbols[name].gives == BOOL]
        for goal in self.roles["invariant"]:
            yield Obligation(f"{goal} at first", self._script(goal, [], empty, self._before))
        for goal in self.roles["lemma"] + self.roles["theorem"]:
            yield Obligation(f"{goal} in every state", self._script(goal, self._premises[goal], [], self._before))
        for action in self.roles["action"]:
            yield from self.after(action)

    def after(self, action: str, without: str | None = None) -> Iterator[Obligation]:
        """Yield the obligations of an action. It keeps the invariants that mention nothing that it changes."""
        step = self.transition(action, without)
        for goal in self.roles["invariant"]:
            if self._claim(goal, step.versions) != self._claim(goal, self._before):
                script = self._script(goal, [goal, *self._premises[goal]], step.commands, step.versions)
                yield Obligation(f"{goal} after {action}", script)

    def _is_empty(self, name: str) -> str:
        formal = {f"at_{i}": sort for i, sort in enumerate(self.symbols[name].takes)}
        return f"(assert (forall ({binders(formal.items())}) (not ({self._before[name]} {' '.join(formal)}))))"

    def _script(self, goal: str, premises: list[str], commands: Sequence[str], now: Versions) -> str:
        axioms = [name for name in self.roles["sizes"] + self.roles["axiom"] if self._only_for.get(name, goal) == goal]
        declared = [
            f"(declare-fun {self._before[name]} ({' '.join(map(sort_name, takes))}) {sort_name(gives)})"
            for name, (takes, gives) in self.symbols.items()
        ]
        facts = [f"(assert {self._claim(name, self._before)})" for name in axioms + premises]
        return "\n".join([*_PRELUDE, *declared, *facts, *commands, f"(assert (not {self._claim(goal, now)}))"])
