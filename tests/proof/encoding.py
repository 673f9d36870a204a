"""Compares the two readings of the specification: the solver's formulas, and the interpreter's Python.

One state of the interpreter is written out as finite tables. In that state the solver must find the guards of an action
true, and the same next state as the interpreter.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import product

from tests.proof.interpreter import Interpreter
from tests.proof.logic import BOOL, Logic, Symbol, binders, conjunction, sort_name
from tests.proof.spec import SORTS


def comparison(logic: Logic, spec: Interpreter, action: str, args: Sequence[object]) -> tuple[str, str]:
    """Take an action in the interpreter, and return two scripts.

    The first is satisfiable if the solver allows the action too. The second is satisfiable if the next states differ.
    """
    step = logic.transition(action)
    parameters = logic.parameters(action).values()
    allowed = [
        *_sorts(spec),
        *_tables(logic, spec, logic.symbols, "0"),
        *step.commands,
        *(
            f"(assert (= {name} {_element(spec, sort, arg)}))"
            for (name, sort), arg in zip(parameters, args, strict=True)
        ),
    ]
    spec.do(action, *args)
    same = []
    for name in logic.state:
        formal = _formal(logic.symbols[name])
        key = " ".join(formal)
        same.append(f"(forall ({binders(formal.items())}) (= ({step.versions[name]} {key}) ({name}@python {key})))")
    differs = [*allowed, *_tables(logic, spec, logic.state, "python"), f"(assert (not {conjunction(same)}))"]
    return "\n".join(allowed), "\n".join(differs)


def _sorts(spec: Interpreter) -> list[str]:
    """Return the definitions of the sorts, and of the relations that are built in."""
    elements = {sort: " ".join(_element(spec, sort, one) for one in spec[sort]) for sort in SORTS}
    return [
        *(f"(declare-datatypes () (({sort_name(sort)} {elements[sort]})))" for sort in SORTS),
        _table(spec, "in_Set", Symbol(["Replica", "Set"], BOOL), lambda one, some: one in some),
        _table(spec, "in_Value", Symbol(["Instance", "Value"], BOOL), lambda one, some: one in some),
        _table(spec, "below", Symbol(["Ballot", "Ballot"], BOOL), lambda a, b: a < b),
    ]


def _element(spec: Interpreter, sort: str, element: object) -> str:
    return "true" if sort == BOOL else f"{sort}{list(spec[sort]).index(element)}"


def _formal(symbol: Symbol) -> dict[str, str]:
    return {f"at{i}": sort for i, sort in enumerate(symbol.takes)}


def _tables(logic: Logic, spec: Interpreter, names: Iterable[str], version: str) -> list[str]:
    def reader(name: str) -> Callable[..., object]:
        return lambda *key: spec[name](*key) if key else spec[name]

    return [_table(spec, f"{name}@{version}", logic.symbols[name], reader(name)) for name in names]


def _table(spec: Interpreter, name: str, symbol: Symbol, read: Callable[..., object]) -> str:
    """Return the definition of a function by all its values. One that was never assigned is the first of its sort."""
    formal = _formal(symbol)
    text = "false" if symbol.gives == BOOL else f"{symbol.gives}0"
    for key in product(*(spec[sort] for sort in symbol.takes)):
        if (found := read(*key)) is not False:
            places = zip(formal.items(), key, strict=True)
            hit = conjunction(f"(= {variable} {_element(spec, sort, one)})" for (variable, sort), one in places)
            text = f"(ite {hit} {_element(spec, symbol.gives, found)} {text})"
    return f"(define-fun {name} ({binders(formal.items())}) {sort_name(symbol.gives)} {text})"
