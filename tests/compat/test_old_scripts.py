"""At an earlier cluster version, a script does exactly what the release of that version does, step for step."""

import json
from pathlib import Path
from random import Random

import pytest

from tests.compat.releases import RELEASES, Release, release, run_released
from tests.compat.run_scripts import outcomes
from tests.e2e.lua_scripts import random_scripts
from tests.search.fuzz.lua import CORPUS
from tests.search.fuzz.lua_programs import tame_program, wild_program

FIRST, FIXED_LIMIT = next(each for each in RELEASES if each.schema == 2), release("0.5.0")
"""The first release with scripts, and the last whose limit of steps was not a setting."""
NAMES = ("CA", "VA", "IR")
ON_LONG_STRINGS = ("'append', 'k', 'x'", "'setrange', 'k', 9, 'x'", "'setbit', 'k', 9, 1", "'del', 'k', 'none'")

pytestmark = pytest.mark.skipif(not FIRST.in_history, reason="the repository does not have the released commit")


@pytest.mark.slow
@pytest.mark.parametrize("old", [FIRST, FIXED_LIMIT], ids=lambda each: each.version)
def test_replies_states_and_steps_are_those_of_the_release(tmp_path: Path, old: Release) -> None:
    sources = [
        *CORPUS.read_text().splitlines(),
        "return {math.random(1000), cmsgpack.pack(0/0), cmsgpack.pack(-(0/0))}",
        "for _ in pairs(math) do for _ in pairs(math) do end end",
        *(f"redis.call('setrange', 'k', 2e4, 'x') return redis.pcall({each})" for each in ON_LONG_STRINGS),
        *random_scripts(0, 200),
        *map(tame_program, range(200)),
        *(wild_program(Random(seed).randrange) for seed in range(500)),
    ]
    (tmp_path / "scripts.json").write_text(json.dumps(sources))
    released = run_released(old.source, "run_scripts", tmp_path / "scripts.json", str(old.schema))
    assert released.returncode == 0
    lines = released.stdout.decode().splitlines()
    for source, then, now in zip(sources, lines, outcomes(sources, old.schema), strict=True):
        assert now == then, source
