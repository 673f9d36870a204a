"""Each pair of the features of models and dataclasses survives a call, a result, a snapshot and a new field."""

import dataclasses
import functools
import itertools
import sys
import types

import cbor2
import pytest

import epaxos
from epaxos.machines.object_commands import array_of
from epaxos.objects.encoding.hint_checks import readable, unreadable, unsaveable
from epaxos.objects.machine import ObjectMachine
from epaxos.objects.outcomes import raised, result_of
from epaxos.objects.schema import schema_of
from epaxos.objects.state import ObjectState
from epaxos.objects.values import UnknownType
from epaxos.testing import MachineFault, check_replicated
from tests.unit.objects.random_values import by_items

SOURCE = """
from dataclasses import KW_ONLY, InitVar, dataclass, field
from functools import cached_property
from ipaddress import IPv4Address, IPv6Network
from typing import Annotated, Any, ClassVar, Generic, Literal, Protocol, TypedDict, TypeVar
from pydantic import *
import collections.abc, datetime, pathlib, re
import epaxos

T = TypeVar("T")

class SoldOut(Exception):
    pass

class Page(BaseModel, Generic[T]):
    items: list[T]

@dataclass
class Box(Generic[T]):
    item: T

class Named(Protocol):
    name: str

Row, Files = TypedDict("Row", dict(at=int)), TypedDict("Files", dict(at=pathlib.Path))

{head}
    count: int = 2
{body}

class Office(epaxos.Replicated):
    things: list[Thing]

    def __init__(self):
        self.things = []

    @epaxos.writes
    def echo(self, thing: Thing) -> Thing:
        return thing
"""
MODEL, DATACLASS = "class Thing(BaseModel):", "@dataclass\nclass Thing:"
CACHED = "@cached_property\ndef {}(self) -> int: return 3 * self.count"
FEATURES = {
    MODEL: {
        "cached": "\n".join(map(CACHED.format, ("cached", "second", "third"))),
        "computed": "@computed_field\n" + CACHED.format("computed"),
        "_private": "_private: list[int] = PrivateAttr(default_factory=lambda: [1])",
        "page": "page: Page[int] = Page[int](items=[1])",
        "url": "url: HttpUrl = Field('https://example.com/a?b', validate_default=True)",
        "dsn": "dsn: PostgresDsn | None = Field('postgres://a:1,b:2/c', validate_default=True)",
        "secret": "secret: SecretStr = SecretStr('s')",
        "hosts": "hosts: list[IPvAnyAddress] = Field(['::1', '127.0.0.1'], validate_default=True)",
        "alias": "alias: Annotated[Literal['a'], Field(alias='A')] = 'a'",
        "model_config": "model_config = ConfigDict(frozen=True, extra='allow')",
    },
    DATACLASS: {
        "cached": CACHED.format("cached"),
        "box": "box: Box[int] = field(default_factory=lambda: Box[int](1))",
        "host": "host: IPv4Address = IPv4Address('127.0.0.1')",
        "net": "_: KW_ONLY\nnet: IPv6Network = IPv6Network('::/64')",
        "late": "seed: InitVar[int] = 1\nlate: int = field(init=False)\ndef __post_init__(self, seed): self.late = 7",
        "area": "def __post_init__(self, *seed): self.area, self.late = [self.count], 7",
        "limit": "limit: ClassVar[int] = 3",
    },
}


@pytest.fixture
def release(monkeypatch):
    def load(head, *lines, name="office"):
        module = types.ModuleType(name)
        monkeypatch.setitem(sys.modules, name, module)
        body = "".join(f"    {line}\n" for each in lines for line in each.splitlines())
        exec(SOURCE.format(head=head, body=body), vars(module))
        return module

    return load


def frozen(module, thing):
    state = ObjectState(module.Office)
    state.is_legacy, state.object.things = False, [thing]
    return state.freeze()


def refusal(worker, replica):
    """Return why the replica of one release refuses the call of a worker of another."""
    theirs, own = schema_of(worker.Office), schema_of(replica.Office)
    return unreadable(own, own.methods["echo"], readable(theirs, theirs.methods["echo"]))


def plain(value):
    """Return what is equal for the values of two releases."""
    if dataclasses.is_dataclass(value):
        return dataclasses.asdict(value)
    return value.model_dump() if hasattr(value, "model_dump") else value


@pytest.mark.parametrize(
    ("head", "names"),
    [(head, pair) for head, features in FEATURES.items() for pair in itertools.combinations(features, 2)],
)
def test_two_features_survive(release, head, names):
    lines = [FEATURES[head][name] for name in names]
    old = release(head, *lines)
    schema, thing = schema_of(old.Office), old.Thing(count=5)
    assert not unsaveable(schema) and not refusal(old, old)
    before = schema.codec.encode(thing)
    expected = [plain(getattr(thing, name)) for name in names]
    for name in ("second", "third"):
        getattr(thing, name, None)
    assert schema.codec.encode(thing) == by_items(schema.codec.forms).encode(thing) == before
    call, _ = schema.methods["echo"].encode((thing,), {})
    result = result_of(schema.codec, cbor2.loads(ObjectMachine(old.Office).apply(array_of([call])))[0])
    snapshot = frozen(old, thing)
    (loaded,) = epaxos.state_of(old.Office, snapshot).things
    (changed,) = epaxos.state_of(release(head, *lines, "gate: str = 'A'").Office, snapshot).things
    for each in (result, loaded, changed):
        assert [plain(getattr(each, name)) for name in names] == expected
    assert changed.gate == "A"


def test_a_frozen_dataclass_keeps_what_it_derives(release):
    module = release(
        "@dataclass(frozen=True)\nclass Thing:", "def __post_init__(self): object.__setattr__(self, 'area', 4)"
    )
    assert epaxos.state_of(module.Office, frozen(module, module.Thing())).things[0].area == 4


def test_a_stored_model_gets_new_private_attributes(release):
    old = release(MODEL)
    snapshot = frozen(old, old.Thing())
    new = release(MODEL, "_failures: int = 0", "_seen: list[int] = PrivateAttr(default_factory=list)")
    (thing,) = epaxos.state_of(new.Office, snapshot).things
    assert (thing._failures, thing._seen) == (0, [])
    assert frozen(new, thing).digest() == frozen(new, new.Thing()).digest()
    assert frozen(new, thing).layout != snapshot.layout


@pytest.mark.parametrize("head", FEATURES)
def test_an_old_worker_drops_a_new_field_of_a_result_but_a_replica_does_not(release, head):
    old = release(head)
    codec = schema_of(old.Office).codec
    new = release(head, "host: IPv4Address | None = None")
    data = schema_of(new.Office).codec.dumps([new.Thing(count=4, host=new.IPv4Address("127.0.0.1"))])
    assert result_of(codec, cbor2.loads(data)) == [old.Thing(count=4)]
    with pytest.raises(UnknownType, match="no field 'host'"):
        codec.loads(data)


@pytest.mark.parametrize("head", FEATURES)
@pytest.mark.parametrize(
    ("at_worker", "at_replica", "why"),
    [
        ("", "box: Box[int] | None = None", ""),
        ("box: Box[int] | None = None", "box: None = None", ""),
        ("box: None = None", "box: dict[str, Box[int]] | None = None", "may return Box, which this worker lacks"),
        ("host: None = None", "host: IPv4Address | None = None", "may return IPv4Address, which this worker lacks"),
        ("_: KW_ONLY\ngate: str", "", "returns no Thing.gate, for which this worker has no default"),
    ],
)
def test_a_write_is_refused_only_if_its_worker_could_not_read_the_result(release, head, at_worker, at_replica, why):
    worker = release(head, at_worker)
    schema_of(worker.Office)
    assert refusal(worker, release(head, at_replica)) == why


@pytest.mark.parametrize(
    ("head", "hint", "kind"),
    [
        *((MODEL, hint, "") for hint in ("Any", "AwareDatetime", "Json[int]", "JsonValue", "PositiveInt", "UUID4")),
        *((DATACLASS, hint, "") for hint in ("object", "Named", "Row", "collections.abc.Sequence[datetime.date]")),
        (DATACLASS, "ClassVar[re.Pattern]", ""),
        (DATACLASS, "collections.defaultdict[str, int]", "defaultdict"),
        (DATACLASS, "Box[complex]", "complex"),
        (DATACLASS, "Files", "Path"),
        (MODEL, "Page[FilePath] | None", "Path"),
        (MODEL, "list[Annotated[re.Pattern, 1]]", "Pattern"),
        (MODEL, "ByteSize", "ByteSize"),
    ],
)
def test_an_annotation_that_no_snapshot_could_hold_is_found(release, head, hint, kind):
    why = unsaveable(schema_of(release(head, f"odd: {hint} = None").Office))
    assert f" may hold a {kind}, " in why if kind else not why


def test_the_annotation_of_a_private_attribute_counts_too(release):
    module = release(MODEL, "_rule: re.Pattern | None = None")
    assert "Thing._rule may hold a Pattern" in unsaveable(schema_of(module.Office))


def test_a_voter_without_addresses_is_known_to_lack_them(release):
    new = release(DATACLASS, FEATURES[DATACLASS]["host"])
    schema = schema_of(new.Office)
    assert "IPv4Address" in schema.codec.names()
    assert schema.annotations["Thing.host"] == []


@pytest.mark.parametrize(("at_replica", "at_worker"), [("__main__", "office"), ("office", "__main__")])
def test_an_exception_keeps_its_class_if_one_side_is_a_script(release, at_replica, at_worker):
    replica = release(MODEL, name=at_replica)
    outcome = raised(replica.SoldOut("none"), schema_of(replica.Office).codec, is_legacy=False)
    worker = release(MODEL, name=at_worker)
    worker.__file__ = "/srv/office.py"
    with pytest.raises(worker.SoldOut, match="none"):
        result_of(schema_of(worker.Office).codec, cbor2.loads(outcome))


def test_the_kit_finds_a_cached_property_that_goes_stale():
    @dataclasses.dataclass
    class Cart:
        count: int = 0

        @functools.cached_property
        def total(self):
            return 3 * self.count

    class Till(epaxos.Replicated):
        Known = Cart

        def __init__(self):
            self.cart = Cart()

        @epaxos.writes
        def add(self):
            self.cart.count += 1
            return self.cart.total

    with pytest.raises(MachineFault, match="save and load"):
        check_replicated(Till, lambda till, rng: till.add(), count=10)
