"""Reads that one replica answers alone: over connections, and by the native client."""

from collections.abc import AsyncIterator

import pytest
import trio
from trio.testing import MockClock

from epaxos.client import Client, ResponseError, Stale
from epaxos.node.config import Config
from tests.conftest import ClusterText
from tests.support.fake_replica import FakeReplica, request
from tests.support.gateway import Sites, connected, open_sites, receive

pytestmark = pytest.mark.trio

NOT_A_READ = b"ERR '%b' does not only read keys"


async def say(stream: trio.abc.Stream, *lines: str) -> bytes:
    """Send commands at once, then a PING. Return the replies before its own."""
    await stream.send_all(b"".join(request(*line.encode().split()) for line in lines) + request(b"ECHO", b"the end"))
    reply = b""
    while not reply.endswith(b"$7\r\nthe end\r\n"):
        reply += await receive(stream, 1)
    return reply.removesuffix(b"$7\r\nthe end\r\n")


async def test_after_readonly_this_replica_answers_what_only_reads() -> None:
    replica = FakeReplica()
    async with connected(replica) as client:
        assert await say(client, "set k v", "get k") == b"+OK\r\n$1\r\nv\r\n"
        assert (replica.commands, replica.read_alone) == (2, 0)
        mixed = await say(client, "readonly", "get k", "mget k x", "set x 1", "get x", "dbsize")
        assert mixed == b"+OK\r\n$1\r\nv\r\n*2\r\n$1\r\nv\r\n$-1\r\n+OK\r\n$1\r\n1\r\n:2\r\n"
        assert (replica.commands, replica.read_alone) == (3, 4)
        assert await say(client, "readwrite", "get k") == b"+OK\r\n$1\r\nv\r\n"
        assert (replica.commands, replica.read_alone) == (4, 4)
        await say(client, "readonly", "reset", "get k")
        assert replica.read_alone == 4


async def test_a_transaction_that_only_reads_is_one_stale_read() -> None:
    replica = FakeReplica()
    async with connected(replica) as client:
        await say(client, "mset a 1 b 2", "readonly")
        queued = b"+OK\r\n" + 2 * b"+QUEUED\r\n"
        assert await say(client, "multi", "get a", "get b", "exec") == queued + b"*2\r\n$1\r\n1\r\n$1\r\n2\r\n"
        assert (replica.commands, replica.read_alone) == (1, 1)
        assert await say(client, "multi", "get a", "incr a", "exec") == queued + b"*2\r\n$1\r\n1\r\n:2\r\n"
        assert (replica.commands, replica.read_alone) == (2, 1)


@pytest.mark.parametrize("dialect", [2, 3])
async def test_a_stale_read_comes_with_its_age(dialect: int) -> None:
    replica, nil = FakeReplica(), b"_\r\n" if dialect == 3 else b"$-1\r\n"
    async with connected(replica) as client:
        await say(client, f"hello {dialect}", "set k v", "rpush l a")
        assert await say(client, "epaxos stale get k") == b"*2\r\n" + nil + b"$1\r\nv\r\n"
        replica.age_ms = 17
        assert await say(client, "epaxos STALE get none") == b"*2\r\n:17\r\n" + nil
        assert await say(client, "epaxos stale lrange l 0 -1") == b"*2\r\n:17\r\n*1\r\n$1\r\na\r\n"
        assert (replica.commands, replica.read_alone) == (2, 3)


async def test_a_wrong_stale_read_is_refused() -> None:
    replica = FakeReplica()
    async with connected(replica) as client:
        await say(client, "rpush l a")
        assert (await say(client, "epaxos stale get l")).startswith(b"-WRONGTYPE")
        for name in ("set k v", "incr k", "ping", "epaxos status", "exec"):
            refused = b"-" + NOT_A_READ % name.split()[0].encode() + b"\r\n"
            assert await say(client, f"epaxos stale {name}") == refused
        assert await say(client, "epaxos stale get") == b"-ERR wrong number of arguments for 'get' command\r\n"
        assert (await say(client, "epaxos stale")).startswith(b"-ERR wrong number of arguments for 'epaxos|stale'")
        assert (await say(client, "epaxos stale nosuch k")).startswith(b"-ERR unknown command 'nosuch'")
        assert b"EXECABORT" in await say(client, "multi", "epaxos stale get k", "exec")
        assert b"EXECABORT" in await say(client, "multi", "readonly", "exec")
        assert await say(client, "get l") and replica.read_alone == 1


@pytest.fixture
async def site(autojump_clock: MockClock, cluster_text: ClusterText) -> AsyncIterator[Sites]:
    """Three replicas behind gateways."""
    async with open_sites(Config.parse(cluster_text(3))) as sites:
        yield sites


async def test_the_client_reads_without_a_quorum_and_learns_the_age(autojump_clock: MockClock, site: Sites) -> None:
    async with Client(site.cluster.config, "CA", connect=site.connect) as kv:
        await kv.set("k", "v")
        assert await kv.get("k", stale=True) == Stale(b"v", None)
        await trio.sleep(0.5)
        began_s = trio.current_time()
        value, age_ms = await kv.get("k", stale=True)
        assert value == b"v" and age_ms is not None and age_ms <= 500
        assert trio.current_time() == began_s, "other replicas are 20 ms away"
        await site.cluster.stop("VA", "IR")
        await trio.sleep(30)
        found = await kv.stale("MGET", "k", "none")
        assert found.value == [b"v", None] and found.age_ms is not None and found.age_ms >= 30_000
        assert site.cluster.replicas["CA"].status()["state_age_ms"] == found.age_ms
        info = await kv.execute("INFO", "replication")
        assert b"state_age_ms:%d\r\n" % found.age_ms in info and b"role:slave" in info
        with pytest.raises(ResponseError, match="does not only read"):
            await kv.stale("DEL", "k")
        for word in ("READONLY", "readwrite"):
            with pytest.raises(ValueError, match="all users of this client"):
                await kv.execute(word)


async def test_the_client_finds_an_expired_key_absent_without_a_quorum(autojump_clock: MockClock, site: Sites) -> None:
    async with Client(site.cluster.config, "CA", connect=site.connect) as kv:
        await kv.execute("SET", "k", "v", "EX", 60)
        await site.cluster.stop("VA", "IR")
        assert (await kv.get("k", stale=True)).value == b"v"
        await trio.sleep(61)
        began_s = trio.current_time()
        assert (await kv.get("k", stale=True)).value is None and trio.current_time() == began_s


async def test_a_readonly_pipeline_reads_its_own_writes(autojump_clock: MockClock, site: Sites) -> None:
    async with await site.connect(site.cluster.config.replicas[0].client) as client:
        found = await say(client, "readonly", "set k 1", "get k", "set k 2", "get k", "del k")
    assert found == b"+OK\r\n+OK\r\n$1\r\n1\r\n+OK\r\n$1\r\n2\r\n:1\r\n"
