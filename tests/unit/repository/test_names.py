"""The classes, members and files that pages, docstrings and comments name exist."""

import ast
import re
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest

from tests.support.modules import MODULES

pytestmark = pytest.mark.thorough

ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / "README.md", ROOT / "OLDER-RELEASES.md", ROOT / "SECURITY.md", *(ROOT / "docs").rglob("*.md")]
PAGES += [
    ROOT / "tests/README.md",
    *ROOT.glob("tests/*/*.md"),
    *ROOT.glob("tests/search/*/*.md"),
    *ROOT.glob("epaxos/*/*.md"),
]
OF_THE_READER = {"visits.py", "tickets.py", "counter.py", "relay.py", "payments_1.py", "Job.due", "Order.note"}
"""Names in the programs of users, which examples make up."""


def quoted(pattern):
    """Yield (file and line, the groups of `pattern`) for each match in backticks."""
    for path in (*PAGES, *MODULES.values()):
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
            for found in re.findall(f"`{pattern}`", line):
                yield f"{path.relative_to(ROOT)}:{number}", found


@cache
def classes():
    """Return the members and the bases of the classes of each name."""
    members, bases = defaultdict(set), defaultdict(set)
    trees = (ast.parse(path.read_text(encoding="utf-8")) for path in MODULES.values())
    for cls in (node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.ClassDef)):
        bases[cls.name].update(re.findall(r"\w+", " ".join(map(ast.unparse, cls.bases))))
        members[cls.name].update(filter(None, map(defined, ast.walk(cls))))
    return dict(members), bases


def defined(node):
    match node:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.Name(id=name, ctx=ast.Store()):
            return name
        case ast.Attribute(value=ast.Name(id="self"), attr=name):
            return name


def has(name, member):
    members, bases = classes()
    family = [name]
    for each in family:
        family += bases[each] - set(family)
    return any(member in members.get(each, ()) for each in family)


def test_members_of_classes_exist():
    named = list(quoted(r"([A-Z]\w+)\.([a-z_]\w*)(?:\(.*?\))?"))
    assert len(named) > 100
    ours = [(where, name, member) for where, (name, member) in named if name in classes()[0]]
    assert [each for each in ours if not has(*each[1:]) and ".".join(each[1:]) not in OF_THE_READER] == []


def test_source_files_exist():
    folders = ("epaxos", "ext", "bench", "topology", "tests", "docs", "examples")
    files = [f"/{path.relative_to(ROOT)}" for folder in folders for path in (ROOT / folder).rglob("*.p[yx]*")]
    files = "\n".join([*files, "/setup.py", ""])
    named = list(quoted(r"([\w/]+\.(?:py|pyx|pxd|pxi))"))
    assert len(named) > 100
    assert [(where, name) for where, name in named if f"/{name}\n" not in files and name not in OF_THE_READER] == []
