"""Snapshots of replicated objects, as the same class and as a changed one loads them."""

import enum
import functools
import re
import threading
from collections.abc import Mapping, Sequence
from dataclasses import field, make_dataclass
from types import SimpleNamespace
from typing import Any

import pytest

import epaxos
from epaxos.objects.state import ObjectState
from epaxos.testing import MachineFault, check_replicated, check_upgrade


class Base(epaxos.Replicated):
    @epaxos.writes
    def nothing(self): ...


def release(*types, options=None, **initial):
    """Return a class whose `__init__` assigns what these functions return."""
    body = {"__init__": lambda self: vars(self).update({name: make() for name, make in initial.items()})}
    return type("App", (Base,), body | {each.__name__: each for each in types}, **options or {})


def frozen(cls, *, is_legacy=False, **attributes):
    state = ObjectState(cls)
    state.is_legacy = is_legacy
    vars(state.object).update(attributes)
    return state.freeze()


def loaded(cls, snapshot):
    (state := ObjectState(cls)).load(snapshot)
    return vars(state.object)


def compared(snapshot):
    return snapshot.layout, snapshot.digest() if snapshot.layout else list(snapshot)


BOTH_FORMATS = pytest.mark.parametrize("is_legacy", [False, True])
OLD = release(balances=dict)


@BOTH_FORMATS
def test_a_renamed_attribute_is_refused_until_the_class_declares_it(is_legacy):
    snapshot = frozen(OLD, is_legacy=is_legacy, balances={"ann": 500})
    with pytest.raises(epaxos.MachineError, match=r"App has no attribute 'balances'.*Nothing is lost.*stored_as"):
        loaded(release(_balances=dict), snapshot)
    new = release(_balances=dict, options={"stored_as": {"_balances": "balances"}})
    assert loaded(new, snapshot) == {"_balances": {"ann": 500}}
    later = frozen(new, is_legacy=is_legacy, _balances={"ann": 500})
    assert loaded(OLD, later) == {"balances": {"ann": 500}}
    assert compared(later) == compared(frozen(OLD, is_legacy=is_legacy, balances={"ann": 500}))


def test_an_earlier_class_loads_a_snapshot_until_an_addition_is_used():
    mode = enum.Enum("Mode", "ON OFF")
    new = release(mode, balances=dict, modes=lambda: [mode.ON])
    assert loaded(new, frozen(OLD, balances={"ann": 1})) == {"balances": {"ann": 1}, "modes": [mode.ON]}
    assert loaded(OLD, frozen(new, balances={"ann": 1})) == {"balances": {"ann": 1}}
    with pytest.raises(epaxos.MachineError, match="no attribute 'modes'"):
        loaded(OLD, frozen(new, modes=[mode.OFF]))


def test_only_classes_whose_equal_states_have_equal_digests_have_one_layout():
    def layout(*fields, members="A", **options):
        kinds = make_dataclass("Row", fields), enum.Enum("Mode", members)
        return frozen(release(*kinds, rows=list, **options), rows=[kinds[0](*range(len(fields)))]).layout

    assert layout("a", "b") == layout("b", "a", members="B A")
    defaults = [layout(("a", int, field(default=number))) for number in (0, 1)]
    others = [layout("a"), layout("a", "b"), layout("a", more=int), layout("a", options={"migrations": [print]})]
    assert len({0, *defaults, *others}) == 7


def test_a_record_that_only_shares_the_module_is_not_part_of_the_layout():
    sites = [make_dataclass("Settings", [("site", str, field(default=site))]) for site in ("CA", "VA")]
    assert len({frozen(release(each, rows=list)).layout for each in sites}) == 1


@BOTH_FORMATS
def test_a_value_that_does_not_fit_is_named_with_its_attribute(is_legacy):
    mode, row = enum.Enum("Mode", "ON OFF"), make_dataclass("Row", ["a"])
    snapshot = list(frozen(release(mode, row, rows=list), is_legacy=is_legacy, rows=[row(mode.OFF)]))
    for kinds, text in [
        ((mode,), "has no class Row"),
        ((enum.Enum("Mode", "ON"), row), "Mode has no member"),
        ((mode, make_dataclass("Row", ["b"])), "Row has no field 'a'"),
        ((mode, make_dataclass("Row", ["a", "b"])), "stored values lack Row.b"),
    ]:
        with pytest.raises(epaxos.MachineError, match=f"App.rows: .*{text}"):
            loaded(release(*kinds, rows=list), snapshot)


def test_an_attribute_of_another_type_is_refused():
    with pytest.raises(epaxos.MachineError, match=r"App\.balances is a list, and a dict in the snapshot"):
        loaded(release(balances=list), frozen(OLD, balances={"ann": 1}))
    assert loaded(OLD, frozen(OLD, balances=[1])) == {"balances": [1]}, "a method may assign another type"


def test_a_field_whose_annotation_has_changed_must_fit_it():
    def rows(hint, **options):
        row = make_dataclass("Row", [("due", hint), ("sloppy", int)])
        return row, release(row, rows=list, options=options)

    def to_numbers(state):
        for each in state["rows"]:
            each.due = int(each.due)

    row, old = rows(str)
    snapshot = frozen(old, rows=[row("5", None)])
    with pytest.raises(epaxos.MachineError, match=r"App\.rows: Row\.due is int, and str in the snapshot"):
        loaded(rows(int)[1], snapshot)
    assert loaded(rows(int | str)[1], snapshot)["rows"][0].due == "5"
    assert loaded(rows(int, migrations=[to_numbers])[1], snapshot)["rows"][0].due == 5


@pytest.mark.parametrize(
    ("before", "now", "value", "fits"),
    [
        (list[str], list[int], ["1"], False),
        (list[str], list[int], [], True),
        (list[str], list[str | None], ["1"], True),
        (list[str], Sequence[int], ["1"], False),
        (list[int], list[float], [1, True], True),
        (list[int], list[bytes], ["it never did fit"], True),
        (Any, list[int], ["1"], False),
        (dict[str, int], Mapping[int, int], {"a": 1}, False),
        (dict[str, set[int]], dict[str, set[str]], {"a": {1}}, False),
        (tuple[str, int], tuple[int, str], ("a", 1), False),
        (tuple[int, int], tuple[int, ...], (1, 2), True),
        (tuple[int, ...], tuple[int], (1, 2), False),
        (str | None, int | None, "a", False),
    ],
)
def test_the_items_of_a_value_must_fit_a_changed_annotation(before, now, value, fits):
    def in_attribute(hint):
        return type("App", (release(held=lambda: None),), {"__annotations__": {"held": hint}}), value

    def in_field(hint):
        row = make_dataclass("Row", [("held", hint)])
        return release(row, held=lambda: None), row(value)

    for declared in in_attribute, in_field:
        old, held = declared(before)
        if fits:
            loaded(declared(now)[0], frozen(old, held=held))
        else:
            with pytest.raises(epaxos.MachineError, match=r"\.held is .* in the snapshot"):
                loaded(declared(now)[0], frozen(old, held=held))


models = SimpleNamespace(Note=make_dataclass("Note", ["text"]))


def test_the_annotations_in_init_count():
    class Texts(Base):
        def __init__(self):
            self.notes: list[str] = []
            self.other: Undefined = None  # noqa: F821

    class Notes(Base, stored_as={"_notes": "notes"}):
        def __init__(self):
            self._notes: list[models.Note] = []
            self.other = None

    def to_notes(state):
        state["notes"] = [models.Note(text) for text in state["notes"]]

    snapshot = list(frozen(Texts, notes=["a"]))
    with pytest.raises(epaxos.MachineError, match=r"Notes._notes is list\[Note\], and list\[str\] in the snapshot"):
        loaded(Notes, snapshot)

    class Migrated(Notes, migrations=[to_notes]): ...

    assert loaded(Migrated, frozen(Texts, notes=["a"]))["_notes"] == [models.Note("a")]


@BOTH_FORMATS
def test_a_class_loads_attributes_that_its_init_does_not_assign(is_legacy):
    assert loaded(OLD, frozen(OLD, is_legacy=is_legacy, by_setattr=1)) == {"balances": {}, "by_setattr": 1}


def test_an_attribute_that_only_a_method_assigns_cannot_be_renamed_silently():
    class Before(Base):
        count = 0

        def use(self, other):
            self.late = other.elsewhere = 1
            self.count += 1

    class After(Base):
        def use(self, other):
            self.later = other.late = other.count = 1

    for name in "late", "count":
        assert loaded(Before, frozen(Before, **{name: 1})) == {name: 1}
        with pytest.raises(epaxos.MachineError, match=f"no attribute '{name}'"):
            loaded(After, frozen(Before, **{name: 1}))


def test_a_deleted_attribute_stays_deleted():
    state = ObjectState(OLD)
    state.is_legacy = False
    del state.object.balances
    assert loaded(OLD, state.freeze()) == {}


# -------------------------------------------------------------------------------------------------------- migrations


def to_cents(state):
    state["cents"] = {name: 100 * euros for name, euros in state.pop("balances").items()}


def add_total(state):
    state["total"] = sum(state["cents"].values())


@BOTH_FORMATS
def test_each_migration_runs_once_and_an_earlier_class_refuses_its_result(is_legacy):
    second = release(cents=dict, options={"migrations": [to_cents]})
    third = release(cents=dict, total=int, options={"migrations": [to_cents, add_total]})
    assert loaded(third, frozen(OLD, is_legacy=is_legacy, balances={"ann": 5})) == {"cents": {"ann": 500}, "total": 500}
    assert loaded(third, frozen(second, is_legacy=is_legacy, cents={"ann": 5})) == {"cents": {"ann": 5}, "total": 5}
    with pytest.raises(epaxos.MachineError, match=r"has had migration 2 of App.*has 1\. Nothing is lost"):
        loaded(second, frozen(third, is_legacy=is_legacy))


def test_a_migration_reads_the_values_that_do_not_fit():
    mode, old_row = enum.Enum("Mode", "ON OFF"), make_dataclass("Row", ["mode", ("note", str, "")])
    new_row = make_dataclass("Row", ["mode"])

    def to_text(state):
        state["rows"] = [new_row(row.mode.name + row.note) for row in state["rows"]]

    snapshot = frozen(release(mode, old_row, rows=list), rows=[old_row(mode.ON), old_row(mode.OFF, "!")])
    new = release(new_row, rows=list, options={"migrations": [to_text]})
    assert loaded(new, snapshot) == {"rows": [new_row("ON"), new_row("OFF!")]}


@pytest.mark.parametrize(
    ("migration", "text"),
    [
        (add_total, r"migration 1 of App, add_total, raised KeyError\('cents'\). Nothing is lost"),
        (lambda state: {"cents": {}}, "returned a value instead of changing its argument"),
        (lambda state: state.update(cents={}), "no attribute 'balances' after the migrations"),
        (lambda state: state.update(cents=[state.pop("balances"), print]), "App.cents: .* cannot be replicated"),
    ],
)
def test_a_faulty_migration_is_named(migration, text):
    with pytest.raises(epaxos.MachineError, match=text):
        loaded(release(cents=dict, options={"migrations": [migration]}), frozen(OLD, balances={"ann": 5}))


# ------------------------------------------------------------------------------------------------------------ options


class Cached(Base, transient=["cache", "lock"]):
    def __init__(self, cache, limits):
        self.cache, self.lock, self.limits = cache, threading.Lock(), limits


def test_a_transient_attribute_is_the_argument_and_the_state_a_copy_of_it():
    cache, limits = {"hot": 1}, {"ann": 1}
    make = functools.partial(Cached, cache, limits)
    state = ObjectState(make)
    state.object.limits["bob"] = 2
    assert limits == {"ann": 1}, "the next instance would begin with another state"
    copy = epaxos.state_of(make, state.freeze())
    assert copy.cache is cache and copy.limits == {"ann": 1, "bob": 2}
    assert compared(frozen(make)) == compared(frozen(lambda: Cached({}, limits)))
    assert compared(frozen(make))[1] != compared(frozen(lambda: Cached({}, {})))[1]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"transient": "a"}, "a list of names"),
        ({"transient": ["c"]}, "assigns no such attribute"),
        ({"stored_as": {"old": "a"}}, "maps the present name to the first one"),
        ({"stored_as": {"a": "b"}}, "stored under one name"),
        ({"stored_as": {"Row.x": "y"}}, "two names that are stored as 'y'"),
        ({"stored_as": {"a": 1}}, "maps names to names"),
        ({"converters": {range: str}}, "a pair of functions"),
        ({"converters": {int: (str, int)}}, "other than scalars"),
        ({"migrations": ["to_cents"]}, "a list of functions"),
        ({"migration": []}, "keyword argument"),
    ],
)
def test_a_wrong_option_fails_before_any_data_is_opened(options, text):
    with pytest.raises(TypeError, match=text):
        cls = release(make_dataclass("Row", ["x", "y"]), a=int, b=int, options=options)
        epaxos.replicate(cls, "cluster.toml", "CA", data="ca")


# ----------------------------------------------------------------------------------------------------- nested objects


def test_a_nested_object_has_its_own_options():
    cents = release(cents=dict, options={"migrations": [to_cents]})
    old, new = release(bank=OLD), release(_bank=cents, spare=OLD, options={"stored_as": {"_bank": "bank"}})
    state = ObjectState(old)
    state.object.bank.balances["ann"] = 5
    assert vars(loaded(new, state.freeze())["_bank"]) == {"cents": {"ann": 500}}
    assert loaded(release(), frozen(old)) == {}, "it is unused"
    with pytest.raises(epaxos.MachineError, match="no attribute 'bank'"):
        loaded(release(), state.freeze())
    with pytest.raises(epaxos.MachineError, match=r"App\.bank is a App, and a dict"):
        loaded(old, frozen(release(bank=dict), is_legacy=True, bank={"ann": 5}))


def test_a_nested_object_in_two_places_is_refused():
    one = OLD()
    with pytest.raises(TypeError, match="one App is in two places, a and b"):
        ObjectState(release(a=lambda: one, b=lambda: one))
    with pytest.raises(TypeError, match=r"App\.b: App cannot be replicated: .* only one"):
        frozen(release(a=OLD, b=OLD), a=one, b=one)


# ------------------------------------------------------------------------------------------------------- the test kit


class Euros(epaxos.Replicated):
    machine_name = "bank"

    def __init__(self):
        self.balances = {}

    @epaxos.writes("name")
    def add(self, name, euros):
        self.balances[name] = self.balances.get(name, 0) + euros

    @epaxos.reads
    def everything(self):
        return self.balances, set(self.balances)


class Cents(Euros, migrations=[to_cents]):
    def __init__(self):
        self.cents = {}

    @epaxos.writes("name")
    def add(self, name, euros):
        self.cents[name] = self.cents.get(name, 0) + 100 * euros

    @epaxos.reads
    def everything(self):
        return {name: cents // 100 for name, cents in self.cents.items()}, set(self.cents)


class Counting(Euros):
    def __init__(self):
        self.balances, self.calls = {}, 0

    @epaxos.writes("name")
    def add(self, name, euros):
        self.calls += 1
        super().add(name, euros)


def migrating(listed, of_base=""):
    """Return a class whose migrations are named by these letters. Each appends its name to the attribute `ran`."""

    def named(name):
        def migration(state):
            state["ran"] += name

        migration.__name__ = name
        return migration

    base = release(ran=str, options={"migrations": map(named, of_base)})
    return type("App", (base,), {}, migrations=map(named, listed))


@pytest.mark.parametrize(
    ("old", "new", "of_base"), [("a", "b", "a"), ("a", "bc", "a"), ("a", "a", "b"), ("a", "ba", ""), ("ab", "bc", "")]
)
def test_migrations_that_would_be_skipped_or_repeated_are_refused(old, new, of_base):
    with pytest.raises(epaxos.MachineError, match="migrations of App move or omit"):
        loaded(migrating(new, of_base), frozen(migrating(old)))
    assert loaded(migrating(new, of_base), frozen(migrating(new, of_base))) == {"ran": ""}


@pytest.mark.parametrize(
    ("old", "new", "of_base"), [("a", "ab", "a"), ("a", "xb", ""), ("a", "aa", ""), ("aa", "xab", ""), ("", "b", "a")]
)
def test_migrations_may_be_renamed_and_appended(old, new, of_base):
    assert loaded(migrating(new, of_base), frozen(migrating(old))) == {"ran": new[-1]}


def use_bank(bank, rng):
    bank.add(rng.choice("abcdef"), rng.randrange(10))
    bank.everything()


def test_the_kit_passes_a_correct_upgrade():
    check_upgrade(Euros, Cents, use_bank, count=20)


@pytest.mark.parametrize(
    ("base", "body", "options", "text"),
    [
        (Cents, {}, {"migrations": []}, "cannot start from a snapshot after 2 calls.*no attribute 'balances'"),
        (
            Cents,
            {},
            {"migrations": [lambda state: state.update(cents=state.pop("balances"))]},
            r"everything\(\) is answ",
        ),
        (Euros, {"machine_name": ""}, {}, "machine_name = 'bank'"),
    ],
)
def test_the_kit_finds_a_faulty_upgrade(base, body, options, text):
    with pytest.raises(MachineFault, match=text):
        check_upgrade(Euros, type("New", (base,), body, **options), use_bank, count=20)


def test_the_examples_of_the_manual_work(repository):
    names = {"epaxos": epaxos, "__name__": "manual"}

    def blocks(page):
        return re.findall(r"(?s)```python\n(.*?)```", (repository / "docs" / page).read_text(encoding="utf-8"))

    for block in blocks("how-to/replicate-an-object.md")[:1] + blocks("how-to/deploy-changed-code.md")[:2]:
        exec(block, names)
    exec(*blocks("reference/values.md"), names)
    check_replicated(names["make"], lambda files, rng: files.add(names["PurePosixPath"](rng.choice("ab"))), count=3)


@pytest.mark.parametrize("keys", [(), ("job",)])
def test_the_kit_allows_a_dict_as_a_queue_only_if_its_inserts_conflict(keys):
    class Queue(Euros):
        @epaxos.writes(*keys)
        def put(self, job):
            self.balances[job] = True

        @epaxos.writes
        def take(self):
            return next(((job, self.balances.pop(job)) for job in self.balances), None)

    def calls(queue, rng):
        queue.put(rng.choice("abcdef")) if rng.random() < 0.7 else queue.take()
        queue.everything()

    if keys:
        with pytest.raises(MachineFault, match=r"(?s)order: take\(\) is answered.*order of a dict"):
            check_replicated(Queue, calls, count=40)
    else:
        check_replicated(Queue, calls, count=40)
