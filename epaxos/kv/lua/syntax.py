"""The syntax tree of a script."""

from typing import Any, NamedTuple


class Variable:
    """A local variable."""

    __slots__ = ("index", "is_captured", "name", "owner")

    def __init__(self, name: bytes, owner: Body) -> None:
        self.name = name
        self.owner = owner
        self.index = len(owner.variables)
        """Its place among the variables of the function."""
        self.is_captured = False
        """True if an inner function uses it. It then lives in a cell of its own."""
        owner.variables.append(self)


class Body:
    """One function, or the script itself."""

    __slots__ = ("block", "captured", "depth", "has_varargs", "line", "outer", "parameters", "variables")

    def __init__(self, outer: Body | None, line: int) -> None:
        self.outer = outer
        self.line = line
        self.parameters = 0
        """The number of its first variables that are parameters."""
        self.has_varargs = False
        self.variables: list[Variable] = []
        self.captured: dict[Variable, int] = {}
        """The variables of outer functions that it uses, each with its place among them."""
        self.block: Block = []
        self.depth = 0
        """How deeply its blocks and expressions are nested."""

    def capture(self, variable: Variable) -> None:
        """Take note that this function uses a variable of an outer one."""
        body: Body | None = self
        while body is not None and body is not variable.owner and variable not in body.captured:
            body.captured[variable] = len(body.captured)
            body = body.outer
        variable.is_captured = True


# ---------------------------------------------------------------------------------------------------------- expressions


class Constant(NamedTuple):
    value: Any


class Varargs(NamedTuple):
    pass


class Local(NamedTuple):
    variable: Variable


class Global(NamedTuple):
    name: bytes
    line: int


class Index(NamedTuple):
    table: Expression
    key: Expression
    line: int


class Call(NamedTuple):
    function: Expression
    arguments: list[Expression]
    line: int


class MethodCall(NamedTuple):
    table: Expression
    name: bytes
    arguments: list[Expression]
    line: int


class Closure(NamedTuple):
    body: Body


class TableOf(NamedTuple):
    fields: list[tuple[Expression | None, Expression]]
    """Keys and values in the order of the source. An element of the list has no key."""
    line: int


class Binary(NamedTuple):
    operator: str
    left: Expression
    right: Expression
    line: int


class Unary(NamedTuple):
    operator: str
    operand: Expression
    line: int


class Single(NamedTuple):
    """An expression in brackets, which has one value."""

    inner: Expression


Expression = (
    Constant | Varargs | Local | Global | Index | Call | MethodCall | Closure | TableOf | Binary | Unary | Single
)

# ----------------------------------------------------------------------------------------------------------- statements


class Declare(NamedTuple):
    """`local a, b = …`."""

    variables: list[Variable]
    values: list[Expression]


class Define(NamedTuple):
    """`local function f`: the function sees its own name."""

    variable: Variable
    closure: Closure


class Assign(NamedTuple):
    targets: list[Expression]
    values: list[Expression]


class Evaluate(NamedTuple):
    """A call as a statement."""

    call: Expression


class Do(NamedTuple):
    block: Block


class While(NamedTuple):
    condition: Expression
    block: Block


class Repeat(NamedTuple):
    block: Block
    condition: Expression


class If(NamedTuple):
    branches: list[tuple[Expression, Block]]
    otherwise: Block


class Count(NamedTuple):
    """`for i = a, b, c`."""

    variable: Variable
    bounds: list[Expression]
    block: Block
    line: int


class Iterate(NamedTuple):
    """`for a, b in …`."""

    variables: list[Variable]
    values: list[Expression]
    block: Block
    line: int


class Return(NamedTuple):
    values: list[Expression]


class Break(NamedTuple):
    pass


Statement = Declare | Define | Assign | Evaluate | Do | While | Repeat | If | Count | Iterate | Return | Break
Block = list[Statement]
