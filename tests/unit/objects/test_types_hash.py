"""Types: what changes the revisions, what must not, and the calls of earlier cluster versions."""

import subprocess
import sys
from typing import TypeAliasType as Alias

import pydantic
import pytest

from epaxos.machines.interface import OtherCode
from epaxos.objects.commands import Header, command_of
from epaxos.objects.machine import ObjectMachine
from epaxos.objects.releases.revisions import revisions_in
from epaxos.objects.schema import schema_of
from tests.support.releases import edited, module_of
from tests.support.type_deploys import CHANGES, FAMILIES, release, source_of

LOCKSTEP = "price = bonus", "lockstep = True\n    price = bonus"
SETTINGS = "class Kind(", "@dataclasses.dataclass\nclass Settings:\n    site: str = 'CA'\nclass Kind("


def shop(*texts, family="dataclass"):
    return release(edited(source_of(family), texts))


def revision(*texts, family="dataclass"):
    return schema_of(shop(*texts, family=family)).revisions["edit"]


def older_revision(*texts, family="dataclass"):
    return schema_of(shop(*LOCKSTEP, *texts, family=family)).revisions_at(11)["edit"]


@pytest.mark.parametrize("family", FAMILIES)
def test_each_change_of_a_type_gives_another_revision(family):
    assert len({revision(*texts, family=family) for texts in ((), *CHANGES.values())}) == 1 + len(CHANGES)


def test_constraints_attributes_and_migrations_give_another_revision():
    fields = "ge=0", "ge=1", "alias='n'", "exclude=True", "strict=True"
    changes = [
        (),
        *(("size: int = 0", f"size: int = pydantic.Field(0, {each})") for each in fields),
        *(("size: int", f"size: list[typing.Annotated[int, pydantic.Field(gt={each})]]") for each in (0, 1)),
        *(("size: int", f"size: list[pydantic.conint(lt={each})]") for each in (0, 1)),
        *(("size: int = 0", f"size: int = 0; _hits: int = {each}") for each in (0, 1)),
        *(("dict(), dict()", f"dict(), dict(); self.limit = {each}") for each in (0, 1)),
        ("BaseModel", "BaseModel, extra='allow'"),
        ("Replicated, ", "Replicated, migrations=[print]"),
        ("Replicated, ", "Replicated, stored_as={'Order.grade': 'rank'}", "rank: int", "grade: int"),
        ("price = bonus", "snapshot_version = 1; price = bonus"),
    ]
    assert len({revision(*texts, family="model") for texts in changes}) == len(changes)


def test_new_converter_gives_another_revision():
    assert revision("Replicated, ", "Replicated, converters={Kind: (str, Kind)}") != revision()


def test_type_that_no_code_names_counts_without_its_defaults():
    assert revision(*SETTINGS) == revision(*SETTINGS, "'CA'", "'VA'") != revision(*SETTINGS, "site:", "town:")
    named = *SETTINGS, "changes):", "changes: list[Settings]):"
    assert revision(*named) != revision(*named, "'CA'", "'VA'")


def test_revision_ignores_imports_and_transient_attributes():
    imports = "import attrs", "from http import HTTPStatus\nfrom epaxos import Config\nimport attrs"
    local = "Replicated, ", "Replicated, transient=['at']", "dict(), dict()", "dict(), dict(); self.at = id(self)"
    assert revision(*imports) == revision(*local) == revision()


LIKE_AN_UPGRADE = {
    "default of a generic": (
        "@dataclasses.dataclass\nclass Settings:\n    lock: Lock",
        "Lock = contextlib.AbstractContextManager[int]",
        "Lock = contextlib.AbstractContextManager[int, bool | None]",
    ),
    "unknown name in an annotation": (
        "Row = dataclasses.make_dataclass('Row', [('cell', Cell)])",
        "Cell = 'only.later.Pythons.find.it'",
        "Cell = typing.Any",
    ),
    "qualifier of a key": (
        "class Row(extensions.TypedDict):\n    cell: Cell\nclass Sheet(pydantic.BaseModel):\n    row: Row",
        "Cell = extensions.ReadOnly[int]",
        "Cell = int",
    ),
    "inherited constructor": (
        "class Folder(pathlib.PurePosixPath): ...\nCONVERTERS[Folder] = str, Folder",
        "patch(pathlib.PurePosixPath, '__new__', lambda cls, *parts: object.__new__(cls))",
        "patch(pathlib.PurePosixPath, '__new__', lambda cls, *args, **kwargs: object.__new__(cls))",
    ),
    "alias of pydantic": (
        "class Sheet(pydantic.BaseModel):\n    cell: Json",
        "Json = alias_of_pydantic(int)",
        "Json = alias_of_pydantic(int | str)",
    ),
}
"""A declaration, and what its names mean before and after an upgrade of Python or pydantic."""


@pytest.mark.filterwarnings("ignore:.*ReadOnly")
@pytest.mark.parametrize("case", LIKE_AN_UPGRADE)
def test_revision_ignores_what_python_or_pydantic_declare(monkeypatch, case):
    def alias_of_pydantic(value):
        exec("JsonValue = Alias('JsonValue', value)", names := {"__name__": "pydantic", "value": value, "Alias": Alias})
        monkeypatch.setitem(vars(pydantic), "JsonValue", names["JsonValue"])
        return names["JsonValue"]

    def revision_under(meaning):
        library = module_of("import contextlib, pathlib, typing, typing_extensions as extensions", "library_of_types")
        vars(library).update(patch=monkeypatch.setattr, alias_of_pydantic=alias_of_pydantic, CONVERTERS={})
        exec(meaning, vars(library))
        top = f"from library_of_types import *\n{declaration}\nclass Kind("
        return revision("class Kind(", top, "Replicated, ", "Replicated, converters=CONVERTERS")

    declaration, before, after = LIKE_AN_UPGRADE[case]
    assert revision_under(before) == revision_under(after)


def test_older_revisions_are_those_that_logs_have():
    assert {family: older_revision(family=family) for family in FAMILIES} == {
        "dataclass": "1+58c15b124ceca809(0)",
        "tuple": "1+c236ceda064f84cb(0)",
        "model": "1+212e098eb2e69e9b(0)",
        "converted": "1+5f90d7b16e998eb9(0)",
    }


@pytest.mark.slow
def test_revision_is_the_same_in_every_process():
    source = edited(source_of("model"), ("Decimal(1)", "frozenset('abcdef')"))
    path = module_of(f"{source}\nfrom epaxos.objects.schema import schema_of\nprint(schema_of(Shop).revisions['edit'])")
    for seed in "12":
        found = subprocess.check_output([sys.executable, path.__file__], env={"PYTHONHASHSEED": seed}, text=True)
        assert found.strip() == schema_of(release(source)).revisions["edit"]


@pytest.mark.parametrize(
    "member",
    [
        "lockstep = 1",
        "lockstep = property(lambda self: True)",
        "@epaxos.writes\n    def lockstep(self): pass",
        "lockstep = True\n    def end(self): self.lockstep = False",
        "lockstep = True\n    mode = property(lambda self: self.lockstep)",
    ],
)
def test_member_of_the_program_called_lockstep_is_not_the_option(member):
    assert older_revision("lockstep = True", member) == "1(0)"


def test_lockstep_counts_only_in_calls_of_cluster_version_10():
    def run(maker, runner, version):
        schema, machine = schema_of(maker), ObjectMachine(runner)
        machine.apply(machine.revisions.next_switch(revisions_in(schema.marks_at(version), version))[0])
        call, keys = schema.methods["edit"].encode((0, 0, "MAIL", {}), {})
        header = Header(1, bytes(16), keys, False, schema.signatures([call]), schema.marks_at(version), True, version)
        machine.apply(command_of([call], header))
        return machine.state.results

    plain, locked, grown = shop(), shop(*LOCKSTEP), shop(*CHANGES["new field"])
    assert run(locked, locked, 10) and run(locked, plain, 11) and run(plain, locked, 12)
    for pair in (plain, locked), (locked, grown):
        assert run(*pair, 9)
        with pytest.raises(OtherCode, match=r"types [0-9a-f]{8}"):
            run(*pair, 10)


@pytest.mark.parametrize("saves", [False, True])
def test_replica_that_skips_the_snapshot_of_a_switch_has_its_state_compared(saves):
    machine = ObjectMachine(new := shop(*CHANGES["new field"]))
    for cls in shop(), new, new:
        command, needs_snapshot = machine.revisions.next_switch(schema_of(cls).revisions)
        if needs_snapshot and saves:
            machine.save()
        machine.apply(command)
    assert machine.is_suspect != saves
