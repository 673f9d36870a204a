"""A replica whose thread is held, as by a long `apply`: in virtual time, the clock jumps while no task runs."""

import pytest
import trio

from epaxos.node.peers.connections import STEP_US
from tests.support.cases import slow_except
from tests.support.cluster import running, small
from tests.support.members import put

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("protocol", slow_except(["raft", "paxos", "vr", "zab"], "raft"))
async def test_own_stall_is_not_a_round_trip_and_delays_no_election(autojump_clock, cluster_text, protocol):
    async with running(small(cluster_text(3), protocol)) as cluster:
        await put(cluster, "CA")
        await trio.sleep(3)
        links = cluster.replicas["CA"]._driver.membership.roster.others()
        longest_us = 0
        for _ in range(3):  # the first stall sends a ping, and the next meets it in flight
            autojump_clock.jump(60)
            for _ in range(3):
                await trio.sleep(0.01)
                longest_us = max(longest_us, *(peer.rtt_us or 0 for peer in links))
        assert 0 < longest_us <= 8 * STEP_US

        await trio.sleep(5)
        status = cluster.replicas["CA"].status()
        await cluster.stop(status["voters"][status["detail"]["leader"]][0])
        await trio.sleep(5)
        assert await put(cluster, next(iter(cluster.replicas))) == 2
