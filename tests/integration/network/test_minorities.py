"""A majority of five voters serves, whichever two are cut off."""

from dataclasses import replace
from itertools import combinations

import pytest
import trio

from tests.support.cluster import cut_off, running

pytestmark = [pytest.mark.trio, pytest.mark.slow]


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_three_voters_serve_writes_and_reads_without_any_two_others(autojump_clock, make_config, protocol):
    async with running(replace(make_config(5), protocol=protocol)) as cluster:
        written = 0
        for minority in combinations(cluster.config.names, 2):
            for name in minority:
                cut_off(cluster, name)
            majority = [replica for name, replica in cluster.replicas.items() if name not in minority]
            for replica in majority:
                written += 1
                assert await replica.propose(b"write", writes=[b"k"], retry_s=30) == b"%d" % written
            for replica in majority:
                assert await replica.read(b"?", reads=[b"k"], retry_s=30) == b"%d" % written
            cluster.network.heal()
            await trio.sleep(3)  # the links come back, and the minority catches up
