"""Until revisions have the hash of the types, a write waits for voters that have other types."""

import dataclasses

import pytest

import epaxos
from epaxos.machines.source import SOURCE_SINCE
from epaxos.objects.deploys import capabilities_of, why_refused
from epaxos.objects.schema import schema_of
from tests.support.releases import module_of

SHOP = """
import dataclasses
import epaxos
from epaxos import Config

@dataclasses.dataclass
class Order:
    {field}: int = 0

class Shop(epaxos.Replicated):
    @epaxos.writes
    def put(self, order: Order): ...
"""


@pytest.mark.parametrize(("field", "why"), [("count", ""), ("size", "VA differs in Order.count")])
def test_why_refused_compares_only_the_types_of_the_program(monkeypatch, field, why):
    with monkeypatch.context() as patch:  # VA runs another release of epaxos
        patch.setattr(epaxos, "Config", dataclasses.make_dataclass("Config", ["another_setting"]))
        voters = {"VA": capabilities_of(schema_of(module_of(SHOP.format(field=field)).Shop))}
    shop = module_of(SHOP.format(field="count"))
    schema = schema_of(shop.Shop)
    call, _ = schema.methods["put"].encode((shop.Order(),), {})
    found = why_refused(schema, call, voters, SOURCE_SINCE - 1)
    assert why in found and bool(found) == bool(why)
