"""The code cites rules, invariants and scenarios by id. Each id leads somewhere, and no page lists more than that."""

import io
import re
import tokenize
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from epaxos.testing.invariants import ALL
from tests.mutants.by_seeds import MUTANTS

pytestmark = pytest.mark.thorough

REPOSITORY: Final = Path(__file__).resolve().parents[3]
_MUTANTS: Final = (REPOSITORY / "tests/mutants/README.md").read_text(encoding="utf-8")
RULES: Final = (REPOSITORY / "docs" / "reference" / "rules.md").read_text(encoding="utf-8")
RULES_AND_MISTAKES: Final = RULES + _MUTANTS.partition("## Mistakes")[2]
SCENARIOS: Final = (REPOSITORY / "tests/search/scenarios/README.md").read_text(encoding="utf-8")


def _words() -> Iterator[str]:
    """Yield the comments and strings of the package, the model and the mutants, and the whole text of `ext/`."""
    folders = ("epaxos", "tests/search/model", "tests/mutants/by_seeds")
    for path in (path for folder in folders for path in (REPOSITORY / folder).rglob("*.py")):
        for token in tokenize.generate_tokens(io.StringIO(path.read_text(encoding="utf-8")).readline):
            if token.type in (tokenize.COMMENT, tokenize.STRING):
                yield token.string
    for path in (REPOSITORY / "ext").glob("*.p[yx]*"):
        yield path.read_text(encoding="utf-8")


@cache
def cited() -> set[str]:
    """Return the ids that the code cites."""
    return {id_ for text in _words() for id_ in re.findall(r"\b([BDEFIKLRSVW]\d{1,2}|(?:L[CHSW]|DR)\d)\b", text)}


def test_each_cited_rule_has_a_row_and_each_row_is_cited() -> None:
    rows = re.findall(r"^(?:\| |- \*\*)([A-Z]+\d+)\b", RULES_AND_MISTAKES, re.MULTILINE)
    assert sorted(rows) == sorted(id_ for id_ in cited() if not id_.startswith("S"))


def test_each_cited_scenario_is_in_the_list_of_scenarios() -> None:
    named = {id_ for id_ in cited() if id_.startswith("S")} | set(re.findall(r"\b(S\d+)\b", RULES_AND_MISTAKES))
    assert named <= set(re.findall(r"^\| (S\d+) \|", SCENARIOS, re.MULTILINE))


def test_the_files_and_mutants_that_rules_name_exist() -> None:
    folders = (
        "",
        "epaxos/protocols/epaxos",
        "epaxos/engine/leases",
    )
    mutants = {mutant.name for mutant in MUTANTS}
    for name in re.findall(r"`([a-z0-9_/.-]+(?:\.py|-[a-z0-9-]+))`", RULES_AND_MISTAKES):
        assert name in mutants or any((REPOSITORY / folder / name).is_file() for folder in folders), name


def test_each_rule_names_an_invariant_that_seeds_check() -> None:
    """A rule that rests on an argument alone passes every seed, also if the argument is wrong."""
    names = {f"`{kind.name}`" for kind in ALL} | {"`retention`"}  # the load `log` checks that one
    rules = re.findall(r"(?m)^- \*\*(\w+)\.\*\* .*\n  \((.*)\)$", RULES)
    assert len(rules) == RULES.count("\n- **") > 0
    for id_, notes in rules:
        checked_by = notes.split("; ")[0 if id_.startswith("I") else 1]
        named = set(checked_by.split(", "))
        assert named and named <= names, id_
