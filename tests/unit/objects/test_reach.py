"""The hashes of the source and of the bytecode see what a method runs beyond its body, and little else."""

import importlib
import linecache
import subprocess
import sys

import pytest

from epaxos.objects.schema import schema_of
from epaxos.objects.supervision import Supervision

TARIFFS = """
RATES = {"day": 101}

def fee(base=102, *, extra=126):
    return base + extra + RATES["day"] + 103

def unused():
    return 901
"""
OFFICE = """
import enum, functools
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple
from pydantic import AfterValidator, BaseModel, Field, PrivateAttr, field_validator, model_validator
import epaxos, tariffs_of_test

SITE, calls, OPEN = "site 902", 903, {"a", "b", "c104"}

def logged(method):
    @functools.wraps(method)
    def wrapper(*args):
        return method(*args) + 105
    return wrapper

class Kind(enum.Enum):
    VIP = 106
    PLAIN = 904

class Seat(NamedTuple):
    row: int = 107

class Line(BaseModel):
    count: Annotated[int, AfterValidator(lambda count: min(count, 108))] = 109

class Order(BaseModel):
    lines: list[Line] = Field(default_factory=lambda: [{"count": 110}])
    size: int = Field(111, le=112)
    _tries: int = PrivateAttr(113)

    @field_validator("size")
    @classmethod
    def bounded(cls, size):
        return min(size, 114)

    @model_validator(mode="after")
    def whole(self):
        return self if self.size < 115 else None

    def total(self):
        "Worth 905."
        return 116 * self.tax  # or 906

    @property
    def tax(self):
        return 117

    def label(self):
        return 907

@dataclass
class Receipt:
    cents: int = 118
    notes: list = field(default_factory=lambda: [119])

    def __post_init__(self):
        self.cents += 120

    def __repr__(self):
        return "908"

@dataclass
class Stored:
    age: int = 909

    @functools.cached_property
    def rank(self):
        return 121

    def __lt__(self, other):
        return self.rank < 122

class Till(epaxos.Replicated):
    @epaxos.writes
    def ring(self):
        return 123

class Office(epaxos.Replicated):
    LIMIT = 124

    def __init__(self):
        self.stored, self.seen, self.till = [], {910}, Till()

    @epaxos.writes
    def add(self):
        return 911

    @epaxos.writes
    @logged
    def sell(self):
        print(SITE, calls, "a" in OPEN, self.seen.add(1), sorted(self.stored), self.till.ring(), Kind.VIP, Seat())
        return Receipt(Order().total() + tariffs_of_test.fee() + self._rebate()).cents

    def _rebate(self):
        return 125 + self.LIMIT
"""


@pytest.fixture
def guards(tmp_path, monkeypatch):
    """Give a function that returns the revision and the older mark of `sell`, after a change of one text."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def load(old="", new=""):
        for name, source in ("tariffs_of_test", TARIFFS), ("office_of_test", OFFICE):
            (tmp_path / f"{name}.py").write_text(source.replace(old, new))
            sys.modules.pop(name, None)
        linecache.clearcache()
        importlib.invalidate_caches()
        cls = importlib.import_module("office_of_test").Office
        return schema_of(cls).revisions["sell"], schema_of(cls).older_marks["sell"]

    yield load
    del sys.modules["tariffs_of_test"], sys.modules["office_of_test"]


def test_every_number_that_a_method_reaches_changes_its_revision_and_its_mark(guards):
    revision, mark = guards()
    changed = {number: guards(str(number), "200") for number in range(101, 127)}
    assert [number for number, each in changed.items() if each[0] == revision or each[1] == mark] == []


def test_no_other_number_does(guards):
    revision, mark = guards()
    assert guards("90", "80")[1] == guards("91", "81")[1] == mark
    seen = [number for number in range(901, 912) if guards(str(number), "200")[0] != revision]
    assert seen == [902, 903, 904, 908, 910], "the source has texts, whole types, and the first state"


@pytest.mark.slow
def test_a_mark_is_the_same_in_every_process(guards, tmp_path):
    code = "import office_of_test as o, epaxos.objects.schema as s; print(s.schema_of(o.Office).older_marks['sell'])"
    for seed in "12":
        mark, env = guards()[1], {"PYTHONHASHSEED": seed}
        assert subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=env, text=True).strip() == mark


def test_a_replica_names_another_reach_but_not_the_mark_of_0_4_0(guards):
    other, own = guards("116", "200")[1], guards()[1]
    supervision = Supervision.__new__(Supervision)
    supervision._schema = schema_of(sys.modules["office_of_test"].Office)
    ((_, text),) = supervision._differences("sell", other, "at VA", 10)
    assert "Office.sell has the same version and other helpers, validators or defaults at VA" in text
    assert not list(supervision._differences("sell", own.rpartition(" ")[0], "at VA", 10))
