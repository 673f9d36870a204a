"""Real replicas find and repair a flipped bit on each of their disks, and then all restart."""

import os

import pytest

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from tests.conftest import NAMES, WITHIN_S

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

VALUE = "a value that only this test writes"


def is_repaired(_, status):
    return status["scrub"]["repaired"] > 0 and not status["damage"]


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
        for name in NAMES:
            file = tmp_path / name / "records" / "data.mdb"
            with cluster.frozen(name), file.open("r+b") as opened:
                data, at = opened.read(), -1
                while (at := data.find(VALUE.encode(), at + 1)) >= 0:
                    os.pwrite(opened.fileno(), b"A", at)
        for name in NAMES:
            await cluster.wait_until(name, is_repaired, within_s=WITHIN_S, what="repair its damage")
        for name in NAMES:
            await cluster.kill(name)
        for name in NAMES:
            await cluster.launch(name)
        await cluster.wait_ready(within_s=WITHIN_S)
        assert [await cluster.ask(name, "GET", "k") for name in NAMES] == [VALUE.encode()] * len(NAMES)
