"""`check_machine` with the hook `reads`: it finds each kind of wrong function, and blames no right one."""

import decimal
import itertools
import json
import random
import uuid
from collections import defaultdict
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

import epaxos
from epaxos.testing import MachineFault, check_machine

NAMES = "ann", "bob", "cid"
CHANCE = random.Random(0)
COLOURS = ["red", "green"]


class Cart:
    __slots__ = ("count",)

    def __init__(self, count):
        self.count = count


@dataclass
class Receipt:
    items: object


class Shop(epaxos.StateMachine):
    """A command adds an item for a customer. `lists` and `carts` change in place, and `last` is replaced."""

    def __init__(self):
        self.load([b"{}"])

    def apply(self, command):
        name, item = command.decode().split()
        self.lists[name].append(item)
        self.carts[name].count += 1
        self.last[name] = [item]
        return self.greeting

    def save(self):
        return [json.dumps(self.lists, sort_keys=True).encode()]

    def load(self, chunks):
        self.lists = defaultdict(list, json.loads(b"".join(chunks)))
        self.carts = {name: Cart(len(self.lists.get(name, ()))) for name in NAMES}
        self.last = {name: items[-1:] for name, items in self.lists.items()}
        self.greeting = b"thanks"


def commands(rng):
    name = rng.choice(NAMES)
    return f"{name} {rng.randrange(9)}".encode(), [], [name.encode()]


def check(*functions, has_key=True, **options):
    def reads(rng):
        name = rng.choice(NAMES)
        return partial(rng.choice(functions), name), [name.encode()] if has_key else []

    return check_machine(lambda: Shop(), commands, reads=reads, **options)


def items(name, shop):
    return list(shop.lists.get(name, ()))


def empties_a_long_list(name, shop):
    if len(shop.lists.get(name, ())) > 10:
        shop.lists[name].clear()


def rounds(name, shop):
    decimal.getcontext().prec = 2
    return decimal.Decimal(len(items(name, shop))) / 7


WRONG = [
    (lambda name, shop: len(shop.lists[name]), "changed the state"),
    (lambda name, shop: map(len, map(shop.lists.__getitem__, [name])), "changed the state"),
    (empties_a_long_list, r"empties_a_long_list \(reads \[b'\w+'\]\) changed the state"),
    (lambda name, shop: setattr(shop, "greeting", b"bye"), "with reads between the commands, b'bye'"),
    (lambda name, shop: Receipt(shop.last.get(name)), "a live list"),
    (lambda name, shop: {"receipt": Receipt(shop.lists.get(name))}, "a live list"),
    (lambda name, shop: shop.carts[name], r"a live part .* Cart\(count=\d+\)"),
    (lambda name, shop: map(int, shop.lists.get(name, ())), "a live part"),
    (lambda name, shop: shop.lists.keys(), "a live part"),
    (lambda name, shop: iter(shop.lists), "a live part .*RuntimeError"),
    (lambda name, shop: (item for item in items(name, shop)), "must return its result at once"),
    (lambda name, shop: items("bob", shop), "a key that it does not name"),
    (lambda name, shop: len(shop.lists), "a key that it does not name"),
    (lambda name, shop: Cart(shop.carts["cid"].count), "a key that it does not name"),
    (lambda name, shop: shop.last["ann"][0] and name, "a key that it does not name"),
]
RIGHT = [
    lambda name, shop: shop.lists.get(name),
    items,
    rounds,
    lambda name, shop: shop.last[name][0],
    lambda name, shop: reversed(items(name, shop)),
    lambda name, shop: {name: deepcopy(shop.carts[name])}.values(),
    lambda name, shop: Receipt(items(name, shop)),
    lambda name, shop: (COLOURS, Path(name), float("nan"), object(), Shop, len),
    lambda name, shop: (items(name, shop), uuid.uuid4()),
    lambda name, shop: CHANCE.random() < 0.5,
    lambda name, shop: CHANCE.random() < 0.02,
]


@pytest.mark.parametrize(("function", "finding"), WRONG)
def test_check_machine_finds_a_wrong_function_among_right_ones(function, finding):
    with pytest.raises(MachineFault, match=finding) as raised:
        check(function, items, rounds, count=40)
    assert raised.value.check == "read"


def test_check_machine_passes_copies_constants_exceptions_and_chance():
    precision = decimal.getcontext().prec
    assert check(*RIGHT, count=40).commands == 40
    assert decimal.getcontext().prec == precision


def test_check_machine_lets_a_function_without_keys_read_all_but_not_return_it():
    check(lambda name, shop: deepcopy(shop.lists), has_key=False, count=20)
    with pytest.raises(MachineFault, match=r"\(names no key\) returned a live list"):
        check(lambda name, shop: Receipt(dict(shop.lists)), has_key=False, count=20)


def test_check_machine_ends_at_an_endless_or_circular_value():
    def endless(name, shop):
        circle = []
        circle += [circle, circle, itertools.count()]
        return circle

    check(endless, count=2)


def test_check_machine_refuses_reads_that_always_raise():
    with pytest.raises(MachineFault, match=r"every read raised.*AttributeError.*lsts"):
        check(lambda name, shop: shop.lsts, count=5)


@pytest.mark.parametrize("made", [len, (b"query", []), (len, b"ann"), (len, ["ann"]), (len, [], [])])
def test_check_machine_names_a_wrong_result_of_the_hook(made):
    with pytest.raises(TypeError, match=r"reads\(rng\)"):
        check_machine(lambda: Shop(), commands, reads=lambda rng: made, count=2)
