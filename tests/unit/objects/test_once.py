"""The rows of `writes(once=…)` in one machine, and their stored format."""

from dataclasses import dataclass
from http import HTTPMethod
from uuid import UUID

import cbor2
import pytest

import epaxos
from epaxos.machines.object_commands import Header, command_of
from epaxos.objects.caller import CLOCK_KEYS_MAX
from epaxos.objects.machine import ObjectMachine
from epaxos.objects.outcomes import result_for
from epaxos.objects.schema import schema_of
from epaxos.objects.service.once import ONCE_SINCE, SWEEP_MAX, Request, Requests
from epaxos.testing import check_replicated
from epaxos.testing.checkers.objects import SortingMachine
from tests.support.releases import edited, module_of

BEGAN_MS = 1_800_000_000_000


@dataclass
class Wish:
    seats: set[str]
    note: str = ""


class Shop(epaxos.Replicated):
    def __init__(self) -> None:
        self.runs: dict[str, int] = {}

    @epaxos.writes("account", once=("user", "key"), keep_s=60)
    def buy(self, account: str, user: str, key: object, wish: object = None, count: int = 1) -> int:
        self.runs[account] = self.runs.get(account, 0) + 1
        return self.runs[account]

    @epaxos.writes
    def nothing(self) -> None: ...


def call(machine, name, *args, at_s=0, version=ONCE_SINCE, **kwargs):
    schema = schema_of(type(machine.state))
    data, keys = schema.methods[name].encode(args, kwargs)
    header = Header(BEGAN_MS + round(1000 * at_s), bytes(16), keys, False, schema.signatures([data]), version=version)
    (outcome,) = cbor2.loads(ObjectMachine.apply(machine, command_of([data], header)))
    return result_for(schema.methods[name], schema.codec, outcome)


def reloaded(machine, cls=Shop):
    (copy := SortingMachine(cls)).load(machine.save())
    return copy


ROW = bytes.fromhex("01a3185d3a601b6c31c01bc9b71e17f6191440b227c31ef7006586deb0d8fd9960874890f35d01")
SNAPSHOT = [
    bytes.fromhex(
        "840481a66470617468606a6d6967726174696f6e73006a61747472696275746573816472756e7367696e697469616ca16472756e7364"
        "6469637466756e75736564806a756e6465636c6172656480b36e4865616465722e74696d655f6d73818163696e746b4865616465722e"
        "7365656481816562797465736b4865616465722e6b6579738182608181656279746573704865616465722e69735f6c65676163798181"
        "64626f6f6c714865616465722e7369676e61747572657381836081816373747281816562797465736c4865616465722e6d61726b7381"
        "8360818163737472818163737472774865616465722e69676e6f7265735f7761726e696e6773818164626f6f6c6e4865616465722e76"
        "657273696f6e818163696e746b4865616465722e736974658181637374726a526571756573742e696481816562797465737152657175"
        "6573742e617267756d656e747381816562797465736a576973682e736561747381826373657481816373747269576973682e6e6f7465"
        "8181637374726d2e6d616368696e655f6e616d6580712e736e617073686f745f76657273696f6e80772e6c6f6164735f736e61707368"
        "6f745f76657273696f6e80652e72756e7381836464696374818163737472818163696e74672b706172736564406b2b6d696772617469"
        "6f6e73a160c783657475706c658080a465636c6f636b8200a241611b000001a3185c500051001b6c31c01bc9b71e17f6191440b227c3"
        "1b000001a3185c5000697265766973696f6e73a26873776974636865730068696e5f666f726365a06f72657175657374735f64696765"
        "7374c2582601a3185d3a601b6c31c01bc9b71e17f6191440b227c31ef7006586deb0d8fd9960874890f35d6872657175657374738158"
        "2701a3185d3a601b6c31c01bc9b71e17f6191440b227c31ef7006586deb0d8fd9960874890f35d01"
    ),
    bytes.fromhex("a1616101"),
]
PINNED = "a", "ann", UUID(int=7), {"wish": Wish({"A1", "B2"}), (1, 2): 1.5}


def test_once_writes_the_row_of_cluster_version_14():
    call(machine := SortingMachine(Shop), "buy", *PINNED)
    assert machine.requests.save() == [ROW]


def test_once_finds_its_request_in_a_snapshot_of_cluster_version_14():
    (machine := SortingMachine(Shop)).load(SNAPSHOT)
    assert call(machine, "buy", *PINNED, at_s=59.999) == 1
    assert call(machine, "buy", *PINNED, at_s=60) == 2


def test_once_runs_every_call_of_cluster_version_13_as_its_release_did():
    machine = SortingMachine(Shop)
    assert [call(machine, "buy", "a", "ann", "k", version=13) for _ in range(2)] == [1, 2]
    assert not machine.requests and not machine.clock.is_used


@pytest.mark.parametrize(
    "first, second",
    [
        ({"wish": {"a": 1, "b": 2}}, {"wish": {"b": 2, "a": 1}}),
        ({"wish": {0, 8, 16}}, {"wish": {16, 8, 0}}),
        ({"wish": {(0,): 1, (1,): 2}}, {"wish": {(1,): 2, (0,): 1}}),
        ({}, {"count": 1, "wish": None}),
        ({"count": 10**5000}, {"count": 10**5000}),
    ],
    ids=["dict", "set", "dict of tuples", "defaults", "huge"],
)
def test_once_takes_equal_arguments_in_another_form_for_a_repeat(first, second):
    machine = SortingMachine(Shop)
    assert [call(machine, "buy", "a", "ann", "k", **each) for each in (first, second)] == [1, 1]


@pytest.mark.parametrize(
    "first, second",
    [([1, 2], [2, 1]), (Wish(set()), Wish(set(), "x")), (None, 0), ("plumless", "buckeroo")],  # these share a CRC-32
)
def test_once_refuses_other_arguments(first, second):
    call(machine := SortingMachine(Shop), "buy", "a", "ann", "k", first)
    with pytest.raises(epaxos.Refused, match="this user and key and other arguments"):
        call(machine, "buy", "a", "ann", "k", second)
    assert machine.state.runs == {"a": 1}


def test_once_tells_requests_apart_and_runs_those_without_a_key():
    machine = SortingMachine(Shop)
    long = "x" * 300
    requests = [("a b", "c"), ("a", "b c"), ("c", "a b"), ("u", 0), ("u", "0"), ("u", long + "1"), ("u", long + "2")]
    requests += [("u", None), ("u", ""), ("u", b""), ("", "k")] * 2
    assert [call(machine, "buy", "a", *each) for each in requests] == [*range(1, len(requests) + 1)]
    with pytest.raises(TypeError, match="`once` names key, so it is a str, bytes, int, UUID or None, not float"):
        call(machine, "buy", "a", "u", 1.5)


@pytest.mark.parametrize("default", [UUID(int=7), HTTPMethod.POST, "x" * 100], ids=["UUID", "enum", "long"])
def test_once_counts_a_default_that_the_signature_in_the_log_lacks(default):
    class Tenants(Shop):
        @epaxos.writes("key", once=("tenant", "key"), keep_s=60)
        def sell(self, key, tenant=default):
            return self.buy("a", "ann", key)

    machine = SortingMachine(Tenants)
    assert [call(machine, "sell", *each) for each in (["k"], ["k"], ["k", default], ["k", "other"])] == [1, 1, 1, 2]


def test_once_runs_each_call_that_leaves_an_empty_default_out():
    class Loose(Shop):
        @epaxos.writes(once="key", keep_s=60)
        def sell(self, seat="a", key: str = None, /):  # noqa: RUF013  # as people write it
            return self.buy(seat, "ann", key)

    machine = SortingMachine(Loose)
    assert [call(machine, "sell", *each) for each in (["a"], ["a"], [])] == [1, 2, 3]


def test_once_removes_rows_only_in_a_write_of_the_whole_state():
    """Another replica may yet run a repeat that was proposed before the end."""
    call(machine := SortingMachine(Shop), "buy", "a", "ann", "k")
    call(machine, "buy", "b", "bob", "k", at_s=61)
    assert call(machine, "buy", "a", "ann", "k", at_s=59) == 1
    call(machine, "nothing", at_s=0)
    assert len(machine.requests) == 1
    assert call(machine, "buy", "a", "ann", "k", at_s=59) == 2, "its time is after that of the write"


def test_sweep_removes_the_same_bounded_rows_with_and_without_a_restart():
    def add(number, now_ms):
        requests.outcome_of(Request(number.to_bytes(16), bytes(16)), now_ms, 10, lambda: b"\x01")

    assert SWEEP_MAX > 2 * CLOCK_KEYS_MAX
    requests = Requests()
    add(0, 0)
    for number in range(SWEEP_MAX + 2):
        add(number, 10)
    restarted = Requests(reversed(requests.save()))
    for each in requests, restarted:
        each.sweep(20)
    assert len(requests) == 2 and sorted(requests.save()) == sorted(restarted.save())
    assert requests.digest == restarted.digest == Requests(requests.save()).digest


def test_snapshots_compare_the_requests_but_not_their_outcomes():
    def digest(row):
        (machine := SortingMachine(Shop)).requests = Requests([row])
        return machine.frozen_view().digest()

    assert digest(ROW) == digest(ROW[:38] + b"\x02")
    assert all(digest(ROW) != digest(ROW[:at] + b"\xff" + ROW[at + 1 :]) for at in (5, 6, 37))


FIRST = """
from dataclasses import dataclass
import pydantic, epaxos
class Wish(pydantic.BaseModel):
    seat: str
@dataclass
class Receipt:
    number: int
    old: str = ""
class Shop(epaxos.Replicated):
    def __init__(self):
        self.runs = 0
    @epaxos.writes(once=("tenant", "key"), keep_s=3600)
    def hold(self, key: str, wish: Wish, tenant: str = "main") -> Receipt:
        self.runs += 1
        return Receipt(self.runs, "used")
"""


def test_once_gives_the_first_result_after_a_deploy():
    first = module_of(FIRST)
    call(machine := SortingMachine(first.Shop), "hold", "k", first.Wish(seat="A1"))
    edits = "seat: str", "seat: str\n    price: int = 0", "wish: Wish", "wish: Wish, note: str = ''", "old:", "new:"
    second = module_of(edited(FIRST, edits))
    machine = reloaded(machine, second.Shop)
    assert call(machine, "hold", "k", second.Wish(seat="A1", price=0), "", "main") == second.Receipt(1)
    third = module_of(edited(FIRST, ("Receipt", "Ticket")))
    machine = reloaded(machine, third.Shop)
    with pytest.raises(epaxos.Unknown, match="no class Receipt") as caught:
        call(machine, "hold", "k", third.Wish(seat="A1"))
    assert caught.value.result.number == machine.state.runs == 1


@pytest.mark.parametrize(
    "options",
    [{"once": "key"}, {"keep_s": 5}, {"once": "key", "keep_s": 0.5}, {"once": "key", "keep_s": float("inf")}],
)
def test_writes_needs_once_and_keep_s_together(options):
    with pytest.raises(TypeError, match="come together"):
        epaxos.writes(**options)


def test_writes_refuses_once_for_a_name_that_is_not_a_parameter():
    with pytest.raises(TypeError, match="no parameter 'id': `once` names some of"):
        epaxos.writes(once="id", keep_s=5)(lambda self, key: None)


def test_check_replicated_passes_a_method_with_keys_and_once():
    check_replicated(Shop, lambda shop, rng: shop.buy(rng.choice("abc"), "ann", rng.choice("klmn")), count=40)
