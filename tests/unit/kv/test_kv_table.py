"""The table of the key-value machine, in both versions: a dictionary that can be frozen."""

import importlib
import importlib.util
import sys
from collections.abc import Callable, Iterator
from itertools import chain, islice
from pathlib import Path
from random import Random
from typing import Any

import pytest

from epaxos.kv.keyspace.table import PyTable
from tests.support.kv import Machine, ask, both as machines
from tests.support.kv_tables import Tables, both as with_ends

VERSIONS = [pytest.param(PyTable, id="pure")]
if importlib.util.find_spec("epaxos._ext.kv"):
    VERSIONS.append(pytest.param(importlib.import_module("epaxos._ext.kv").Table, id="compiled"))
both = pytest.mark.parametrize("make", VERSIONS)
only_compiled = pytest.mark.parametrize("make", VERSIONS[1:])
Make = Callable[[], Any]


@both
@pytest.mark.parametrize("keys", [6, 60, 5_000])
def test_it_does_what_a_dictionary_does(make: Make, keys: int) -> None:
    rng = Random(keys)
    table, model = make(), dict[bytes, bytes]()
    for _ in range(20_000):
        key = b"%d" % rng.randrange(keys)
        draw = rng.random()
        if draw < 0.55:
            table[key] = model[key] = b"%d" % rng.randrange(1_000)
        elif draw < 0.8:
            assert table.pop(key, None) == model.pop(key, None)
        elif draw < 0.9:
            assert table.get(key) == model.get(key)
            assert (key in table) == (key in model)
        elif draw < 0.999:
            assert len(table) == len(model)
        else:
            assert list(table.items()) == list(model.items())
            if draw > 0.9997:
                table.clear()
                model.clear()
    assert list(table) == list(model)
    assert all(table[key] == value for key, value in model.items())


@both
@pytest.mark.parametrize("keys", [6, 60, 5_000])
def test_a_view_is_of_its_moment(make: Make, keys: int) -> None:
    rng = Random(keys)
    table, model = make(), dict[bytes, bytes]()
    wanted = dict[bytes, bytes]()
    walk, walked = iter(table.freeze()), 0
    for _ in range(50_000):
        key = b"%d" % rng.randrange(keys)
        draw = rng.random()
        if draw < 0.4:
            table[key] = model[key] = b"%d" % rng.randrange(1_000)
        elif draw < 0.6:
            assert table.pop(key, None) == model.pop(key, None)
        elif draw < 0.9998:
            found = next(walk, None)
            if found is not None:
                assert wanted.pop(found[0]) == found[1]
                continue
            assert not wanted
            walk, wanted = iter(table.freeze()), model.copy()
            walked += 1
        else:
            table.clear()
            model.clear()
    assert walked > 3
    assert list(table.items()) == list(model.items())


@with_ends
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.thorough
def test_it_is_whole_at_every_step_of_its_growth(make: Callable[[], Tables], seed: int) -> None:
    rng = Random(seed)
    values, ends = make()
    model, model_ends, keys = dict[bytes, bytes](), dict[bytes, int](), list[bytes]()
    walk: Iterator[tuple[bytes, bytes | int]] = iter(())
    wanted, found, walked, made = list[Any](), list[Any](), 0, 0
    for size in (300, 20_000, 6_000, 12_000, 50, 3_000, 0):
        growth = 0.8 if size > len(model) else 0.2
        while len(model) != size:
            if not keys or rng.random() < growth:
                made += 1
                key = b"%d" % made
                keys.append(key)
                values[key] = model[key] = b"%d" % (made % 1_000)
                if made % 4 == 0:
                    ends[key] = model_ends[key] = rng.randrange(100_000)
            else:
                at = int(rng.random() * len(keys))
                keys[at], keys[-1] = keys[-1], keys[at]
                key = keys.pop()
                assert values.pop(key, None) == model.pop(key)
                ends.pop(key, None)
                model_ends.pop(key, None)
            other = b"%d" % (rng.random() * made)
            assert (values.get(other), ends.get(other)) == (model.get(other), model_ends.get(other))
            if wanted:
                found += islice(walk, 3)
                if len(found) == len(wanted):
                    assert next(walk, None) is None
                    assert set(found) == set(wanted)
                    wanted, found, walked = [], [], walked + 1
            elif made % 1_000 == 0:
                wanted = [*model.items(), *model_ends.items()]
                walk = chain(values.freeze(), ends.freeze())
        assert list(values.items()) == list(model.items())
        assert dict(ends.items()) == model_ends
        assert set(ends.due(10**6, 0, 1, made)) == set(model_ends)
    assert walked > 5


@only_compiled
def test_the_memory_of_removed_keys_goes_back_to_the_system(make: Make) -> None:
    def pages() -> int:
        return int(Path("/proc/self/statm").read_text().split()[1])

    table, before = make(), pages()
    for at in range(300_000):
        table[b"%d" % at] = b"value"
    full = pages()
    for at in range(300_000):
        del table[b"%d" % at]
    assert pages() - before < (full - before) / 5


@both
def test_a_view_of_new_keys_that_come_and_go_stays_small(make: Make) -> None:
    table = make()
    table[b"old"] = b"value"
    view = table.freeze()
    before = sys.getallocatedblocks()
    for at in range(50_000):
        table[b"%d" % at] = b"value"
        table[b"%d" % at] = b"other"
        del table[b"%d" % at]
    assert sys.getallocatedblocks() < before + 1_000
    assert list(view) == [(b"old", b"value")]


@both
def test_a_key_that_is_not_there_is_an_error(make: Make) -> None:
    table = make()
    with pytest.raises(KeyError, match="lost"):
        table[b"lost"]
    with pytest.raises(KeyError, match="lost"):
        del table[b"lost"]


@both
def test_it_holds_its_values_and_lets_them_go(make: Make) -> None:
    table, value = make(), bytes(50)
    before = sys.getrefcount(value)
    for _ in range(3):
        table[b"a"] = value
    table[b"b"] = value
    assert sys.getrefcount(value) == before + 2
    del table[b"a"]
    table[b"b"] = b"other"
    assert sys.getrefcount(value) == before
    table[b"b"] = value
    del table
    assert sys.getrefcount(value) == before


@both
def test_a_value_that_looks_at_the_table_as_it_goes_finds_it_whole(make: Make) -> None:
    table, found = make(), list[Any]()

    class Last:
        def __del__(self) -> None:
            found.append((len(table), b"a" in table, list(table)))
            table[b"new"] = b"value"

    table[b"a"] = Last()
    table.clear()
    table[b"new"] = Last()
    table[b"new"] = b"other"
    table[b"b"] = Last()
    del table[b"b"]
    assert found == [(0, False, []), (1, False, [b"new"]), (1, False, [b"new"])]
    assert list(table.items()) == [(b"new", b"value")]


@only_compiled
def test_a_table_that_shrinks_while_it_is_walked_ends_the_walk(make: Make) -> None:
    table = make()
    table.update({b"%d" % number: b"value" for number in range(100_000)})
    walks = [iter(table), table.items()]
    for walk in walks:
        next(walk)
    table.clear()
    assert [list(walk) for walk in walks] == [[], []]


@machines
def test_a_string_that_was_handed_out_is_never_written_over(machine: Machine) -> None:
    kv = machine()
    ask(kv, "set key first")
    held = kv.get(b"key")
    ask(kv, "set key other")
    assert (held, kv.get(b"key")) == (b"first", b"other")
    assert {kv.get(b"key"): 1}[b"other"] == 1
    ask(kv, "set key third")
    assert {kv.get(b"key"): 1} == {b"third": 1}
