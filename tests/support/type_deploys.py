"""A seeded random test: each deploy changes one thing in a type, which calls use meanwhile.

python -m tests.search types 1..300
"""

import random
from collections import Counter
from contextlib import asynccontextmanager, suppress
from unittest.mock import patch

import trio
import trio.testing

import epaxos
from epaxos.node.calls import retries
from tests.support import deploys
from tests.support.cluster import until
from tests.support.releases import edited, module_of
from tests.support.task_order import draw_order_from

SOURCE = """
import dataclasses, enum, typing
from decimal import Decimal
import attrs, epaxos, pydantic

class Kind(enum.Enum):
    MAIL = 1
    POST = 2

{head}
    kind: Kind = Kind.MAIL
    size: int = 0
    rank: int = 0
    price: Decimal = Decimal(1)
    unit: typing.Literal["kg"] = "kg"

def fields_of(order):
    return {fields}

class Shop(epaxos.Replicated, {options}):
    price = bonus = None

    def __init__(self):
        self.orders, self.results = dict(), dict()

    @epaxos.writes("slot")
    def edit(self, slot, number, kind, changes):
        before = fields_of(self.orders.get(slot) or Order())
        kind = Kind[kind] if type(kind) is str else Kind(kind)
        self.orders[slot] = order = Order(**before | changes | dict(kind=kind))
        self.results[number] = repr([order, Order(), list(Kind), sorted(getattr(order, "model_fields_set", ()))])
        return self.results[number]

    @epaxos.reads
    def all(self):
        return self.results, sorted((slot, repr(order)) for slot, order in self.orders.items())
"""
FAMILIES = {
    "dataclass": ("@dataclasses.dataclass\nclass Order:", "vars(order)", ""),
    "tuple": ("class Order(typing.NamedTuple):", "order._asdict()", ""),
    "model": ("class Order(pydantic.BaseModel):", "order.model_dump()", ""),
    "converted": (
        "@attrs.define\nclass Order:",
        "attrs.asdict(order)",
        "converters={Order: (fields_of, lambda fields: Order(**fields))}",
    ),
}
CHANGES = {
    "new field": ('= "kg"\n', '= "kg"\n    note: str = ""\n'),
    "new member": ("    POST =", "    SMS = 3\n    POST ="),
    "new alias": ("    MAIL = 1\n", "    MAIL = 1\n    LETTER = 1\n"),
    "value of a member": ("POST = 2", "POST = 4"),
    "simple default": ("size: int = 0", "size: int = 5"),
    "other default": ("Decimal(1)", "Decimal(2)"),
    "order of fields": ("    rank: int = 0\n", "", "    kind: Kind", "    rank: int = 0\n    kind: Kind"),
    "wider annotation": ('["kg"]', '["kg", "lb"]'),
}
"""Each has old and new texts in turn."""


def source_of(family):
    return SOURCE.format(**dict(zip(("head", "fields", "options"), FAMILIES[family], strict=True)))


def release(source):
    """Return the class `Shop` of a program."""
    return module_of(source, "shop_of_types").Shop


class Sites(deploys.Sites):
    """Replicas that edit orders all the time, by names and numbers that only some releases know."""

    async def _order(self, shop, method):
        pass

    async def _visit(self, shop):
        while True:
            await trio.sleep(0.4)
            rng = random.Random(number := next(self.orders))
            kind = rng.choice(["MAIL", "MAIL", "POST", 1, 1, 2, 3, 4, "SMS", "LETTER"])
            changes = rng.choice([{}, {"size": number}, {"rank": number}, {"note": "gift"}, {"unit": "lb"}])
            if self.is_open:
                self.unknown.add(number)
                with suppress(epaxos.Unknown):
                    with suppress(epaxos.Rejected, TypeError, ValueError, KeyError):
                        self.told[number] = await shop.edit(rng.randrange(4), number, kind, changes)
                    self.unknown.remove(number)

    async def serves(self, names):
        before = len(self.told)
        await until(lambda: self.refusals or (len(self.told) > before and self.at.keys() >= set(names)))
        return not self.refusals

    async def check(self):
        """All sites have one state, with each acknowledged result and without any write that was refused."""
        assert await self.serves(self.names), self.refusals
        self.is_open = False
        await trio.sleep(2)
        assert not self.refusals, self.refusals
        states = [await self.at[name].all() for name in self.names]
        for results, _ in states:
            assert self.told.items() <= results.items(), "an acknowledged write is lost"
            assert results.keys() <= {*self.told, *self.unknown}, "a refused write has taken effect"
        assert all(each == states[0] for each in states) and not self.count("states_differ"), "the sites differ"
        self.is_open = True


@asynccontextmanager
async def open_shop(source, seed=0):
    with patch.object(deploys, "Sites", Sites), patch.object(retries, "PAUSE_S", 0.25):
        async with deploys.open_shop(cls=release(source), seed=seed) as sites:
            yield sites


async def _live(seed):
    rng = random.Random(seed)
    family, scene = rng.choice(list(FAMILIES)), rng.choice(["rolling", "kills", "sleeper"])
    source = source_of(family)
    changes = rng.sample(list(CHANGES), 2 if scene == "sleeper" else 1)
    async with open_shop(source, seed) as sites:
        names = rng.sample(sites.names, 3)
        if scene == "sleeper":
            await sites.stop(sleeper := names.pop(), kill=rng.random() < 0.5)
        for change in changes:
            cls = release(source := edited(source, CHANGES[change]))
            for name in names:
                await sites.stop(name, kill=scene == "kills" and rng.random() < 0.7)
                await trio.sleep(rng.choice([0, 0.1, 1]))
                await sites.start(cls, name)
                await until(lambda at=name: sites.refusals or (at in sites.at and sites.replica(at).status()["ready"]))
                await trio.sleep(rng.choice([0.3, 1, 2]))
            assert await sites.serves(names), sites.refusals
        if scene == "sleeper":
            await sites.start(cls, sleeper)
        await sites.check()
        return Counter([family, scene, *changes], acknowledged=len(sites.told))


def run(seed):
    """Run one seed, and return what happened."""
    draw_order_from(seed)
    return trio.run(_live, seed, clock=trio.testing.MockClock(autojump_threshold=0))
