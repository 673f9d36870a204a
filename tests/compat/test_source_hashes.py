"""The hashes in revisions are a stored format: each Python and each later release must compute the pinned ones.

Otherwise a start after `kill -9` would refuse unedited code. It needs no pytest, so any Python can run it:

    python -m tests.compat.test_source_hashes
"""

import importlib
import sys
import tempfile
from pathlib import Path
from unittest import mock

from epaxos.objects.schema import schema_of
from epaxos.sqlite.revisions import revision_of
from tests.support.releases import module_of

PROGRAM = r'''
"""Syntax whose tree has changed between versions of Python, and each kind of type."""
import dataclasses, enum, logging, pathlib, typing
from decimal import Decimal
from math import floor as down
import epaxos, pydantic

RATES = {"día": 1.5, u"night": 0x10, b"\xff": 1e400, None: ..., 10**30: 2j}
RATES["é"] = -0.0
try:
    LIMIT = int("5")
except* ValueError as errors:
    LIMIT = 6

class Kind(enum.Enum):
    MAIL = 1

class Seat(typing.NamedTuple):
    row: int = 7

class Note(pydantic.BaseModel):
    text: str = pydantic.Field("", max_length=9)
    more: pydantic.JsonValue = None

class Folder(pathlib.PurePosixPath): ...

Row = dataclasses.make_dataclass("Row", ["cell", ("lock", typing.ContextManager[int])])

@dataclasses.dataclass(order=True)
class Order:
    kind: Kind | None = None
    price: "Decimal" = Decimal(1)
    seats: list[Seat] = dataclasses.field(default_factory=list)

    async def unused(self): ...

class Shop(epaxos.Replicated, transient=["cache"], converters={Folder: (str, Folder)}):
    notes: dict[int, Note]

    def __init__(self, first=0, /, *more, step=1, **rest):
        self.orders, self.cache, self.notes = [Order()], {}, {}
        self.visits = epaxos.ReplicatedCounter()

    @epaxos.writes("width", version=2)
    def label(self, width: int, name="a" "b") -> str:
        import json
        from os import path
        logging.info("at %s", width)
        return (
            f"{name}" f"" "x" f"{name!r:>{width}}{width:.2f}{{}}{width=}{name:}" f"{f'{name}'}\n"
            rf"\d{name!a:{width}.{width}}"
        )

    @epaxos.writes
    def sort(self, *items: Order, key=lambda each, *, by=1: each):
        match items:
            case [Order(kind=Kind.MAIL) as first, *_] | [first] if (count := len(items)) > LIMIT:
                del self.orders[count:: 2, ...]
            case {"a": -1, **others}:
                raise ValueError(others) from None
            case None:
                pass
        with (open("a") as one, open("b")):
            while not one or one is not None and 0 < down(RATES["é"]) <= 1:
                continue
        return [*{k: v for k, v in RATES.items() if k}, {each for each in ()}, (yield_ for yield_ in "")]

class Bank(epaxos.SqliteMachine):
    def run(self, execute, command):
        return execute(f"SELECT {LIMIT:d}", command)[0][0]
'''
PACKAGE = {
    "__init__": "from . import plugins",
    "rules": "RULES = {}\ndef rule(function): RULES[function.__name__] = function",
    "plugins": "import pinned_till.rules as rules\n@rules.rule\ndef vip(): return 1\nrules.RULES['flat'] = int",
    "till": "import epaxos\nfrom .rules import RULES\n"
    "class Till(epaxos.SqliteMachine):\n def run(self, execute, command): return RULES[command]()",
}
"""A registry that another module fills."""
PINNED = {
    "label": "2+0ee9f8b1.0a5cef98(0)",
    "sort": "1+0ee9f8b1.3eef09aa()",
    "visits.add": "1+0ee9f8b1.00000000()",
    "run": "11dde4b7",
    "registry": "004feb14",
}


def hash_of_package():
    with tempfile.TemporaryDirectory() as top, mock.patch.object(sys, "path", [top, *sys.path]):
        Path(top, "pinned_till").mkdir()
        for name, text in PACKAGE.items():
            Path(top, "pinned_till", f"{name}.py").write_text(text)
        return revision_of(importlib.import_module("pinned_till.till").Till).source


def hashes():
    module = module_of(PROGRAM)
    return schema_of(module.Shop).revisions | {"run": revision_of(module.Bank).source, "registry": hash_of_package()}


def test_hashes_are_those_that_logs_have():
    assert hashes() == PINNED


if __name__ == "__main__":
    assert hashes() == PINNED, hashes()
    print("the hashes are the pinned ones")
