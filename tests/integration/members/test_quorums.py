"""Flexible quorums through `Replica`, in virtual time."""

import pytest
from trio.testing import MockClock

import epaxos
from tests.conftest import MakeConfig
from tests.support.cluster import running
from tests.support.members import put

pytestmark = pytest.mark.trio


async def test_a_commit_quorum_is_checked_stored_and_reset(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    config = make_config(5)
    async with running(config) as cluster:
        ca, last = cluster.replicas["CA"], config.names[3:]
        for protocol, size, why in (("raft", 2, "only with paxos"), ("paxos", 1, "2 or 3"), ("paxos", 4, "2 or 3")):
            with pytest.raises(epaxos.ConfigError, match=why):
                await ca.switch_protocol(protocol, size)
        await ca.switch_protocol("paxos")
        await cluster.stop(*last)
        with pytest.raises(epaxos.Rejected, match="would lose the quorum"):
            await ca.switch_protocol("paxos", 2)
        await cluster.start(*last)
        for size, epoch, commit in ((2, 2, 2), (2, 2, 2), (None, 3, 3), (2, 4, 2)):
            await ca.switch_protocol("paxos", size)
            assert (ca.members()["epoch"], ca.status()["detail"]["commit_quorum"]) == (epoch, commit)
        assert cluster.events("CA", "epoch_entered")[-1]["text"].endswith(" and a commit quorum of 2")
        await cluster.stop()
        await cluster.start()
        ca = cluster.replicas["CA"]
        assert await put(cluster, "CA") == 1
        assert ca.members()["quorums"] == {"commit": 2, "election": 4}
        await ca.remove_members(last[0])
        assert ca.members()["quorums"] == {"commit": 3, "election": 3}
