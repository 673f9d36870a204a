"""Clean stops of several replicas lose no job, and wait no longer than they must. See `epaxos/node/stop.py`."""

import re
from contextlib import suppress

import pytest
import trio

from epaxos.net.endpoint import DRAIN_MAX_S, DRAIN_S
from epaxos.node.stop import ANSWER_S
from epaxos.testing.virtual.network import Wire
from tests.support.cluster import DELAY_US, ROUND_US, linked
from tests.support.gateway import ask, receive_rest, said, words
from tests.support.serving import Served, one_way_quickly, served

__all__ = ["served"]  # the fixture
pytestmark = pytest.mark.trio
JOBS = [b"job%d" % number for number in range(400)]
ROUND_S = ROUND_US / 1e6


def jobs_in(reply: bytes) -> list[bytes]:
    return re.findall(rb"job\d+", reply)


async def queued(served: Served) -> list[bytes]:
    """Start all replicas that have stopped, and return the jobs that are left."""
    await served.start(*(served.lives.keys() - served.cluster.replicas.keys()))
    await linked(served.cluster)
    await trio.sleep(5)
    return jobs_in(await ask(served.call("VA"), "lrange jobs 0 -1"))


@pytest.mark.parametrize(
    "order",
    [
        pytest.param(["VA IR CA"], id="together"),
        pytest.param(["VA", "IR", "CA"], id="in_turn"),
        pytest.param(["VA IR", "CA"], id="the_workers_last", marks=pytest.mark.slow),
        pytest.param(["VA", "IR CA"], id="two_last", marks=pytest.mark.slow),
    ],
)
@one_way_quickly
async def test_stops_of_all_replicas_lose_no_job(autojump_clock, served: Served, order: list[str]) -> None:
    """Workers at CA always have pops under way."""
    delivered: list[bytes] = []

    async def work() -> None:
        stream = served.call("CA")
        with suppress(trio.BrokenResourceError):
            while reply := await ask(stream, "brpop jobs 0"):
                delivered.extend(jobs_in(reply))

    await ask(served.call("VA"), "lpush jobs", *JOBS)
    async with trio.open_nursery() as workers:
        for _ in range(6):
            workers.start_soon(work)
            await trio.sleep(ROUND_S / 6)
        for names in order:
            await trio.sleep(0.2)
            with trio.fail_after(1):
                await served.stop(*names.split())
    assert delivered
    assert sorted(delivered + await queued(served)) == sorted(JOBS)
    assert "elements_lost" not in served.said.getvalue()


@pytest.mark.parametrize("order", [["VA IR CA"], ["VA", "IR", "CA"]], ids=["together", "in_turn"])
@one_way_quickly
async def test_stops_of_all_replicas_keep_a_job_whose_reply_is_stuck(autojump_clock, served, order: list[str]) -> None:
    await ask(served.call("VA"), "lpush jobs job1")
    await trio.sleep(1)
    worker = served.call("CA", back=(back := Wire()))
    back.window_bytes = 16
    await worker.send_all(words(f"echo {'x' * 100}") + words("brpop jobs 0"))  # and it reads nothing
    await trio.sleep(1)
    assert await ask(served.call("VA"), "llen jobs") == b":0\r\n"
    for names in order:
        with trio.fail_after(DRAIN_S + 2):
            await served.stop(*names.split())
    assert await queued(served) == [b"job1"]


@one_way_quickly
async def test_stop_delivers_the_pop_in_flight_of_a_replica_that_has_run_for_long(autojump_clock, served) -> None:
    await trio.sleep(DRAIN_MAX_S)
    await ask(served.call("VA"), "lpush jobs job1")
    await trio.sleep(1)
    await (worker := served.call("CA")).send_all(words("brpop jobs 0"))
    await trio.sleep(DELAY_US / 2e6)
    await served.stop("CA")
    assert jobs_in(await receive_rest(worker)) == [b"job1"]


@one_way_quickly
async def test_stop_that_leaves_a_majority_takes_one_round_trip(autojump_clock, served: Served) -> None:
    await (worker := served.call("CA")).send_all(words("brpop jobs 0"))
    with trio.fail_after(1.5 * ROUND_S):
        await served.stop("VA")
    await ask(served.call("IR"), "lpush jobs job1")
    assert jobs_in(await worker.receive_some()) == [b"job1"]


@one_way_quickly
async def test_voter_that_has_restarted_is_relied_on_again(autojump_clock, served: Served) -> None:
    await served.stop("VA")
    await queued(served)
    voters = served.cluster.replicas["VA"].dispatcher.driver.membership.roster.others()
    assert all("VA" in each.report.relies_on for each in voters)


@one_way_quickly
async def test_stop_waits_only_briefly_for_a_frozen_peer_while_a_majority_stays(autojump_clock, served) -> None:
    served.freeze("CA")
    with trio.fail_after(ANSWER_S + 2 * ROUND_S):
        await served.stop("VA")


@one_way_quickly
async def test_stop_that_ends_the_majority_outlasts_a_frozen_peer(autojump_clock, served: Served) -> None:
    await served.stop("VA")
    served.freeze("CA")
    with trio.fail_after(DRAIN_MAX_S + 1):
        await served.stop("IR")


@one_way_quickly
async def test_stop_that_ends_the_majority_waits_for_a_slow_pop(autojump_clock, served: Served) -> None:
    await ask(served.call("VA"), "lpush jobs job1")
    await served.stop("VA")
    served.hang_disk("CA")
    await (worker := served.call("CA")).send_all(words("brpop jobs 0"))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(served.stop, "IR")
        await trio.sleep(3 * ANSWER_S)
        assert "IR" in served.cluster.replicas
        served.heal("CA")
    assert jobs_in(await said(worker)) == [b"job1"]


@one_way_quickly
async def test_held_pop_goes_ahead_when_the_majority_is_back(autojump_clock, served: Served) -> None:
    await ask(served.call("CA"), "lpush jobs job1 job2")
    await served.stop("VA", "IR")
    await (worker := served.call("CA")).send_all(words("brpop jobs 0"))
    await (gone := served.call("CA")).send_all(words("brpop jobs 0"))
    await trio.sleep(1)
    await gone.aclose()
    assert await said(worker) == b""
    assert await queued(served) == [b"job2"]
    assert jobs_in(await said(worker)) == [b"job1"]


@one_way_quickly
async def test_held_pop_is_rejected_at_its_deadline(autojump_clock, served: Served) -> None:
    await ask(served.call("CA"), "lpush jobs job1")
    await served.stop("VA", "IR")
    served.gateways["CA"].blocked_clients._timeout_us = 2_000_000  # a replica without a quorum disconnects it after 5 s
    assert (await ask(served.call("CA"), "brpop jobs 0")).startswith(b"-NOQUORUM a majority")
    assert await queued(served) == [b"job1"]
