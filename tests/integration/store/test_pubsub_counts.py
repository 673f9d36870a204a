"""PUBSUB counts the subscribers of all linked replicas, or fails."""

from random import Random

import hiredis
import pytest
import trio

from epaxos.errors import ProtocolError
from epaxos.node.peers.polls import PollFrame
from tests.support.redis_link import SITES, linked_store

pytestmark = pytest.mark.trio


async def subscribe_everywhere(link):
    subscribers = [await link(site) for site in SITES]
    for site, each in zip(SITES, subscribers, strict=True):
        for verb, name in ("SUBSCRIBE", "all"), ("SUBSCRIBE", site), ("PSUBSCRIBE", "a*"), ("SSUBSCRIBE", "shard"):
            await each(verb, name)
    return subscribers


async def test_pubsub_adds_the_subscribers_of_all_replicas(autojump_clock):
    async with linked_store() as (_, link):
        *_, farthest = await subscribe_everywhere(link)
        kv = await link("CA")
        assert await kv("PUBSUB", "NUMSUB", "all", "IR", "none", "all") == [b"all", 3, b"IR", 1, b"none", 0, b"all", 3]
        assert sorted(await kv("PUBSUB", "CHANNELS")) == [b"CA", b"IR", b"VA", b"all"]
        assert sorted(await kv("PUBSUB", "CHANNELS", "?A")) == [b"CA", b"VA"]
        assert await kv("PUBSUB", "SHARDNUMSUB", "shard", "all") == [b"shard", 3, b"all", 0]
        assert await kv.pipeline(("PUBSUB", "SHARDCHANNELS"), ("PUBSUB", "NUMPAT"), ("PING",)) == [
            [b"shard"],
            1,
            b"PONG",
        ]
        assert await kv("PUBLISH", "IR", "counted only here") == 0
        await farthest.stream.aclose()
        await trio.sleep(0.1)
        assert await kv("PUBSUB", "NUMSUB", "all") == [b"all", 2]


async def test_pubsub_in_a_transaction_counts_all_replicas(autojump_clock):
    async with linked_store() as (_, link):
        await subscribe_everywhere(link)
        kv = await link("CA")
        found = await kv.transaction(("PUBSUB", "NUMSUB", "all"), ("INCR", "n"), ("PUBSUB", "NUMSUB", "VA"))
        assert found == [[b"all", 3], 1, [b"VA", 1]]


async def test_pubsub_goes_on_without_a_peer_whose_link_ends(autojump_clock):
    async with linked_store() as (cluster, link):
        await subscribe_everywhere(link)
        kv = await link("CA")
        leaving = await link("CA")
        lost = await link("IR")
        for other in "CA", "VA":
            for wire in cluster.network.wires("IR", other):
                wire.stall()
        await leaving.stream.send_all(b"PUBSUB NUMPAT\r\n")
        await leaving.stream.aclose()
        await lost.stream.send_all(b"PUBSUB NUMSUB all\r\n")
        assert await kv("PUBSUB", "NUMSUB", "all") == [b"all", 2]
        assert str(await lost.reply()).startswith("NOQUORUM")


async def test_pubsub_outlasts_a_reset_of_its_links(autojump_clock):
    async with linked_store() as (cluster, link):
        await subscribe_everywhere(link)
        before, after = await link("CA"), await link("CA")
        await before.stream.send_all(b"PUBSUB NUMSUB all\r\n")
        await trio.sleep(0.01)
        cluster.network.reset()
        await trio.sleep(0.01)
        assert cluster.replicas["CA"].dispatcher.is_cut_off
        assert await after("PUBSUB", "NUMSUB", "VA") == [b"VA", 1]
        assert await before.reply() == [b"all", 3]


@pytest.mark.parametrize("writer", ["CA", "VA"], ids=["the question", "the answer"])
async def test_pubsub_waits_for_room_on_a_link(autojump_clock, monkeypatch, writer):
    monkeypatch.setattr("epaxos.node.peers.polls.QUEUE_BYTES", 1_000)
    async with linked_store() as (cluster, link):
        await subscribe_everywhere(link)
        for wire in cluster.network.wires():
            wire.bytes_per_s, wire.window_bytes = 1_000_000, 10_000
        for at in range(4):
            await (await link(writer)).stream.send_all(hiredis.pack_command(("SET", at, Random(at).randbytes(400_000))))
            await trio.sleep(0.02)
        assert all(each["queue_bytes"] > 1_000 for each in cluster.replicas[writer].status()["peers"].values())
        assert await (await link("CA"))("PUBSUB", "NUMSUB", "all") == [b"all", 3]


async def test_pubsub_goes_on_without_a_frozen_peer_that_is_still_linked(autojump_clock):
    async with linked_store() as (cluster, link):
        await subscribe_everywhere(link)
        kv = await link("CA")
        for wire in cluster.network.wires("IR", "CA"):
            wire.stall()
        assert await kv("PUBSUB", "NUMSUB", "all") == [b"all", 2]
        assert cluster.replicas["CA"].status()["peers"]["IR"]["up"]


async def test_pubsub_counts_a_peer_that_is_much_farther_than_the_majority(autojump_clock):
    async with linked_store() as (cluster, link):
        await subscribe_everywhere(link)
        cluster.network.delay("CA", "IR", us=300_000)
        await trio.sleep(5)
        for _ in range(10):
            assert await (await link("CA"))("PUBSUB", "NUMSUB", "all") == [b"all", 3]


async def test_pubsub_fails_if_no_majority_answers(autojump_clock, monkeypatch):
    async with linked_store() as (cluster, link):
        for name in "VA", "IR":
            monkeypatch.setattr(cluster.replicas[name].dispatcher.driver.links.polls, "on_frame", lambda *_: None)
        assert "no answer from IR, VA" in str(await (await link("CA"))("PUBSUB", "NUMSUB", "all"))


@pytest.mark.parametrize(
    ("bound", "value", "why"),
    [("QUEUE_BYTES", 10, "BUSY"), ("POLLS_MAX", 0, "BUSY"), ("QUEUE_BYTES", 900, "its answer")],
)
async def test_pubsub_is_refused_beyond_its_bounds(autojump_clock, monkeypatch, bound, value, why):
    async with linked_store() as (_, link):
        await (await link("VA"))("SUBSCRIBE", "x" * 1_000)
        monkeypatch.setattr(f"epaxos.node.peers.polls.{bound}", value)
        kv = await link("CA")
        assert why in str(await kv("PUBSUB", "CHANNELS"))
        *_, refused, aborted = await kv.pipeline(("MULTI",), ("INCR", "n"), ("PUBSUB", "CHANNELS"), ("EXEC",))
        assert why in str(refused) and "EXECABORT" in str(aborted) and await kv("GET", "n") is None


@pytest.mark.parametrize("data", [b"", b"\x83\x01\x02", b"\x83\x01\x02\x03", b"\xff"])
async def test_a_malformed_poll_is_an_error_of_the_link(data):
    with pytest.raises(ProtocolError):
        PollFrame.decode(data)
