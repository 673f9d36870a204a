"""Replicated classes without a cluster: declarations, values, outcomes, and the checks of the test kit."""

import enum
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from functools import cached_property
from typing import NamedTuple
from uuid import UUID, uuid4

import cbor2
import pytest

import epaxos
from epaxos.machines.object_commands import array_of
from epaxos.objects.machine import ObjectMachine
from epaxos.objects.outcomes import result_of
from epaxos.objects.schema import schema_of
from epaxos.objects.values import Codec, UnknownType
from epaxos.testing import MachineFault, check_machine, check_replicated


class Colour(enum.StrEnum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: int


@dataclass(frozen=True, slots=True)
class Item:
    colour: Colour
    at: Point


class Overdrawn(Exception):
    def __init__(self, *, missing):
        super().__init__(f"{missing} are missing")
        self.missing = missing


class Box(epaxos.Replicated):
    def __init__(self):
        self.values = {}

    @epaxos.writes("key")
    def put(self, key, value=None, *, copies: int = 1):
        self.values[key] = [value] * copies
        return value

    @epaxos.writes
    def fail(self, how: str):
        if how == "result":
            return object()
        if how == "host":
            return bytes(1 << 62)
        raise {"own": Overdrawn(missing=3), "key": KeyError("k"), "odd": ValueError(Box)}[how]


def call(machine, name, *args, **kwargs):
    schema = schema_of(Box)
    data, _ = schema.methods[name].encode(args, kwargs)
    return result_of(schema.codec, cbor2.loads(machine.apply(array_of([data])))[0])


ITEM = Item(Colour.RED, Point(1, 2))
VALUES = [
    *(None, True, 1 << 200, -0.0, float("nan"), "é", b"\0", bytearray(b"a"), Decimal("1.50"), Fraction(1, 3)),
    *(UUID(int=7), date(2020, 1, 2), datetime(2020, 1, 2, tzinfo=UTC), timedelta(1, 2, 3), ITEM),
    *(
        (1, [2, {"a": (3,)}]),
        {1, 2},
        frozenset({(1,)}),
        {ITEM: []},
        deque([1], 3),
        Counter("aab"),
        OrderedDict(b=1, a=2),
    ),
]


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_a_value_keeps_its_type_as_argument_result_and_state(value):
    machine = ObjectMachine(Box)
    assert repr(call(machine, "put", "k", value)) == repr(value)
    assert repr(epaxos.state_of(Box, machine.save()).values) == repr({"k": [value]})


def test_equal_arguments_are_equal_keys():
    def keys(value):
        return schema_of(Box).methods["put"].encode((), {"key": value})[1]

    assert keys(1) == keys(1.0) == keys(True) != keys(2)
    assert keys(Colour.RED) == keys("red") + keys("RED")
    assert keys(("a", "b")) == keys("a") + keys("b")
    assert keys(list(range(1000))) == []


def test_a_bad_call_is_refused_before_it_is_proposed():
    cycle = []
    cycle.append(cycle)
    for args, kwargs, text in [
        ((), {}, "missing a required argument: 'key'"),
        (("k",), {"other": 1}, "unexpected keyword"),
        (("k",), {"copies": "2"}, "copies is int, not str"),
        (("k", object()), {}, "object cannot be replicated"),
        (("k", defaultdict(int)), {}, "use a dict"),
        (("k", make_dataclass("Item", [])()), {}, "under a name of its own"),
        (("k", cycle), {}, "contains itself"),
        (("k", "\ud800"), {}, "surrogates"),
        ((ITEM,), {}, "a key is"),
    ]:
        with pytest.raises((TypeError, ValueError), match=text):
            schema_of(Box).methods["put"].encode(args, kwargs)


def test_a_bad_declaration_fails_when_the_class_is_defined():
    async def waits(self): ...

    with pytest.raises(TypeError, match="has no parameter 'acount'"):
        epaxos.writes("acount")(lambda self, account: None)
    with pytest.raises(TypeError, match="no plain method"):
        epaxos.reads(waits)
    with pytest.raises(TypeError, match="is a property"):
        type("Bad", (epaxos.Replicated,), {"size": property(epaxos.reads(lambda self: 0))})
    with pytest.raises(TypeError, match="expected a class"):
        epaxos.replicate(Box(), "cluster.toml", "CA", data="ca")


def test_an_exception_reaches_the_caller():
    machine = ObjectMachine(Box)
    with pytest.raises(Overdrawn, match="3 are missing") as raised:
        call(machine, "fail", "own")
    assert raised.value.missing == 3
    for how, kind, text in [
        ("key", KeyError, "^'k'\n"),
        ("odd", ValueError, "Box"),
        ("result", RuntimeError, "was applied"),
    ]:
        with pytest.raises(kind, match=text):
            call(machine, "fail", how)


@pytest.mark.parametrize(
    ("sent", "text"),
    [
        (["fail", ["host"]], "depends on the host"),
        (["newer", []], "no method 'newer'"),
        (["put", [1, 2, 3]], "too many"),
    ],
)
def test_a_call_that_another_replica_may_apply_stops_this_one(sent, text):
    with pytest.raises((epaxos.MachineError, TypeError), match=text):
        ObjectMachine(Box).apply(cbor2.dumps([sent]))


def test_a_state_that_would_load_differently_is_not_saved():
    machine = ObjectMachine(Box)
    call(machine, "put", "k", [], copies=2)
    with pytest.raises(TypeError, match=r"Box\.values: one list is in two places"):
        machine.save()


def test_a_new_field_gets_its_default_and_is_never_dropped():
    old, new = make_dataclass("Row", ["a"]), make_dataclass("Row", ["a", ("b", list, field(default_factory=list))])
    assert Codec([new]).loads(Codec([old]).dumps(old(1))) == new(1, [])
    with pytest.raises(UnknownType, match="no field 'b'"):
        Codec([old]).loads(Codec([new]).dumps(new(1, [2])))


@pytest.mark.parametrize("default", [{"default": 0}, {"default": Colour.RED}, {"default_factory": dict}])
def test_an_older_release_ignores_a_new_field_until_it_is_used(default):
    old, new = make_dataclass("Row", ["a"]), make_dataclass("Row", ["a", ("b", object, field(**default))])
    codec = Codec([new, Colour])
    assert Codec([old, Colour]).loads(codec.dumps(new(1))) == old(1)
    assert codec.loads(codec.dumps(new(1))) == new(1)
    with pytest.raises(UnknownType, match="no field 'b'"):
        Codec([old]).loads(codec.dumps(new(1, False)))


def test_a_new_field_gets_no_default_that_differs_between_replicas():
    old, new = make_dataclass("Row", []), make_dataclass("Row", [("id", UUID, field(default_factory=uuid4))])
    with pytest.raises(UnknownType, match="constant default"):
        Codec([new]).loads(Codec([old]).dumps(old()))


def test_a_record_that_is_encoded_can_be_decoded():
    class Parsed(Point):
        def __new__(cls, text):
            return super().__new__(cls, *map(int, text.split()))

    listed = make_dataclass("Listed", [], bases=(list,))
    codec = Codec([Parsed, listed])
    assert repr(codec.loads(codec.dumps(Parsed("1 2")))) == "Parsed(x=1, y=2)"
    with pytest.raises(TypeError, match="derives from list"):
        codec.dumps(listed())


def test_state_that_a_snapshot_would_get_wrong_fails_when_the_class_is_defined():
    for bases, body, text in [
        ((), {"balances": {}}, "assign it in `__init__`"),
        ((dict,), {}, "use an attribute"),
        ((), {"total": cached_property(len)}, "when it is read"),
    ]:
        with pytest.raises(TypeError, match=text):
            type("Bad", (Box, *bases), body)
    type("Good", (Box,), {"RATES": {}, "limit": 3, "__annotations__": {}})


class Flawed(Box):
    @epaxos.reads
    def names(self):
        return list(self.values)

    @epaxos.reads("key")
    def count(self, key="a"):
        return len(self.values)

    @epaxos.reads
    def clear(self):
        self.values.clear()

    @epaxos.reads
    def letters(self):
        return "".join(set("abcdefgh"))


@pytest.mark.parametrize(
    ("method", "text"),
    [
        ("names", r"names\(\) is answered \['.*order of a dict"),
        ("count", r"footprint.*count\(\)"),
        ("clear", "it changed the state"),
        pytest.param("letters", "PYTHONHASHSEED", marks=pytest.mark.slow),
    ],
)
def test_the_kit_finds_a_flawed_method(method, text):
    def calls(box, rng):
        box.put(rng.choice("abcdef"))
        getattr(box, method)()

    with pytest.raises(MachineFault, match=f"(?s){text}"):
        check_replicated(Flawed, calls, count=20)


@pytest.mark.slow
def test_the_kit_passes_a_correct_class():
    report = check_replicated(Box, lambda box, rng: box.put(rng.choice("abc"), ITEM), count=20)
    assert report.pairs > 0 and report.hash_seeds == 2


def test_the_kit_finds_a_view_that_is_not_frozen():
    class Thawed(epaxos.StateMachine):
        text = b""

        def apply(self, command):
            self.text += command
            return b""

        def frozen_view(self):
            yield self.text

        def load(self, chunks):
            self.text = b"".join(chunks)

    with pytest.raises(MachineFault, match="frozen view"):
        check_machine(Thawed, lambda rng: (b"x", [], []), count=20)
