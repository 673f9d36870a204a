"""Code that several test modules share stands in `tests/support`, or in a helper module of their folder."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

TESTS: Final = Path(__file__).parents[1]
IMPORT: Final = re.compile(
    r"^\s*(?:from tests[\w.]*(?:\.| import (?:.*\W)?)|import tests[\w.]*\.)(test_\w+)", re.MULTILINE
)


def test_no_module_imports_from_another_test_module() -> None:
    """A test module may name itself, in the source of a child process."""
    found = {(path.name, name) for path in TESTS.rglob("*.py") for name in IMPORT.findall(path.read_text())}
    assert {(user, name) for user, name in found if user != f"{name}.py"} == set()


def test_such_an_import_is_noticed() -> None:
    for line in "from tests.a.test_b import c", "from tests.a import c, test_b", "import tests.test_b":
        assert IMPORT.findall(line) == ["test_b"]
    assert not IMPORT.findall("from tests.support.cluster import running")
