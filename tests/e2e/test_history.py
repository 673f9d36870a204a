"""Clients of real processes, across a kill and across changes of the protocol: their history is linearizable."""

import sys
from pathlib import Path

import pytest
import trio

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from epaxos.testing.checkers.record import Outcome
from tests.conftest import WITHIN_S
from tests.e2e.crowd import Crowd

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

NAMES = ("CA", "VA", "IR")


@pytest.mark.parametrize("protocol", [pytest.param("epaxos", marks=pytest.mark.thorough), "raft"])
async def test_what_clients_saw_around_a_kill_9_is_linearizable(tmp_path: Path, protocol: str) -> None:
    spec = ClusterSpec(names=NAMES, directory=tmp_path, protocol=protocol)
    with trio.fail_after(WITHIN_S):
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            crowd = Crowd(cluster)
            async with trio.open_nursery() as nursery:
                for near in (*NAMES, *NAMES):
                    nursery.start_soon(crowd.client, near)
                await crowd.answered(300)
                await cluster.kill("CA")
                await crowd.answered(300)
                await cluster.launch("CA")
                await cluster.wait_until(
                    "CA", lambda _, status: status["behind"] == 0, within_s=WITHIN_S, what="catch up"
                )
                await crowd.answered(300)
                nursery.cancel_scope.cancel()
            await crowd.survey()
    judgement = crowd.history.judge()
    assert judgement.sound, crowd.history.explain(judgement)
    assert not judgement.undecided
    assert crowd.history.counts()[Outcome.DONE] > 900


@pytest.mark.slow
async def test_what_clients_saw_through_all_protocols_is_linearizable(tmp_path: Path) -> None:
    names = (*NAMES, "OR")
    with trio.fail_after(4 * WITHIN_S):
        async with local_cluster(ClusterSpec(names=names, directory=tmp_path)) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            crowd = Crowd(cluster)
            async with trio.open_nursery() as nursery:
                for near in names:
                    nursery.start_soon(crowd.client, near)
                for words in map(str.split, ("raft", "paxos --commit-quorum 2", "vr", "zab", "epaxos")):
                    line = [sys.executable, "-m", "epaxos", "protocol", *words, "--config", cluster.config_at("CA")]
                    said = (await trio.run_process(line, capture_stdout=True)).stdout
                    assert (b"3 needed to elect and 2 to commit" in said) == (len(words) > 1)
                    await crowd.answered(100)
                    assert (await cluster.status("CA"))["protocol"] == words[0]
                nursery.cancel_scope.cancel()
            await crowd.survey()
    judgement = crowd.history.judge()
    assert judgement.sound, crowd.history.explain(judgement)
    assert not judgement.undecided
