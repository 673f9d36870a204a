"""Random classes give the results and states of a plain object, whenever they take snapshots and restart."""

import copy
from random import Random

import cbor2
import pytest

import epaxos
from epaxos.objects.machine import ObjectMachine
from epaxos.objects.outcomes import result_of
from epaxos.objects.schema import schema_of
from epaxos.testing.checkers.objects import record
from tests.support.cases import slow_except
from tests.unit.objects.random_values import CONVERTERS, random_key, random_types, random_value, shown

CALLS = 40


class Tables(epaxos.Replicated, converters=CONVERTERS):
    """Its methods depend on the order of dicts, and on which objects are one."""

    @epaxos.writes
    def put(self, table, key, value):
        getattr(self, table)[key] = [value]

    @epaxos.writes
    def take_oldest(self, table):
        return next(((key, getattr(self, table).pop(key)) for key in getattr(self, table)), None)

    @epaxos.writes
    def share_newest(self, table, other, key):
        if getattr(self, table):
            getattr(self, other)[key] = next(reversed(getattr(self, table).values()))

    @epaxos.writes
    def extend_oldest(self, table, value):
        next(iter(getattr(self, table).values()), []).append(value)

    @epaxos.reads
    def whole(self, table):
        return getattr(self, table)


def random_class(rng):
    kinds, tables = random_types(rng), rng.sample(["jobs", "users", "_index", "b"], rng.randint(1, 3))
    initial = {table: {"first": [random_value(rng, kinds)]} for table in tables}
    body = {"__init__": lambda self: vars(self).update(copy.deepcopy(initial))} | {
        each.__name__: each for each in kinds
    }
    return type("Random", (Tables,), body, stored_as={tables[0]: "first_name"}), kinds, tables


def random_call(rng, kinds, tables):
    table, key, value = rng.choice(tables), random_key(rng), random_value(rng, kinds)
    return rng.choice(
        [
            *[("put", (table, key, value))] * 3,
            ("take_oldest", (table,)),
            ("share_newest", (table, rng.choice(tables), key)),
            ("extend_oldest", (table, value)),
            ("whole", (table,)),
        ]
    )


def command(cls, name, args):
    return record(cls, lambda handle, _: getattr(handle, name)(*args), 0, 1)[0].command


@pytest.mark.parametrize("first_seed", slow_except(range(0, 100, 25), 0))
def test_snapshots_and_restarts_change_nothing(first_seed):
    for seed in range(first_seed, first_seed + 25):
        rng = Random(seed)
        cls, kinds, tables = random_class(rng)
        plain, steady, machine = cls(), ObjectMachine(cls), ObjectMachine(cls)
        snapshot, log = None, []
        for _ in range(CALLS):
            name, args = random_call(rng, kinds, tables)
            log.append(command(cls, name, args))
            expected = getattr(plain, name)(*args)
            steady.apply(log[-1])
            (outcome,) = cbor2.loads(machine.apply(log[-1]))
            assert shown(result_of(schema_of(cls).codec, outcome)) == shown(expected), f"seed {seed}"
            if not machine.stored.is_legacy and rng.random() < 0.2:
                snapshot, log = list(machine.save()), []
            if rng.random() < 0.2:
                machine = ObjectMachine(cls)
                if snapshot is not None:
                    machine.load(snapshot)
                for each in log:
                    machine.apply(each)
        assert shown(vars(machine.state), {}) == shown(vars(plain), {}), f"seed {seed}"
        assert machine.frozen_view().digest() == steady.frozen_view().digest(), f"seed {seed}"
