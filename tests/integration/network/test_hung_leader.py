"""An idle leader whose disk hangs cannot store that a follower has restarted, and so cannot link to it."""

from dataclasses import replace

import pytest
import trio

from tests.support.cases import slow_except
from tests.support.cluster import cut_off, running

pytestmark = pytest.mark.trio


async def hang_the_leader(cluster):
    """Let the disk of the idle leader hang, and restart a follower. Return that follower, and the other."""
    await cluster.replicas["CA"].propose(b"first", retry_s=60)
    await trio.sleep(45)  # until the checkpoint after that write, which would show the stall too
    roles = {name: replica.status()["detail"]["role"] for name, replica in cluster.replicas.items()}
    (leader,) = (name for name, role in roles.items() if role in ("leader", "primary"))
    restarted, other = sorted(roles.keys() - {leader})
    cluster.disks[leader].stuck = True
    await cluster.stop(restarted, cancel=True)
    await cluster.start(restarted)
    return restarted, other


@pytest.mark.parametrize("protocol", slow_except(["raft", "paxos", "vr", "zab"], "raft"))
async def test_restarted_follower_writes_beside_an_idle_leader_on_a_hung_disk(autojump_clock, make_config, protocol):
    async with running(replace(make_config(3), protocol=protocol)) as cluster:
        restarted, _ = await hang_the_leader(cluster)
        assert await cluster.replicas[restarted].propose(b"second", retry_s=60) == b"2"


async def test_leader_on_a_hung_disk_serves_reads_while_no_other_can_be_elected(autojump_clock, make_config):
    async with running(replace(make_config(3), protocol="raft")) as cluster:
        restarted, other = await hang_the_leader(cluster)
        await trio.sleep(1)
        cut_off(cluster, restarted)
        for _ in range(10):
            await trio.sleep(4)
            assert await cluster.replicas[other].read(lambda history: history.commands, reads=[b"k"]) == [b"first"]
        cluster.network.heal()
        assert await cluster.replicas[restarted].propose(b"second", retry_s=60) == b"2"
