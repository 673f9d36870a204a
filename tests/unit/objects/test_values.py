"""The encoding of values: its bytes, the digest, and types that change between two releases of a program."""

# ruff: noqa: PYI024  # the tests make named tuples at run time

import enum
import zlib
from collections import Counter, OrderedDict, deque, namedtuple
from dataclasses import dataclass, make_dataclass
from datetime import datetime, timedelta, timezone
from pathlib import PurePosixPath
from random import Random

import cbor2
import pytest

from epaxos._ext.encoder import PIECE_BYTES
from epaxos.objects.values import Codec, UnknownType
from tests.support.sources import forms
from tests.unit.objects.random_values import CONVERTERS, by_items, random_types, random_value, shown

FORMS = forms("encoder")
ENCODERS = [pytest.param(module.Encoder, id=name) for name, module in FORMS.items()]


@dataclass
class Box:
    item: object
    label: str = ""


class Level(enum.Enum):
    LOW = 1


class Bag:
    def __init__(self, items):
        self.items = items


CODEC = Codec([Box, Level], {Bag: (lambda bag: bag.items, Bag)})


def through(old, new, value, **options):
    """Return what a release with the type `new` reads of a value that one with `old` has written."""
    return Codec([new], **options).loads(Codec([old]).dumps(value))


@pytest.mark.parametrize("module", FORMS.values(), ids=FORMS)
def test_encode_copies_shared_values_up_to_its_limit(module):
    stages, encode = [bytes(99), 1], module.Encoder(CODEC.forms, TypeError).encode
    for _ in range(7):
        stages = [stages, stages]
    data = cbor2.dumps(stages)
    assert encode(stages, len(data)) == (data, CODEC.digest(cbor2.loads(data)))
    with pytest.raises(module.TooLarge):
        encode(stages, len(data) - 1)


@pytest.mark.parametrize("encoder", ENCODERS)
def test_a_scalar_has_the_bytes_of_cbor2_and_their_length_and_crc_as_its_digest(encoder):
    edges = [sign * ((1 << bits) + step) for bits in range(70) for step in (-1, 0, 1) for sign in (1, -1)]
    floats = [0.0, -0.0, 1.5, 5e-324, 1e308, float("inf"), float("-inf"), float("nan")]
    texts = [each for size in range(300) for each in (Random(size).randbytes(size), "x" * size, "é" * size)]
    for value in (*edges, 23, 24, -24, -25, *floats, *texts, None, True, False):
        data = cbor2.dumps(value)
        assert encoder({}, TypeError).encode(value) == (data, len(data) << 32 | zlib.crc32(data))


@pytest.mark.parametrize("encoder", ENCODERS)
def test_random_values_come_back_as_they_went_in_from_equal_bytes_and_digests(encoder):
    for seed in range(100):
        rng = Random(seed)
        kinds = random_types(rng)
        codec, values = Codec(kinds, CONVERTERS), [random_value(rng, kinds) for _ in range(5)]
        tried, pure = encoder(codec.forms, TypeError), by_items(codec.forms)
        assert tried.encode(values) == pure.encode(values)
        assert list(tried.encode_shared(values * 2)) == list(pure.encode_shared(values * 2))
        assert shown(codec.loads(tried.encode(values)[0])) == shown(values)


@pytest.mark.parametrize("encoder", ENCODERS)
def test_spilled_pieces_add_up_to_the_same_bytes_and_digest(encoder):
    large = Random(1).randbytes(2 * PIECE_BYTES + 1)
    for value in (large, large.hex(), "é" * PIECE_BYTES, bytearray(large), dict.fromkeys(range(300), large[:2000])):
        pieces = []
        ((rest, digest),) = encoder(CODEC.forms, TypeError).encode_shared([[value, 1]], pieces.append)
        assert pieces and (b"".join(pieces) + rest, digest) == by_items(CODEC.forms).encode([value, 1])


@pytest.mark.parametrize("encoder", ENCODERS)
def test_the_format_and_the_digest_stay(encoder):
    shared = [1.5, None]
    value = {"z": Box(shared), "a": (shared, Level.LOW, Bag(-300))}
    ((data, digest),) = encoder(CODEC.forms, TypeError).encode_shared([value])
    assert data.hex() == (
        "a2617ac88563426f78646974656d82fb3ff8000000000000f6666c6162656c3f606161"
        "c784657475706c65c600c982654c6576656c634c4f57ca826342616739012b"
    )
    assert digest == 0x9A9BD4227A225074


@pytest.mark.parametrize("encoder", ENCODERS)
@pytest.mark.parametrize(
    "holder",
    [
        *(lambda item: [item], lambda item: (item,), lambda item: {1: item}, lambda item: {(): item}),
        *(lambda item: deque([item]), lambda item: OrderedDict(a=item), Box, Bag),
    ],
)
def test_an_object_in_two_places_comes_back_as_one(encoder, holder):
    """The compiled encoder counts references, so the test holds none."""

    def twice(item):
        return [holder(item), holder(item)]

    ((data, _),) = encoder(CODEC.forms, TypeError).encode_shared([twice(["shared"])])
    assert data.count(b"shared") == 1
    assert CODEC.dumps(CODEC.loads(data)).count(b"shared") == 2, "a call has copies"


@pytest.mark.parametrize("encoder", ENCODERS)
def test_what_cannot_come_back_is_refused(encoder):
    cycle, stray = [], Box(1)
    cycle += cycle, cycle
    stray.other = 2
    for value, text in (cycle, "contains itself"), (stray, "Box.other is no field"), ("\ud800", "surrogates"):
        with pytest.raises((TypeError, ValueError), match=text):
            list(encoder(CODEC.forms, TypeError).encode_shared([value]))


def test_the_digest_ignores_only_the_order_of_dicts_and_sets():
    one = [{"a": {1: 2, 3: 4}, "b": 2}, {0, 8}, {(1,): 1, (2,): 2}, Counter("abb")]
    other = [{"b": 2, "a": {3: 4, 1: 2}}, {8, 0}, {(2,): 2, (1,): 1}, Counter("bba")]
    assert CODEC.digest(one) == CODEC.digest(other)
    assert CODEC.dumps_legacy(one) == CODEC.dumps_legacy(other)
    different = [
        *(0, 0.0, -0.0, False, None, "", b"", [], (), {}, set(), frozenset(), [[]], [0], [0, 0], {0}, {0: 0}),
        *([1, 2], [2, 1], [[1], 2], [[1, 2]], {1: 2}, {2: 1}, {1: 2, 3: 4}, {1: 4, 3: 2}),
        *(OrderedDict(a=1, b=2), OrderedDict(b=2, a=1), Box("a", "b"), Box("b", "a"), Level.LOW, 1, "LOW"),
    ]
    assert len({CODEC.digest(each) for each in different}) == len(different)


def test_a_datetime_keeps_its_fold_and_the_name_of_its_zone():
    moment = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=timezone(timedelta(hours=1), "CET"))
    assert repr(CODEC.loads(CODEC.dumps(moment))) == repr(moment)


@pytest.mark.parametrize("dumps", [Codec.dumps, Codec.dumps_legacy])
@pytest.mark.parametrize("base", [enum.Enum, enum.IntEnum, enum.Flag])
def test_an_enum_member_keeps_its_meaning_when_others_move_in(base, dumps):
    old, new = base("Role", "GUEST ADMIN"), base("Role", "ADMIN OWNER GUEST")
    assert Codec([new]).loads(dumps(Codec([old]), old.GUEST)) is new.GUEST
    with pytest.raises(UnknownType, match="Role has no member 'OWNER'"):
        Codec([old]).loads(dumps(Codec([new]), new.OWNER))


def test_a_combination_of_flags_gains_no_bit():
    old = enum.IntFlag("Rights", {"READ": 1, "WRITE": 2, "ALL": 3})
    new = enum.IntFlag("Rights", {"DELETE": 1, "WRITE": 2, "READ": 4, "ALL": 7})
    assert through(old, new, old.ALL) == new.READ | new.WRITE
    assert [through(old, old, old(bits)) for bits in (0, 65)] == [0, 65]


def test_the_fields_of_a_named_tuple_go_by_their_names():
    old, new = namedtuple("Point", "x y"), namedtuple("Point", "y x z", defaults=[0])
    assert through(old, new, old(x=1, y=2)) == new(x=1, y=2)
    assert through(new, old, new(x=1, y=2)) == old(x=1, y=2)
    with pytest.raises(UnknownType, match="no field 'z'"):
        through(new, old, new(1, 2, 3))


def test_a_renamed_type_field_or_member_has_the_same_encoding():
    state, task = enum.Enum("State", "DONE"), make_dataclass("Task", ["owner"])
    phase, job = enum.Enum("Phase", "NEW FINISHED"), make_dataclass("Job", ["worker"])
    names = {"Phase": "State", "Phase.FINISHED": "DONE", "Job": "Task", "Job.worker": "owner"}
    old, new = Codec([state, task]), Codec([phase, job], stored_as=names)
    assert new.dumps(job(phase.FINISHED)) == old.dumps(task(state.DONE))
    assert new.loads(old.dumps(task(state.DONE))) == job(phase.FINISHED)


def test_two_inner_classes_of_one_name_stay_apart():
    class Order:
        class Status(enum.Enum):
            OPEN = 1

    class Parcel:
        class Status(enum.Enum):
            OPEN = 1

    both = [Order.Status.OPEN, Parcel.Status.OPEN]
    assert Codec([Parcel.Status, Order.Status]).loads(Codec([Order.Status, Parcel.Status]).dumps(both)) == both


def test_a_converter_that_raises_is_named():
    codec = Codec([Level], {PurePosixPath: (lambda path: 1 // len(path.name), PurePosixPath)})
    with pytest.raises(TypeError, match="converter of PurePosixPath raised ZeroDivisionError"):
        codec.dumps(PurePosixPath("/"))
    with pytest.raises(UnknownType, match="converter of PurePosixPath raised TypeError"):
        codec.loads(codec.dumps(PurePosixPath("a")))
    with pytest.raises(TypeError, match="`converters`"):
        CODEC.dumps(PurePosixPath("a"))


def test_a_converter_never_gets_a_value_that_does_not_fit():
    with pytest.raises(UnknownType, match="no class Level"):
        Codec([], {Bag: (str, str)}).loads(CODEC.dumps(Bag([Level.LOW])))
