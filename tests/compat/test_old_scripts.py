"""Below cluster version 3, a script does exactly what the release of version 2 does, step for step."""

from __future__ import annotations

import json
from pathlib import Path
from random import Random

import pytest

from tests.compat.releases import RELEASES, run_released
from tests.compat.run_scripts import outcomes
from tests.e2e.lua_scripts import random_scripts
from tests.fuzz.lua import CORPUS
from tests.fuzz.lua_programs import tame_program, wild_program

RELEASE = next(each for each in RELEASES if each.schema == 2)


@pytest.mark.slow
@pytest.mark.skipif(not RELEASE.in_history, reason="the repository does not have the released commit")
def test_replies_states_and_steps_are_those_of_the_release(tmp_path: Path) -> None:
    sources = [
        *CORPUS.read_text().splitlines(),
        "return {math.random(1000), cmsgpack.pack(0/0), cmsgpack.pack(-(0/0))}",
        "for _ in pairs(math) do for _ in pairs(math) do end end",
        *random_scripts(0, 200),
        *map(tame_program, range(200)),
        *(wild_program(Random(seed).randrange) for seed in range(500)),
    ]
    (tmp_path / "scripts.json").write_text(json.dumps(sources))
    released = run_released(RELEASE.unpack(tmp_path / "release"), "run_scripts", tmp_path / "scripts.json")
    assert released.returncode == 0
    for source, then, now in zip(sources, released.stdout.decode().splitlines(), outcomes(sources), strict=True):
        assert now == then, source
