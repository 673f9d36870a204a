"""Each statement of `docs/reference/ordering.md`, on whole replicas in virtual time."""

from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import hiredis
import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

import epaxos
from epaxos.client import Client
from epaxos.kv.server import local
from epaxos.node.config import Config
from epaxos.protocols.registry import PROTOCOLS
from tests.conftest import ClusterText, MakeConfig
from tests.support.cluster import ROUND_US, quiet, running
from tests.support.gateway import USERS, Sites, open_sites, words

pytestmark = pytest.mark.trio

PROTOCOL_CASES = [
    each if each in ("epaxos", "raft") else pytest.param(each, marks=pytest.mark.slow) for each in PROTOCOLS
]
"""The frozen protocols run only in the release check."""
EVERY_PROTOCOL = pytest.mark.parametrize("sites", PROTOCOL_CASES, indirect=True)
APART_S = ROUND_US / 1e6 / 8
"""Commands this far apart are in flight together, and reach the replica in different turns."""


@pytest.fixture
async def sites(
    autojump_clock: MockClock, make_config: MakeConfig, request: pytest.FixtureRequest
) -> AsyncIterator[Sites]:
    async with open_sites(replace(make_config(3), protocol=getattr(request, "param", "epaxos"))) as opened:
        yield opened


class Redis:
    """A connection that sends without waiting for replies."""

    def __init__(self, sites: Sites, name: str = "CA") -> None:
        self._stream, self._reader = sites.call(name), hiredis.Reader(encoding="utf-8", notEnoughData=...)

    async def send(self, *texts: str) -> None:
        for text in texts:
            await self._stream.send_all(words(text))
            await trio.sleep(APART_S)

    async def replies(self, count: int) -> list[Any]:
        found: list[Any] = []
        while len(found) < count:
            if (reply := self._reader.gets()) is ...:
                self._reader.feed(bytes(await self._stream.receive_some()))
            else:
                found.append(str(reply).split()[0] if isinstance(reply, hiredis.ReplyError) else reply)
        return found

    async def ask(self, *texts: str) -> list[Any]:
        await self.send(*texts)
        return await self.replies(sum(text.count(";") + 1 for text in texts))


def waiting(sites: Sites, name: str = "CA") -> int:
    """Return the number of commands that the replica has not proposed yet."""
    return int(sites.cluster.replicas[name].status()["pending"])


async def lease(sites: Sites, prefix: str) -> None:
    await sites.cluster.replicas["CA"].local_reads(prefix)
    await trio.sleep(3)


@EVERY_PROTOCOL
@pytest.mark.parametrize("is_leased", [False, True])
async def test_a_pipeline_keeps_the_order_of_each_key(autojump_clock: MockClock, sites: Sites, is_leased: bool) -> None:
    if is_leased:
        await lease(sites, "k")
    replies = await Redis(sites, "IR").ask("append k a", "get k", "append k b; get k", "get k", "del k", "get k")
    assert replies == [1, "a", 2, "ab", "ab", 1, None]


@pytest.mark.parametrize(("body", "waits"), [("redis.call('publish','news','job')", 1), ("1", 0)])
async def test_the_message_of_a_script_waits_too(
    autojump_clock: MockClock, sites: Sites, body: str, waits: int
) -> None:
    await Redis(sites).send("set job done", f"eval return({body}) 1 other")
    assert waiting(sites) == waits


async def test_commands_on_different_keys_do_not_wait_for_each_other(autojump_clock: MockClock, sites: Sites) -> None:
    await Redis(sites).send("set a 1", "set b 1", "set c 1")
    assert waiting(sites) == 0


@EVERY_PROTOCOL
async def test_a_write_follows_an_earlier_leased_write(autojump_clock: MockClock, sites: Sites) -> None:
    """IR is far, and other clients have just written the data. So the version could be there long before the data."""
    for name in ("CA", "VA"):
        sites.cluster.network.delay(name, "IR", us=5 * ROUND_US)
    await lease(sites, "config:")
    writer, reader = Redis(sites), Redis(sites, "IR")
    for _ in range(12):
        await Redis(sites).send("sadd config:data other")
    await writer.send("sadd config:data new; set config:version 2")
    while await reader.ask("get config:version") != ["2"]:
        pass
    assert await reader.ask("sismember config:data new") == [1]


@EVERY_PROTOCOL
@pytest.mark.parametrize("is_ordered", [True, False])
async def test_a_message_follows_earlier_commands(autojump_clock: MockClock, sites: Sites, is_ordered: bool) -> None:
    publisher, subscriber, reader = Redis(sites), Redis(sites, "VA"), Redis(sites, "VA")
    await subscriber.ask("subscribe news")
    await (publisher.send("set job done") if is_ordered else publisher.ask("epaxos unordered", "set job done"))
    await publisher.send("publish news job")
    assert waiting(sites) == is_ordered
    assert await subscriber.replies(1) == [["message", "news", "job"]]
    assert await reader.ask("get job") == ["done"]


@pytest.mark.parametrize("sites", ["epaxos", "raft"], indirect=True)
async def test_a_message_follows_the_read_of_an_expired_key(autojump_clock: MockClock, sites: Sites) -> None:
    """IR is far. If it proposed its read again, the subscriber's answer to the message would come first."""
    for name in ("CA", "VA"):
        sites.cluster.network.delay(name, "IR", us=5 * ROUND_US)
    publisher, subscriber, worker = Redis(sites, "IR"), Redis(sites), Redis(sites)
    await subscriber.ask("subscribe news")
    await worker.ask("set job old px 2000")
    await trio.sleep(2)
    await publisher.send("get job; publish news job")
    await subscriber.replies(1)
    await worker.ask("set job new")
    assert (await publisher.replies(2))[0] is None


@EVERY_PROTOCOL
async def test_an_unordered_connection_has_its_replies_in_order_and_its_transactions_whole(
    autojump_clock: MockClock, sites: Sites
) -> None:
    redis = Redis(sites)
    await redis.ask("epaxos unordered")
    replies = await redis.ask("incr k", "echo between", "multi", "incr k", "incr k", "exec", "incr k")
    before, echoed, _, _, _, (first, second), after = replies
    assert (echoed, second, sorted((before, first, second, after))) == ("between", first + 1, [1, 2, 3, 4])


@pytest.mark.parametrize("text", ["incr k", "multi; incr k; exec", "eval return(1) 1 k"])
@pytest.mark.parametrize(
    ("setting", "is_ordered"), [("ping", 1), ("epaxos unordered", 0), ("epaxos unordered; reset", 1)]
)
async def test_only_an_ordered_connection_waits(
    autojump_clock: MockClock, sites: Sites, text: str, setting: str, is_ordered: int
) -> None:
    redis = Redis(sites)
    await redis.ask("eval return(1) 1 k")  # the first calls of a script wait for each other
    await redis.ask(setting)
    await redis.send(text, text)
    assert waiting(sites) == is_ordered


async def test_an_unordered_connection_keeps_its_order_from_watch_to_exec(
    autojump_clock: MockClock, sites: Sites
) -> None:
    redis = Redis(sites)
    await redis.ask("epaxos unordered")
    await redis.send("watch k", "get k")
    assert waiting(sites) == 1
    assert await redis.replies(2) == ["OK", None]
    await redis.ask("unwatch")
    await trio.sleep(1)
    await redis.send("watch k", "multi; set k 1; exec")
    assert waiting(sites) == 1
    assert (await redis.replies(4))[-1] == ["OK"]
    await redis.send("incr k", "incr k")
    assert waiting(sites) == 0


async def test_every_role_may_give_up_the_order_outside_a_transaction(
    autojump_clock: MockClock, cluster_text: ClusterText
) -> None:
    async with open_sites(Config.parse(cluster_text(3) + USERS)) as sites:
        redis = Redis(sites)
        assert await redis.ask("epaxos unordered", "auth a-reader a-reader-word") == ["NOAUTH", "OK"]
        assert await redis.ask("multi; epaxos unordered; exec") == ["OK", "ERR", "EXECABORT"]
        assert await redis.ask("epaxos unordered now", "epaxos unordered") == ["ERR", "OK"]


async def increments(sites: Sites, kv: Client, at: str) -> tuple[int, list[int]]:
    """Let three tasks raise one counter. Return how many of their commands have waited, and the results."""
    results: dict[int, int] = {}

    async def incr(number: int) -> None:
        results[number] = await kv.incr("k")

    await kv.set("k", 0)
    await trio.sleep(1)
    async with trio.open_nursery() as nursery:
        for number in range(3):
            nursery.start_soon(incr, number)
            await trio.sleep(APART_S)
        await wait_all_tasks_blocked()
        waited = waiting(sites, at)
    return waited, [results[number] for number in range(3)]


@EVERY_PROTOCOL
@pytest.mark.parametrize("fifo", [False, True])
async def test_the_tasks_of_a_client_are_a_pipeline(autojump_clock: MockClock, sites: Sites, fifo: bool) -> None:
    async with Client(sites.cluster.config, "IR", connect=sites.connect, fifo=fifo) as kv:
        assert await increments(sites, kv, "IR") == (0 if fifo else 2, [1, 2, 3])


async def test_an_unordered_client_asks_again_after_a_failover(autojump_clock: MockClock, sites: Sites) -> None:
    dead = set()

    async def connect(address):
        stream = await sites.connect(address)
        if address in dead:  # its gateway would answer from a closed store
            await stream.aclose()
            raise ConnectionRefusedError
        return stream

    async with Client(sites.cluster.config, "CA", connect=connect, ordered=False) as kv:
        assert (await increments(sites, kv, "CA"))[0] == 0
        dead.add(sites.cluster.config.replica("CA").client)
        await sites.kill("CA")
        waited, results = await increments(sites, kv, "VA")
        assert (waited, sorted(results), sites.gateways["VA"].connections) == (0, [1, 2, 3], 1)


async def test_an_unordered_client_works_with_a_replica_that_refuses(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(local._ANSWERS, b"epaxos|unordered", lambda context: b"-ERR unknown subcommand\r\n")
    async with Client(sites.cluster.config, "CA", connect=sites.connect, ordered=False) as kv:
        assert await increments(sites, kv, "CA") == (2, [1, 2, 3])


@pytest.mark.parametrize("kind", [epaxos.Client, epaxos.AsyncioClient, epaxos.SyncClient])
async def test_fifo_cannot_be_unordered(make_config: MakeConfig, kind: Any) -> None:
    with pytest.raises(ValueError, match="choose one"):
        kind(make_config(3), fifo=True, ordered=False)


class Journal(epaxos.StateMachine):
    """Answers each command with the commands so far."""

    def __init__(self) -> None:
        self.text = b""

    def apply(self, command: bytes) -> bytes:
        self.text += command
        return self.text

    def save(self) -> list[bytes]:
        return [self.text]

    def load(self, chunks: Any) -> None:
        self.text = b"".join(chunks)


@pytest.mark.parametrize("protocol", PROTOCOL_CASES)
async def test_proposals_keep_the_order_of_a_key(
    autojump_clock: MockClock, make_config: MakeConfig, protocol: str
) -> None:
    async with running(replace(make_config(3), protocol=protocol), Journal) as cluster:
        await quiet(cluster)
        results = await cluster.replicas["IR"].propose_many([(each, [b"k"]) for each in (b"a", b"b", b"c")])
        assert results == [b"a", b"ab", b"abc"]
