"""Runs the specification as Python, on one cluster. Its thresholds count real sets, with the sizes that ship."""

import ast
from collections.abc import Callable, Hashable, Mapping
from functools import cache
from itertools import product
from types import CodeType
from typing import Any, Final, NamedTuple

from epaxos.quorums import quorums
from tests.proof.spec import ROLES, SORTS, source

Value = frozenset[Hashable]
"""NOP, or the instances that a dependency vector covers."""
NOP: Final[Value] = frozenset([None])


class Guard(NamedTuple):
    """One guard of one action."""

    action: str
    label: str


class Refused(Exception):
    """The specification does not allow a step."""


class _Relation(dict[object, object]):
    """A part of the state. The specification assigns with brackets, and reads by a call."""

    def __call__(self, *key: object) -> object:
        return self.get(key if len(key) > 1 else key[0], False)


class _Executable(ast.NodeTransformer):
    """Turns `assert test, label` into `require(test, label)`, and `implies(a, b)` into `not a or b`."""

    def visit_Assert(self, node: ast.Assert) -> ast.Expr:
        assert node.msg is not None, f"the guard in line {node.lineno} has no label"
        return ast.Expr(ast.Call(ast.Name("require", ast.Load()), [self.visit(node.test), node.msg], []))

    def visit_Call(self, node: ast.Call) -> ast.expr:
        self.generic_visit(node)
        match node:
            case ast.Call(ast.Name("implies"), [premise, conclusion]):
                return ast.BoolOp(ast.Or(), [ast.UnaryOp(ast.Not(), premise), conclusion])
        return node


@cache
def _compiled(text: str) -> CodeType:
    tree = ast.fix_missing_locations(_Executable().visit(ast.parse(text)))
    return compile(tree, "specification", "exec", dont_inherit=True)


class Interpreter:
    """One state of the specification, at first the empty one. Indexing by a name gives a symbol, sort or function."""

    def __init__(
        self, n: int, core: frozenset[int], given: Mapping[str, object], text: str = "", without: Guard | None = None
    ) -> None:
        """`given` has the elements of the sorts, and the constants about instances.

        `text` replaces the specification, and the guard `without` is left out.
        """
        self.roles: dict[str, list[str]] = {role: [] for role in ROLES}
        """The names of the functions with each decorator."""
        self._sorts: dict[str, list[str]] = {}
        self._without = without
        self._action = ""
        self._names: dict[str, Any] = {
            **{sort: sort for sort in SORTS},
            **{role: self._decorator(role) for role in ROLES},
            "fixed": lambda *_, **__: None,
            "state": lambda *_, **__: _Relation(),
            "require": self._require,
        }
        exec(_compiled(text or source()), self._names)
        sizes = quorums(n)
        self._names.update(
            given,
            Replica=range(n),
            NOP=NOP,
            ZERO=0,
            core=core,
            slow=lambda replicas: len(replicas) >= sizes.slow,
            fast=lambda replicas: len(replicas) >= sizes.fast,
            majority=lambda replicas: len(replicas) >= sizes.majority,
            over_e=lambda replicas: len(replicas) > sizes.e,
            just_e=lambda replicas: len(replicas) == sizes.e,
            heavy=lambda replicas: len(replicas) > n - sizes.f - sizes.e,
            backed=lambda replicas: len(replicas & core) >= sizes.f,
            starving=lambda replicas: len(core - replicas) < sizes.f,
        )

    def __getitem__(self, name: str) -> Any:
        return self._names[name]

    def _decorator(self, role: str) -> Callable[..., object]:
        def decorate(*args: Any, **_: object) -> object:
            if not args or not callable(args[0]):  # the arguments only guide the solver
                return decorate
            self.roles[role].append(args[0].__name__)
            # Annotations are evaluated at their first use. Later, the name of a sort stands for its elements.
            self._sorts[args[0].__name__] = list(args[0].__annotations__.values())
            return args[0]

        return decorate

    def _require(self, holds: bool, label: str) -> None:
        if not holds and (self._action, label) != self._without:
            raise Refused(f"{self._action} needs '{label}'")

    def sorts(self, function: str) -> list[str]:
        """Return the sorts of the parameters of an action or a claim."""
        return self._sorts[function]

    def do(self, action: str, *args: object) -> None:
        """Take an action. Raises Refused if a guard does not hold. Guards come first, so nothing has changed then."""
        assert action in self.roles["action"], action
        self._action = action
        self[action](*args)

    def violated(self, *roles: str) -> list[str]:
        """Return the claims with these decorators that do not hold now."""
        return [
            name
            for role in roles
            for name in self.roles[role]
            if not all(self[name](*args) for args in product(*(self[sort] for sort in self.sorts(name))))
        ]
