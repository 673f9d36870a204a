"""The edits that change a write and keep its revision, as the manual lists them, and what no revision may depend on."""

import importlib
import sys
from unittest import mock

import pytest

from epaxos.objects.schema import schema_of

SHOP = """
import epaxos
TABLE = dict()
{top}
class Shop(epaxos.Replicated):
    def __init__(self):
        self.total = 0
    @epaxos.writes(version={version})
    def add(self):
        self.total += TABLE.get("fee", 0)
        return self.total
"""
LOAD = "def load(table): table['fee'] = EDIT\n"
FILL = "def fill(): TABLE['fee'] = EDIT\n"
SEEN = {
    "table that a helper returns": {"app/shop": "def load(): return dict(fee=EDIT)\nTABLE = load()"},
    "table that a helper names": {"app/shop": FILL + "fill()"},
    "helper defined in a helper": {"app/shop": f"def setup():\n {FILL} fill()\nsetup()"},
    "same source root": {"app/shop": "from fees import TABLE", "app/fees": "TABLE = dict(fee=EDIT)"},
}
"""The files of a program. `app` and `lib` are source roots, and the text of `app/shop` goes before the class."""
MISSED = {
    "table as an argument": {"app/shop": LOAD + "load(TABLE)"},
    "table as an argument of an imported helper": {"app/shop": "import fees\nfees.load(TABLE)", "app/fees": LOAD},
    "helper called by a helper": {"app/shop": FILL + "def setup(): fill()\nsetup()"},
    "argument of a helper's helper": {
        "app/shop": "def fill(fee): TABLE['fee'] = fee\ndef setup(): fill(EDIT)\nsetup()"
    },
    "call in an assignment": {"app/shop": FILL + "DONE = fill()"},
    "call in a loop": {"app/shop": FILL + "for _ in range(2): fill()"},
    "another source root": {"app/shop": "from fees import TABLE", "lib/fees": "TABLE = dict(fee=EDIT)"},
}
UNRELATED = {
    "setting passed with the table": {"app/shop": "def show(table, site): return len(table), site\nshow(TABLE, EDIT)"},
    "table that a helper only logs": {"app/shop": "def show(table): print(table, EDIT)\nshow(TABLE)"},
    "another table as an argument": {"app/shop": LOAD + "OTHER = dict()\nload(OTHER)"},
    "helper that nothing calls": {"app/shop": FILL + "def setup(): fill()"},
    "setting of a function that also fills the table": {
        "app/shop": "PORT = EDIT\ndef fill(): TABLE['fee'] = 1\ndef main():\n fill()\n return PORT\nmain()"
    },
    "setting of a function that also calls the table": {
        "app/shop": "PORT = EDIT\ndef main(table):\n table.get('fee')\n return PORT\nmain(TABLE)"
    },
    "setting of a function that fills its argument": {
        "app/shop": "PORT = EDIT\ndef main(table):\n table['fee'] = 1\n return PORT\nmain(TABLE)"
    },
    "setting that a helper stores in its argument": {
        "app/shop": "SITE = EDIT\ndef load(table, site): table.update(fee=1, site=site)\nload(TABLE, SITE)"
    },
    "setting that a helper's helper stores": {
        "app/shop": "SITE = EDIT\ndef fill(): TABLE['site'] = SITE\ndef setup(): fill()\nsetup()"
    },
    "setting in another source root": {
        "app/shop": "from local import SITE\nTABLE['site'] = SITE",
        "lib/local": "SITE = EDIT",
    },
}
"""EDIT stands for a value that each site may set, or for code that `add` does not depend on."""


def deploy(folder, files, *, edit="1", version=1, first=()):
    """Return the result and the revision of `add`. The modules in `first` are imported before the class."""
    for name, text in files.items():
        source = SHOP.format(top=text, version=version) if name == "app/shop" else text
        path = folder / f"{name}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source.replace("EDIT", edit))
    roots = [str(each) for each in sorted(folder.iterdir())]
    with mock.patch.object(sys, "path", [*roots, *sys.path]), mock.patch.dict(sys.modules):
        for name in first:
            importlib.import_module(name)
        cls = importlib.import_module("shop").Shop
        return cls().add(), schema_of(cls).revisions["add"]


def deploy_both(folder, files):
    """Return the results and the revisions before and after an edit, as two sets."""
    found = [deploy(folder / edit, files, edit=edit) for edit in "12"]
    return {result for result, _ in found}, {revision for _, revision in found}


@pytest.mark.parametrize("case", SEEN)
def test_revision_changes_with_the_code_that_fills_a_table(tmp_path, case):
    results, revisions = deploy_both(tmp_path, SEEN[case])
    assert results == {1, 2}
    assert len(revisions) == 2


@pytest.mark.parametrize("case", MISSED)
def test_revision_needs_a_new_version_for_the_edits_that_the_manual_lists(tmp_path, case):
    results, revisions = deploy_both(tmp_path, MISSED[case])
    assert results == {1, 2}
    assert len(revisions) == 1, "the hash now sees this edit: update docs/how-to/change-a-class.md"
    _, raised = deploy(tmp_path / "raised", MISSED[case], edit="2", version=2)
    assert raised not in revisions


@pytest.mark.parametrize("case", UNRELATED)
def test_revision_ignores_settings_and_unrelated_helpers(tmp_path, case):
    results, revisions = deploy_both(tmp_path, UNRELATED[case])
    assert len(results) == 1
    assert len(revisions) == 1


def test_revision_ignores_the_order_of_imports(tmp_path):
    files = {"app/shop": "import fees, rates\nfees.load(TABLE)", "app/fees": LOAD, "lib/rates": "", "app/other": ""}
    assert deploy(tmp_path / "one", files) == deploy(tmp_path / "two", files, first=["other", "rates", "fees"])


def test_revision_is_equal_whether_a_library_is_installed_or_checked_out(tmp_path):
    shop, fees = "from fees import TABLE", "TABLE = dict(fee=1)"
    checked_out = deploy(tmp_path / "one", {"app/shop": shop, "lib/fees": fees})
    with mock.patch("epaxos.machines.source.files._LIBRARIES", (str(tmp_path / "two" / "site-packages"),)):
        installed = deploy(tmp_path / "two", {"app/shop": shop, "site-packages/fees": fees})
    assert installed == checked_out
