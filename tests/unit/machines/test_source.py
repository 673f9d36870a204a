"""The hash of a method's source: the edits that it sees, and those that it ignores."""

import importlib
import itertools
import sys
from unittest import mock

import pytest

from epaxos.machines.source.search import NO_SOURCE, Source
from epaxos.objects.schema import schema_of
from tests.support.releases import module_of

FILES = {
    "__init__": "",
    "rates": "BASE = 1\nUNUSED = 2\ndef tax(): return 3\n",
    "starred": "STAR = 4\n",
    "late": "LATE = 5\n",
    "registry": """
HOOKS = {}
OTHERS = []
def hook(name):
    def add(function):
        HOOKS[name] = function
    return add
""",
    "api": "from .registry import hook\n",
    "plugins": """
from . import api, registry, more_plugins
from .registry import HOOKS as TAKEN

@api.hook("vip")
def vip(): return 28

TAKEN["flat"] = 29
registry.OTHERS.append(31)
def unrelated(): return 32
""",
    "more_plugins": "from . import registry\nregistry.HOOKS.update(late=30)\n",
    "not_imported": "from . import registry\nregistry.HOOKS.update(never=33)\n",
    "shop": """
import functools, logging
from math import floor as rounded
import epaxos
from . import plugins, rates
from .registry import HOOKS
from .rates import BASE as FEE
from .starred import *

log, RATE, TABLE = logging.getLogger(), "1.00", {}
amount = 6
TABLE["eu"] = 7
if TABLE:
    BONUS = 8
else:
    BONUS = 9

try:
    from .local_settings import LOCAL
except ImportError:
    LOCAL = 20
if RATE == 21:
    def chosen(): return 22
else:
    def chosen(): return 23

RULES = {}
def rule(function):
    RULES[function] = 0
    return function

@rule
def registered(): return 24
rule(25)

@functools.singledispatch
def priced(value): ...

@priced.register(int)
def _(value): return 26

def fee(cents):
    return lambda method: method

class Shop(epaxos.Replicated, transient=["cache"]):
    def __init__(self):
        self.total, self.cache = 10, 11

    @epaxos.writes
    @fee(12)
    def add(self, amount, rate=RATE):
        'A docstring.'
        from .late import LATE
        log.info("13 %s", amount)  # 14
        print("15", len(TABLE))
        log.info(self.count(16))
        return rounded(amount * FEE + rates.tax() + STAR + LATE + TABLE["eu"] + BONUS)

    def count(self, step):
        self.total += 17 + LOCAL + chosen() + len(RULES) + priced(step) + self.LATER + len(HOOKS)

    @epaxos.reads
    def get(self):
        return 18

Shop.LATER = 27

if __name__ == "__main__":
    amount = 19
""",
}
NUMBERS = itertools.count()


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Give a function that imports the class of a package, after a change of one text."""
    monkeypatch.syspath_prepend(tmp_path)
    before = set(sys.modules)

    def load(old="", new=""):
        (folder := tmp_path / f"release{next(NUMBERS)}").mkdir()
        assert old in "".join(FILES.values())
        for name, text in FILES.items():
            (folder / f"{name}.py").write_text(text.replace(old, new))
        importlib.invalidate_caches()
        return importlib.import_module(f"{folder.name}.shop").Shop

    yield load
    for name in [each for each in sys.modules.keys() - before if each.startswith("release")]:
        del sys.modules[name]


def revision(cls):
    return schema_of(cls).revisions["add"]


def test_hash_sees_each_definition_that_the_method_names(load):
    numbers = "BASE = 1", "return 3", "STAR = 4", "LATE = 5", "] = 7", "= 10", "fee(12", "count(16", "+= 17"
    numbers += "= 20", "== 21", "return 22", "return 23", "return 24", "rule(25", "return 26", "= 27"
    numbers += "return 28", "= 29", "late=30"
    edits = [
        *((each, f"{each}0") for each in numbers),
        ('"1.00"', '"0.90"'),
        ("floor", "ceil"),
        ("if TAB", "if not TAB"),
    ]
    assert len({revision(load(*each)) for each in [(), *edits]}) == 1 + len(edits)


def test_hash_ignores_all_else(load):
    numbers = "UNUSED = 2", "amount = 6", ", 11", '"13', "# 14", '"15', "return 18", "amount = 19", "A docstring"
    numbers += "append(31", "return 32", "never=33"
    edits = [
        *((each, f"{each}0") for each in numbers),
        ("        return rounded(", "        pass\n        return rounded(\n"),
    ]
    assert {revision(load(*each)) for each in edits} == {revision(load())}


def test_hash_is_that_of_the_files_when_the_class_was_defined(load, tmp_path):
    expected, cls = revision(load()), load()
    for name in "shop", "rates":
        (tmp_path / cls.__module__.partition(".")[0] / f"{name}.py").write_text("")
    assert revision(cls) == expected


def test_method_without_source_has_a_fixed_hash():
    names = {"__name__": "typed_in"}
    exec("class Shop:\n def add(self): pass", names)
    assert Source([names["Shop"]]).hash_of(names["Shop"], "add") == NO_SOURCE


SHOP = """
import attrs, dataclasses, enum, epaxos, json, operator, pydantic, sys, typing
CONVERTERS = dict()
{top}
class Shop(epaxos.Replicated, transient=["cache"], converters=CONVERTERS):
    def __init__(self):
        self.state, self.cache = dict(), None
    @epaxos.writes
    def add(self, order):
        {body}
    {members}
"""
ORDER = "@dataclasses.dataclass\nclass Order:\n net: int\n "
MODEL = "class Order(pydantic.BaseModel, validate_assignment=True):\n net: int\n "
GROSS = ORDER + "@property\n def gross(self): return EDIT"
HANDLERS = "HANDLERS = {}\ndef handler(method): HANDLERS[method.__name__] = method"
SETTINGS = "@dataclasses.dataclass\nclass Settings:\n site: int = EDIT\n "
PLUGINS = "class Plain(Rule): pass\nclass Vip(Plain):\n def fee(self): return EDIT"
UNNAMED = {
    "computed field": ("order.model_dump()", MODEL + "@pydantic.computed_field\n def gross(self) -> int: return EDIT"),
    "serializer": ("order.model_dump()", MODEL + "@pydantic.field_serializer('net')\n def text(self, v): return EDIT"),
    "validator": ("order.net = 1", MODEL + "@pydantic.field_validator('net')\n def check(cls, v): return EDIT"),
    "replace": ("dataclasses.replace(order)", ORDER + "def __post_init__(self): self.net *= EDIT"),
    "field of a converted type": (
        "attrs.evolve(order)",
        "@attrs.define\nclass Order:\n net: int = attrs.field(converter=lambda net: EDIT)\n"
        "CONVERTERS[Order] = attrs.astuple, lambda fields: Order(*fields)",
    ),
    "field of another write's argument": (
        "self.state[0].model_validate(order)",
        MODEL + "net: typing.Annotated[int, pydantic.AfterValidator(lambda net: EDIT)]",
        "@epaxos.writes\n    def put(self, order: Order): ...",
    ),
    "field of a generic argument": (
        "self.state[0].model_validate(order)",
        "T = typing.TypeVar('T')\nclass Page(pydantic.BaseModel, typing.Generic[T]):\n"
        " item: typing.Annotated[T, pydantic.AfterValidator(lambda item: EDIT)]",
        "@epaxos.writes\n    def put(self, page: Page[int]): ...",
    ),
    "annotation of a field": ("dataclasses.fields(order)", ORDER + "unit: typing.Literal[EDIT]"),
    "class variable": ("return order.rate", ORDER + "rate: typing.ClassVar[int] = EDIT"),
    "descriptor of a field": (
        "order.tax = 1",
        "class Tax:\n def __set__(self, order, value): order.net = EDIT\n" + ORDER + "tax: int = Tax()",
    ),
    "enum": ("Kind(order)", "class Kind(enum.Enum):\n @classmethod\n def _missing_(cls, value): return EDIT"),
    "callback": ("json.dumps(order, cls=Text)", "class Text(json.JSONEncoder):\n def default(self, o): return EDIT"),
    "inherited callback": (
        "json.dumps(order, cls=Text)",
        "class JSONEncoder(json.JSONEncoder): pass\nclass Text(JSONEncoder):\n def default(self, o): return EDIT",
    ),
    "special method": ("self[order] = 1", "", "def __setitem__(self, key, value): self.state[key] = EDIT"),
    "registered method": ("HANDLERS[order](self)", HANDLERS, "@handler\n    def pay(self): return EDIT"),
    "pattern": ("match order:\n         case Order(gross=0): return 1", GROSS),
    "getattr": ("getattr(order, 'gross', 0)", GROSS),
    "getattr of self": ("getattr(self, 'fee')()", "", "def fee(self): return EDIT"),
    "attrgetter": ("max(order, key=operator.attrgetter('first.gross'))", GROSS),
    "format": ("return '{0.gross:d}'.format(order)", GROSS),
    "print to a file": ("print(EDIT, file=order)",),
    "own log": ("log = self.state[order]; log.info(EDIT)",),
    "subclasses": ("[each().fee() for each in Rule.__subclasses__()]", "class Rule: pass\n" + PLUGINS),
    "registered subclass": (
        "RULES[order]().fee()",
        "RULES = {}\nclass Rule:\n def __init_subclass__(cls): RULES[cls.__name__] = cls\n" + PLUGINS,
    ),
}
"""The body of a method, the top of its module and further members. The method runs EDIT, but no name leads there."""
IDLE = {
    "helper of a model": ("Order(net=1)", MODEL + "@property\n def gross(self): return EDIT"),
    "helper of an enum": ("Kind(order)", "class Kind(str, enum.Enum):\n def label(self): return EDIT"),
    "helper of a subclass": ("Vip()", "class Rule: pass\n" + PLUGINS),
    "other subclass": ("Rule().fee()", "class Rule: pass\n" + PLUGINS),
    "default of a setting": ("return order.site", SETTINGS),
    "setting that its class checks": ("pass", SETTINGS + "def __post_init__(self): assert self.site"),
    "setting that its model checks": (
        "pass",
        "class Settings(pydantic.BaseModel):\n site: int = pydantic.Field(EDIT)\n"
        " @pydantic.model_validator(mode='after')\n def check(self): return self.site and self",
    ),
    "setting that a read returns": ("pass", SETTINGS, "@epaxos.reads\n    def get(self) -> Settings: ..."),
    "decorated read": ("pass", "def timed(f): return f", "@epaxos.reads\n    @timed\n    def get(self): return EDIT"),
    "transient attribute": ("pass", "", "def __post_init__(self): self.cache = EDIT"),
    "print to stderr": ("print(EDIT, file=sys.stderr)",),
}


def revisions_of_edits(body, top="", members=""):
    source = SHOP.format(body=body, top=top, members=members)
    return {revision(module_of(source.replace("EDIT", each)).Shop) for each in "12"}


@pytest.mark.parametrize("case", UNNAMED)
def test_hash_sees_code_that_runs_without_its_name(case):
    assert len(revisions_of_edits(*UNNAMED[case])) == 2


@pytest.mark.parametrize("case", IDLE)
def test_hash_ignores_code_that_the_method_cannot_run(case):
    assert len(revisions_of_edits(*IDLE[case])) == 1


@pytest.mark.parametrize("as_script", [False, True])
def test_hash_sees_a_module_of_its_package_that_only_the_package_imports(tmp_path, monkeypatch, as_script):
    found = set()
    for rate in "12":
        (folder := tmp_path / rate / f"till{as_script}").mkdir(parents=True)
        (folder / "__init__.py").write_text("from .fees import OTHER")
        (folder / "fees.py").write_text(f"OTHER = 0\nRATE = {rate}")
        source = SHOP.format(top=f"import {folder.name} as till", body="return till.fees.RATE", members="")
        (folder / "till_main.py").write_text(source)
        with monkeypatch.context() as patch, mock.patch.dict(sys.modules):
            patch.setattr(sys, "path", [str(folder), str(folder.parent), *sys.path])
            found.add(revision(importlib.import_module("till_main" if as_script else f"{folder.name}.till_main").Shop))
    assert len(found) == 2
