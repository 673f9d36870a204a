"""The engine knows no Redis. What only the store needs stands in two folders, one for each optional interface."""

import re
from pathlib import Path

import pytest

import epaxos.engine
from epaxos.machines.interface import Expiry, MemoryUse

ENGINE = Path(epaxos.engine.__file__).parent
TEXTS = {path: path.read_text("utf-8") for path in (*ENGINE.rglob("*.py"), *ENGINE.rglob("*.md"))}
EXPIRY = "expiry"
MEMORY = "batching/memory"


def lines_outside(folder, pattern):
    """Return the lines of the engine's files that match, except in one folder. Check that the folder has a match."""
    found = [(path, line) for path, text in TEXTS.items() for line in text.splitlines() if re.search(pattern, line)]
    outside = [f"{path}: {line}" for path, line in found if not path.is_relative_to(ENGINE / folder)]
    assert len(outside) < len(found), f"{folder} has no {pattern}"
    return outside


@pytest.mark.parametrize(("folder", "word"), [(EXPIRY, "ttl"), (MEMORY, "script")])
def test_word_of_the_store_stays_in_its_folder(folder, word):
    assert lines_outside(folder, rf"(?i)(?<![a-z]){word}") == []


def test_engine_names_no_subscription_and_no_redis():
    assert [path for path, text in TEXTS.items() if re.search(r"(?i)subscri|publish|redis\b|\blua\b", text)] == []


@pytest.mark.parametrize(("folder", "interface"), [(EXPIRY, Expiry), (MEMORY, MemoryUse)])
def test_optional_interface_is_called_only_in_its_folder(folder, interface):
    methods = "|".join(name for name in vars(interface) if not name.startswith("_"))
    assert lines_outside(folder, rf"(?<!context)\.({methods})\(") == []
