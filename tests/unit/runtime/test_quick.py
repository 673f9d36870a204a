"""A class with the compiled constructor behaves as it does with the generated one."""

import copy
import gc
import pickle
import weakref
from dataclasses import dataclass, field
from typing import NamedTuple

import pytest

from epaxos.runtime.accel import quick


@quick
@dataclass(slots=True)
class Record:
    first: object
    second: int = 2
    third: list = field(default_factory=list, kw_only=True)

    def __post_init__(self):
        if self.second < 0:
            raise ValueError("negative")


@quick
class Pair(NamedTuple):
    first: object
    second: int = 2


class Derived(Record):
    def __init__(self):
        super().__init__("derived")


class Thing:
    pass


BOTH = pytest.mark.parametrize("cls", [Record, Pair])


@BOTH
def test_arguments_go_by_position_by_name_or_by_default(cls):
    computed = {"".join(("fir", "st")): 1}  # this name is not interned
    for made in (cls(1), cls(1, 2), cls(second=2, first=1), cls(**computed)):
        assert (type(made), made.first, made.second) == (cls, 1, 2)
        assert made == pickle.loads(pickle.dumps(made)) == copy.copy(made)
    assert hash(Pair(1)) == hash((1, 2))


@BOTH
@pytest.mark.parametrize(
    ("args", "named", "text"),
    [
        ((), {"second": 1}, "missing 1 required"),
        ((1, 2, 3), {}, "positional arguments but 4"),
        ((1,), {"first": 1}, "multiple values"),
        ((1,), {"other": 1}, "unexpected keyword"),
    ],
)
def test_a_wrong_call_has_the_usual_error(cls, args, named, text):
    with pytest.raises(TypeError, match=text):
        cls(*args, **named)


def test_factories_checks_and_subclasses_run():
    assert Record(1).third == [] and Record(1).third is not Record(1).third
    with pytest.raises(ValueError, match="negative"):
        Record(1, -1)
    assert Derived().first == "derived"


@BOTH
def test_a_value_holds_its_fields_and_no_longer_than_it_lives(cls):
    made = cls(Thing())
    made.first.owner, alive = made, weakref.ref(made.first)
    gc.collect()
    assert alive() is made.first
    del made
    gc.collect()
    assert alive() is None
