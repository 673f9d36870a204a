"""No command stops a machine of the README, the manual or `examples/`, since people copy these machines."""

import ast
import re
from contextlib import suppress

import pytest

import epaxos
from tests.e2e.manual.examples import ROOT
from tests.e2e.pages import blocks
from tests.support.cluster import running

VALID = (
    "zoë 30",
    "set colour blü",
    "put wäsh",
    "take ann",
    "done 1",
    '["pay", "zoë", 30, "r1", null, "CA"]',
    "vote ann tea",
    '["zoë", 30]',
)
"""Every machine accepts some of these, and gets them all."""
ODD = (b" ", b"\n", b"\0", b"a\nb 1", b"a " + b"9" * 5000, b"[" * 5000, b"null", b"[[], 1]", b'["a", "1"]', b"[1, 1]")


def commands():
    """Yield each valid command whole, cut at every byte, and with a byte that is not UTF-8 at every place."""
    yield from ODD
    for command in map(str.encode, VALID):
        for at in range(len(command) + 1):
            yield from (command[:at], command[:at] + b"\xff" + command[at:])


def machines():
    """Yield the source of each program up to the end of a class with `apply`. Excerpts of programs import nothing."""
    pages = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
    programs = [(page.name, block.text) for page in pages for block in blocks(page) if block.kind == "python"]
    programs += [(path.name, path.read_text(encoding="utf-8")) for path in sorted(ROOT.glob("examples/*.py"))]
    for where, text in programs:
        if "def apply(" not in text:
            continue
        if not re.search(r"(?m)^import ", text):
            method = text[text.index("def apply(") :].partition("\n\n")[0].partition("    # …")[0]
            assert any(method in other for name, other in programs if name.endswith(".py")), where
            continue
        for node in ast.parse(text).body:
            if isinstance(node, ast.ClassDef) and "def apply(" in ast.unparse(node):
                yield pytest.param("\n".join(text.splitlines()[: node.end_lineno]), node.name, id=where)


@pytest.mark.trio
@pytest.mark.parametrize(("source", "name"), list(machines()))
async def test_an_example_machine_answers_or_refuses(source, name, autojump_clock, make_config, monkeypatch):
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    exec(source, names := {"__name__": "example"})
    answered = []
    async with running(make_config(1), names[name]) as cluster:
        replica = cluster.replicas["CA"]
        for command in commands():
            with suppress(epaxos.Refused):
                await replica.propose(command)
                answered.append(command)
        if "load" in vars(names[name]):
            await replica.snapshot(fresh=True)
            await cluster.stop("CA")
            await cluster.start("CA")
        assert not cluster.failures
    assert {*answered} & {*map(str.encode, VALID)}


def test_the_index_names_every_example():
    index = (ROOT / "examples" / "README.md").read_text(encoding="utf-8")
    assert [path.name for path in ROOT.glob("examples/*.py") if f"({path.name})" not in index] == []
