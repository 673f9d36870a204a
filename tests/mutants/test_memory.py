"""Each rule of memory has a test that fails without it."""

import inspect

import pytest

from tests.mutants.leases import mutate
from tests.mutants.memory import MEMORY


@pytest.mark.parametrize(("mutant", "test", "arguments"), MEMORY, ids=[mutant.name for mutant, _, _ in MEMORY])
def test_a_direct_test_kills_the_mutant(mutant, test, arguments, monkeypatch):
    def run():
        with monkeypatch.context() as patch:
            test(*arguments, **({"monkeypatch": patch} if "monkeypatch" in inspect.signature(test).parameters else {}))

    run()
    mutate(mutant, monkeypatch)
    with pytest.raises((AssertionError, MemoryError, pytest.fail.Exception)):
        run()
