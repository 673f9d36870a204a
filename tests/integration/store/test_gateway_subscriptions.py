"""Subscribers at the gateway: the order of messages and replies, the bounds, and every way in which they end."""

import pytest
import trio

from epaxos.command import Batch
from epaxos.errors import Rejected, Unknown
from epaxos.ids import BatchNumber
from epaxos.kv.keyspace.channels import CHANNEL
from epaxos.kv.server.gateway import Gateway
from epaxos.kv.server.subscriptions import MAX_CHANNELS, MAX_PATTERNS
from epaxos.node.config.limits import LimitsConfig
from tests.support.fake_replica import FakeReplica, request
from tests.support.gateway import LIMITS, connected, receive, receive_rest, settled

pytestmark = pytest.mark.trio

HELLO_3 = b"HELLO 3\r\n"


def told(*words: bytes | int | None, push: bool = False) -> bytes:
    """A message or a reply to a subscriber."""
    null = b"_\r\n" if push else b"$-1\r\n"
    parts = [
        null if word is None else b":%d\r\n" % word if isinstance(word, int) else b"$%d\r\n%b\r\n" % (len(word), word)
        for word in words
    ]
    return (b">" if push else b"*") + b"%d\r\n" % len(parts) + b"".join(parts)


async def expect(stream: trio.abc.Stream, *parts: bytes) -> None:
    """Exactly these bytes come, and no more for now."""
    expected = b"".join(parts)
    assert await receive(stream, len(expected)) == expected
    with trio.move_on_after(0):
        await settled()
        raise AssertionError(await stream.receive_some())


async def greeted(stream: trio.abc.Stream) -> None:
    """The client speaks RESP3."""
    await stream.send_all(HELLO_3)
    await settled()
    assert (await stream.receive_some()).startswith(b"%7")


async def test_a_subscriber_in_resp2_may_say_little_until_it_has_left_everything() -> None:
    async with connected(FakeReplica()) as client:
        await client.send_all(
            b"SUBSCRIBE a\r\nGET k\r\nPING\r\nRESET\r\nGET k\r\nSUBSCRIBE a\r\nUNSUBSCRIBE\r\nPING\r\n"
        )
        await expect(
            client,
            told(b"subscribe", b"a", 1),
            b"-ERR Can't execute 'get': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in "
            b"this context\r\n",
            told(b"pong", b""),
            b"+RESET\r\n$-1\r\n",
            told(b"subscribe", b"a", 1),
            told(b"unsubscribe", b"a", 0),
            b"+PONG\r\n",
        )


async def test_a_message_comes_after_the_reply_to_its_subscribe() -> None:
    replica = FakeReplica(holding=True)
    async with connected(replica) as client, connected(replica) as publisher:
        await client.send_all(request(b"SUBSCRIBE", b"a") + request(b"SUBSCRIBE", b"b"))
        await publisher.send_all(request(b"PUBLISH", b"b", b"m"))
        await settled()
        for number in (1, 2):
            replica.answer(number)
        await settled()
        replica.answer(0)
        await expect(client, told(b"subscribe", b"a", 1), told(b"subscribe", b"b", 2), told(b"message", b"b", b"m"))


async def test_a_message_waits_for_no_other_subscribe() -> None:
    replica = FakeReplica(holding=True)
    async with connected(replica) as client, connected(replica) as publisher:
        await client.send_all(request(b"SUBSCRIBE", b"a"))
        await settled()
        replica.answer(0)
        await client.send_all(request(b"SUBSCRIBE", b"b"))
        await publisher.send_all(request(b"PUBLISH", b"a", b"m"))
        await settled()
        replica.answer(2)
        await expect(client, told(b"subscribe", b"a", 1), told(b"message", b"a", b"m"))


async def test_no_older_reply_comes_after_a_message() -> None:
    replica = FakeReplica(holding=True)
    async with connected(replica) as client, connected(replica) as publisher:
        await greeted(client)
        await client.send_all(request(b"SUBSCRIBE", b"a"))
        await settled()
        replica.answer(0)
        await client.send_all(request(b"INCR", b"n") + request(b"GET", b"k"))
        await publisher.send_all(request(b"PUBLISH", b"a", b"m"))
        await settled()
        replica.answer(1, first=1, count=1)
        replica.answer(2)
        await settled()
        replica.answer(1, first=0, count=1)
        await expect(
            client, told(b"subscribe", b"a", 1, push=True), b":1\r\n_\r\n", told(b"message", b"a", b"m", push=True)
        )


async def test_publish_counts_the_subscribers_here_and_not_in_a_transaction() -> None:
    replica = FakeReplica()
    async with connected(replica) as client, connected(replica) as publisher:
        await client.send_all(b"SUBSCRIBE a b\r\nPSUBSCRIBE a*\r\nSSUBSCRIBE a\r\n")
        await settled()
        await publisher.send_all(
            b"SET k 1\r\nPUBLISH a 1\r\nPUBLISH b 2\r\nSPUBLISH a 3\r\nPUBLISH c 4\r\nGET k\r\n"
            b"MULTI\r\nPUBLISH a 5\r\nEXEC\r\nPUBSUB NUMSUB a c\r\nPUBSUB NUMPAT\r\n"
        )
        await expect(
            publisher,
            b"+OK\r\n:2\r\n:1\r\n:1\r\n:0\r\n$1\r\n1\r\n",
            b"+OK\r\n+QUEUED\r\n*1\r\n:0\r\n",
            told(b"a", 1, b"c", 0),
            b":1\r\n",
        )


async def test_a_subscriber_that_never_reads_is_closed_and_the_others_get_everything() -> None:
    replica = FakeReplica()
    gateway = Gateway(replica, LimitsConfig(client_output_bytes=100_000))
    message = told(b"message", b"a", bytes(10_000))
    async with trio.open_nursery() as nursery:
        ends = [trio.testing.lockstep_stream_pair() for _ in range(2)]
        for _, theirs in ends:
            nursery.start_soon(gateway.serve, theirs)
        (silent, _), (reader, _) = ends
        for each in (silent, reader):
            await each.send_all(request(b"SUBSCRIBE", b"a"))
        assert await receive(reader, 30) == told(b"subscribe", b"a", 1)
        for _ in range(30):
            replica.channels.publish(CHANNEL + b"a", bytes(10_000))
            assert await receive(reader, len(message)) == message
        await settled()
        assert gateway.connections == 1
        assert replica.channels.count(CHANNEL + b"a") == 1
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("error", [Rejected("no_quorum"), Unknown("the deadline passed")])
async def test_who_could_not_subscribe_is_told_and_sent_away(error: Rejected | Unknown) -> None:
    replica = FakeReplica(holding=True)
    async with connected(replica) as client:
        await client.send_all(request(b"SUBSCRIBE", b"a") + request(b"PING"))
        await settled()
        replica.fail(0, error)
        reply, _, rest = (await receive_rest(client)).partition(b"\r\n")
        assert reply[:1] == b"-" and rest == told(b"pong", b"")
        replica.kv.apply_batch(Batch.of(BatchNumber(0, 1, 1), replica.submitted[0].run), [])
        assert replica.channels.names(CHANNEL) == [], "it has executed after all"


async def test_a_connection_that_ends_leaves_nothing_behind() -> None:
    replica = FakeReplica()
    async with connected(replica) as client:
        await client.send_all(b"SUBSCRIBE a b\r\nPSUBSCRIBE p*\r\nSSUBSCRIBE s\r\nUNSUBSCRIBE b\r\n")
        await settled()
        assert replica.channels.names(CHANNEL) == [b"a"]
    assert replica.channels.names(CHANNEL) == [] and replica.channels.count_patterns() == 0


async def test_who_unsubscribes_before_the_subscription_has_begun_hears_nothing() -> None:
    replica = FakeReplica(holding=True)
    async with connected(replica) as client:
        await client.send_all(b"SUBSCRIBE a b\r\nUNSUBSCRIBE a\r\n")
        await settled()
        replica.answer(0)
        assert replica.channels.names(CHANNEL) == [b"b"]
        await expect(client, told(b"subscribe", b"a", 1), told(b"subscribe", b"b", 2), told(b"unsubscribe", b"a", 1))


async def test_subscriptions_of_a_connection_are_bounded() -> None:
    async with connected(FakeReplica(), LIMITS) as client:
        patterns = [b"%d*" % number for number in range(MAX_PATTERNS)]
        await client.send_all(request(b"PSUBSCRIBE", *patterns) + request(b"PSUBSCRIBE", b"more"))
        expected = b"".join(told(b"psubscribe", each, count) for count, each in enumerate(patterns, 1))
        await expect(
            client,
            expected,
            b"-REJECTED too_large: a connection subscribes to %d patterns at most: not applied\r\n" % MAX_PATTERNS,
        )
        await client.send_all(request(b"SUBSCRIBE", *(b"%d" % number for number in range(MAX_CHANNELS + 1))))
        await expect(
            client,
            b"-REJECTED too_large: a connection subscribes to %d channels at most: not applied\r\n" % MAX_CHANNELS,
        )


async def test_subscribing_has_no_place_in_a_transaction_or_a_session() -> None:
    async with connected(FakeReplica()) as client:
        await client.send_all(b"MULTI\r\nSUBSCRIBE a\r\nEXEC\r\nEPAXOS CALL 0.1.1 1 0 SUBSCRIBE a\r\n")
        await settled()
        lines = (await client.receive_some()).splitlines()
        assert lines[1] == b"-ERR Command not allowed inside a transaction"
        assert lines[2].startswith(b"-EXECABORT") and lines[3].endswith(b"has no place in a session")


async def test_a_pattern_that_is_costly_to_match_is_refused() -> None:
    name, pattern = b"a" * 60_000, b"*%bb*" % (b"?" * 30_000)
    async with connected(FakeReplica()) as client:
        await greeted(client)
        await client.send_all(request(b"SUBSCRIBE", name))
        await expect(client, told(b"subscribe", name, 1, push=True))
        await client.send_all(request(b"PUBSUB", b"CHANNELS", pattern))
        assert (await client.receive_some()).startswith(b"-ERR over budget")
        await client.send_all(request(b"PSUBSCRIBE", pattern))
        assert (await client.receive_some()).startswith(b"-REJECTED too_large: a part between two stars")
