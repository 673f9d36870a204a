"""At an earlier cluster version, a script does exactly what the release of that version does, step for step."""

from __future__ import annotations

import json
import sys
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from epaxos.bench.load.resp import ErrorReply
from tests.compat.releases import RELEASES, Release, release, run_released
from tests.compat.run_scripts import outcomes
from tests.conftest import WITHIN_S
from tests.e2e.lua_scripts import random_scripts
from tests.fuzz.lua import CORPUS
from tests.fuzz.lua_programs import tame_program, wild_program
from tests.support.processes import epaxos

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


@pytest.mark.e2e
@pytest.mark.trio
async def test_a_mixed_cluster_keeps_the_fixed_limit_until_the_upgrade_is_finished(tmp_path: Path) -> None:
    source = "local n = redis.call('incr', KEYS[1]) for _ = 1, ARGV[1] do end return n"
    most = 1_499_953  # the rounds that fit 3,000,000 steps
    old = "env", f"PYTHONPATH={FIXED_LIMIT.source}", sys.executable, "-P", "-m", "epaxos"
    limits = {"request_timeout_ms": int(WITHIN_S * 1_000)}
    async with local_cluster(ClusterSpec(names=NAMES, directory=tmp_path, program=old, limits=limits)) as cluster:

        async def run(name: str, rounds: int) -> object:
            return await cluster.ask(name, "EVAL", source, "1", "n", str(rounds))

        async def upgrade(*names: str) -> None:
            """Each replica runs the log again when it starts."""
            cluster.spec = replace(cluster.spec, program=ClusterSpec.program)
            for name in names:
                await cluster.kill(name)
                await cluster.launch(name)
                await cluster.wait_ready(within_s=WITHIN_S)

        await cluster.wait_ready(within_s=WITHIN_S)
        await upgrade("CA")
        for count, name in enumerate(("CA", "VA"), 1):
            assert await run(name, most) == count
            with pytest.raises(ErrorReply, match=r"^ERR the script was undone: it takes too many steps$"):
                await run(name, most + 1)
        assert [await cluster.ask(name, "GET", "n") for name in NAMES] == [b"2"] * 3
        await upgrade("VA", "IR")
        assert (await epaxos(tmp_path, "finish-upgrade")).code == 0
        for name in NAMES:
            await cluster.wait_until(name, lambda _, its: its["cluster_version"] > 5, within_s=WITHIN_S, what="rise")
        assert await run("VA", most + 1) == 3
        await upgrade("CA")
        assert [await cluster.ask(name, "GET", "n") for name in NAMES] == [b"3"] * 3
