"""One run: the steps that a seed draws, under the load of the clients."""

import random
import shutil
import tempfile
import traceback
from pathlib import Path
from typing import NamedTuple

import trio

from epaxos.bench.harness.wan import open_relay
from tests.compat.releases import ROOT
from tests.search.nemesis.clients import load_of
from tests.search.nemesis.cluster import Cluster
from tests.search.nemesis.faults import FAULTS, kill_all
from tests.search.nemesis.ledger import Stuck, Wrong
from tests.search.nemesis.steps import DISASTERS, RECIPES, Step

DRAWN_STEPS = 6


class Spec(NamedTuple):
    seed: int
    source: Path = ROOT
    """The folder with the packages that the sites begin with."""
    upgrades: bool = False
    recipes: tuple[str, ...] = ()
    """The steps to take in place of those that the seed draws."""
    planted: str | None = None


def run(spec, parent=None):
    """Return the finding, or an empty text. A run with a finding keeps its folder, with the data and all logs."""
    folder, finding = Path(tempfile.mkdtemp(prefix=f"nemesis-{spec.seed}-", dir=parent)), ""
    try:
        with (folder / "history.txt").open("w") as history:
            trio.run(_run, spec, folder, history)
    except ExceptionGroup as error:
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        text = str(error) if isinstance(error, Wrong | Stuck) else "".join(traceback.format_exception(error))
        finding = f"{text:.3000}. See {folder}"
    else:
        shutil.rmtree(folder)
    return finding


async def _run(spec, folder, history):
    rng = random.Random(spec.seed)
    async with open_relay() as wan, trio.open_nursery() as nursery:
        cluster = Cluster(spec, folder, history, nursery, wan, rng)
        cluster.say(f"{'a machine' if cluster.version else 'a plain log'} with limits {cluster.limits}, in {folder}")
        await Step(cluster, rng).run("bootstrap")
        for client, *arguments in load_of(cluster):
            nursery.start_soon(client, cluster, random.Random(rng.random()), *arguments)
        for recipe in spec.recipes or _draw(rng):
            while spec.upgrades and not cluster.is_upgraded:
                await Step(cluster, rng).run("upgrade", rng.sample(FAULTS, 2))
                if recipe != "burst":  # only the current code has to keep the deadline of a burst
                    break
            faults = {"burst": [], "checkpoint": [kill_all]}.get(recipe, rng.sample(FAULTS, rng.randint(1, 2)))
            await Step(cluster, rng).run(recipe, faults)
        cluster.counts.update(f"writes {write.outcome}" for write in cluster.ledger.writes.values())
        cluster.say(", ".join(f"{count} {name}" for name, count in sorted(cluster.counts.items())))
        if cluster.slow_bursts:
            raise Stuck(f"slow, and otherwise correct: {cluster.slow_bursts[0]}")
        nursery.cancel_scope.cancel()


def _draw(rng):
    """Return recipes. A burst and a disaster end an upgrade, so they come only after some steps."""
    recipes = rng.sample([*RECIPES, "resize"], DRAWN_STEPS)  # the second resize removes voters
    middle, last = rng.sample(DISASTERS, 2)
    for recipe in middle, "burst":
        recipes.insert(rng.randint(2, len(recipes)), recipe)
    return [*recipes, "checkpoint", last]
