"""Commands are declared by importing their modules, which `PYTHON_LAZY_IMPORTS=all` would put off."""

import subprocess
import sys

import pytest

from tests.support.pythons import needs_3_15

pytestmark = [pytest.mark.quick, needs_3_15]

PROGRAMS = {
    "commands": "from epaxos.kv.parse.command_table import TABLE as found",
    "operations": "from epaxos.kv.machine import OPERATIONS as found",
    "messages": "from epaxos.protocols.registry import all_messages; found = all_messages()",
}


@pytest.mark.parametrize("table", PROGRAMS)
def test_table_is_complete_if_all_imports_are_lazy(table):
    def listed(mode):
        words = [sys.executable, "-X", f"lazy_imports={mode}", "-c", f"{PROGRAMS[table]}; print(sorted(found))"]
        return subprocess.run(words, capture_output=True, text=True, check=True).stdout

    assert listed("all") == listed("normal")
