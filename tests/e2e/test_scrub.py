"""Real replicas find and repair a flipped bit on each of their disks, and then all restart."""

import json
import os

import pytest
import trio

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from tests.conftest import WITHIN_S

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

NAMES = ("CA", "VA", "IR")
VALUE = "a value that only this test writes"


def is_repaired(_, status):
    return status["scrub"]["repaired"] > 0 and not status["damage"]


def corrupt(cluster, name):
    file = cluster.spec.directory / name / "records" / "data.mdb"
    with cluster.frozen(name), file.open("r+b") as opened:
        data, at = opened.read(), -1
        while (at := data.find(VALUE.encode(), at + 1)) >= 0:
            os.pwrite(opened.fileno(), b"A", at)


async def scrub(cluster, *words):
    """Return the exit code of `epaxos scrub`, and its result for each replica."""
    line = [*cluster.spec.program, "scrub", "--json", "--config", str(cluster.spec.directory / "cluster.toml"), *words]
    done = await trio.run_process(line, capture_stdout=True, check=False)
    return done.returncode, {each["name"]: each["result"] for each in json.loads(done.stdout)}


async def test_the_command_says_what_each_replica_has_found(tmp_path):
    async with local_cluster(ClusterSpec(names=NAMES, directory=tmp_path)) as cluster:
        await cluster.wait_ready(within_s=WITHIN_S)
        await cluster.ask("CA", "SET", "k", VALUE)
        await cluster.wait_quiet(within_s=WITHIN_S)
        await cluster.stop("CA")  # moves the write-ahead log into the data file
        await cluster.launch("CA")
        await cluster.wait_ready(within_s=WITHIN_S)
        assert await scrub(cluster) == (0, dict.fromkeys(NAMES, "sound"))
        await cluster.stop("VA")
        await cluster.stop("IR")
        corrupt(cluster, "CA")
        assert await scrub(cluster) == (1, {"CA": "damaged", "VA": "unchecked", "IR": "unchecked"})
        await cluster.launch("VA")
        await cluster.wait_until("CA", is_repaired, within_s=WITHIN_S, what="repair its damage")
        assert await scrub(cluster, "--at", "CA") == (0, {"CA": "sound"})


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_every_copy_of_a_value_is_damaged_and_none_is_lost(tmp_path, protocol):
    spec = ClusterSpec(names=NAMES, directory=tmp_path, protocol=protocol, limits={"scrub_ms": 1_000})
    async with local_cluster(spec) as cluster:
        await cluster.wait_ready(within_s=WITHIN_S)
        await cluster.ask(NAMES[0], "SET", "k", VALUE)
        await cluster.wait_quiet(within_s=WITHIN_S)
        await cluster.stop()  # moves the write-ahead log into the data file
        for name in NAMES:
            await cluster.launch(name)
        await cluster.wait_ready(within_s=WITHIN_S)
        for name in NAMES:  # under Raft, a replica reads its log again only once it has a leader
            assert await cluster.ask(name, "GET", "k") == VALUE.encode()
        for name in NAMES:
            corrupt(cluster, name)
        for name in NAMES:
            is_intact = await scrub(cluster, "--at", name) == (0, {name: "sound"})
            if is_intact and not is_repaired(name, await cluster.status(name)):
                corrupt(cluster, name)  # a commit that was under way can write the page again, from memory
            await cluster.wait_until(name, is_repaired, within_s=WITHIN_S, what="repair its damage")
        for name in NAMES:
            await cluster.kill(name)
        for name in NAMES:
            await cluster.launch(name)
        await cluster.wait_ready(within_s=WITHIN_S)
        assert [await cluster.ask(name, "GET", "k") for name in NAMES] == [VALUE.encode()] * len(NAMES)
