"""Real replicas whose memory fills up, and the end of a process that cannot go on."""

import os
import resource
import signal
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import trio

import epaxos
from epaxos.bench.harness.cluster import ClusterError, ClusterSpec, LocalCluster, local_cluster
from epaxos.bench.load.resp import ErrorReply
from epaxos.client.lock import RENEW
from tests.conftest import WITHIN_S

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

PATIENT = {"request_timeout_ms": int(WITHIN_S * 1000)}


async def fill(cluster: LocalCluster, name: str, words: str) -> tuple[int, str]:
    """Repeat a command, with a number for `#`, until it is refused. Return how many were applied, and the error."""
    for number in range(1_000):
        try:
            await cluster.ask(name, *words.replace("#", str(number)).split())
        except ErrorReply as error:
            return number, str(error)
    raise AssertionError("no write was refused")


async def until_writable(cluster: LocalCluster, name: str) -> None:
    while True:
        try:
            return await cluster.ask(name, "SET", "again", "1")
        except ErrorReply as error:
            assert str(error).startswith("OOM ")
        await trio.sleep(0.1)


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_one_full_replica_stops_the_writes_of_all_until_keys_are_deleted(protocol: str, tmp_path: Path) -> None:
    spec = ClusterSpec(names=("CA", "VA"), directory=tmp_path, protocol=protocol, limits=PATIENT)
    with trio.fail_after(2 * WITHIN_S):
        async with local_cluster(spec) as cluster, epaxos.Client(tmp_path / "cluster.toml", "CA") as kv:
            await cluster.stop("VA")
            cluster.spec = replace(spec, program=("bash", "-c", 'ulimit -d 300000 && exec "$@"', "-", *spec.program))
            await cluster.launch("VA")
            await cluster.wait_ready(within_s=WITHIN_S)
            count, error = await fill(cluster, "CA", "SETRANGE page:# 1000000 x")
            assert error.startswith("OOM ") and "replica VA" in error
            assert await cluster.ask("VA", "DBSIZE") == count > 20, "a refused write is not applied"
            assert "derived from `ulimit -d`" in (await fill(cluster, "VA", "SET k v"))[1]
            assert "memory_full" in (tmp_path / "VA.log").read_text().partition("memory_low")[2]
            assert b"epaxos_memory_shortage 2" in await cluster.ask("VA", "EPAXOS", "METRICS")
            limit = (await cluster.ask("VA", "CONFIG", "GET", "maxmemory"))[1]
            assert count * 1_000_000 < int(limit) < 300_000_000
            with pytest.raises(epaxos.Rejected, match=r"^no_memory"):
                await kv.set("k", "v")
            # Under `ulimit -d`, the first `heap.STACKS_BYTES` that go back to the system lower the limit too.
            assert await kv.execute("DEL", *(f"page:{number}" for number in range(count // 2))) == count // 2
            await until_writable(cluster, "CA")
            await kv.set("k", "v")
            cluster.check()


@pytest.mark.parametrize("value_bytes", [300, 3_000], ids=["Python's allocator", "malloc"])
async def test_writes_return_after_deletes_that_free_no_whole_page(value_bytes: int, tmp_path: Path) -> None:
    spec = ClusterSpec(names=("CA",), directory=tmp_path, limits={**PATIENT, "memory_bytes": 100_000_000})
    with trio.fail_after(2 * WITHIN_S):
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            fields = [str(number) for number in range(500_000 // value_bytes)]
            count, error = await fill(cluster, "CA", "HSET h# " + " ".join(f"{f} {'x' * value_bytes}" for f in fields))
            assert error.startswith("OOM ")
            for number in range(count):
                await cluster.ask("CA", "HDEL", f"h{number}", *fields[::2])
            await until_writable(cluster, "CA")


async def test_a_lock_is_renewed_and_released_at_the_limit(tmp_path: Path) -> None:
    spec = ClusterSpec(names=("CA",), directory=tmp_path, limits={**PATIENT, "memory_bytes": 100_000_000})
    with trio.fail_after(2 * WITHIN_S):
        async with local_cluster(spec) as cluster, epaxos.Client(tmp_path / "cluster.toml", "CA") as kv:
            await cluster.wait_ready(within_s=WITHIN_S)
            async with kv.lock("job", ttl=1_000) as held:
                await fill(cluster, "CA", "SETRANGE page:# 1000000 x")
                assert await kv.execute("EVAL", RENEW, 1, "job", held.value, 2_000_000) == 1
                name = await cluster.ask("CA", "SCRIPT", "LOAD", RENEW)
                assert await kv.execute("EVALSHA", name, 1, "job", held.value, 2_000_000) == 1
                for call in ("redis.call('set',", "redis.call(ARGV[1],", "local f = redis.call f('set',"):
                    with pytest.raises(ErrorReply, match=r"^OOM "):
                        await cluster.ask("CA", "EVAL", f"{call} KEYS[1], 1)", "2", "a", "b", "set")
            assert await kv.get("job") is None


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_a_pipeline_that_needs_more_than_all_memory_is_refused_midway(protocol: str, tmp_path: Path) -> None:
    spec = ClusterSpec(names=("CA", "VA", "IR"), directory=tmp_path, protocol=protocol, limits=PATIENT)
    spec = replace(spec, program=("bash", "-c", 'ulimit -d 300000 && exec "$@"', "-", *spec.program))
    with trio.fail_after(2 * WITHIN_S):
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            replies = b""
            async with await cluster.connect("CA") as stream:
                await stream.send_all(b"".join(b"SETRANGE %d 1000000 x\r\n" % number for number in range(600)))
                while replies.count(b"\n") < 600:
                    more = await stream.receive_some()
                    assert more, "the replica stopped"
                    replies += more
            for name in spec.names:
                assert await cluster.ask(name, "DBSIZE") == 600 - replies.count(b"-OOM ") > 20


async def last_line(cluster: LocalCluster) -> str:
    with pytest.raises(ClusterError):
        while True:
            cluster.check()
            await trio.sleep(0.1)
    return (cluster.spec.directory / "CA.log").read_text().splitlines()[-1]


async def test_a_replica_that_is_refused_memory_exits_and_says_so(tmp_path: Path) -> None:
    with trio.fail_after(WITHIN_S):
        async with local_cluster(ClusterSpec(names=("CA",), directory=tmp_path, limits=PATIENT)) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            resource.prlimit(cluster.pid("CA"), resource.RLIMIT_DATA, (200 << 20, 200 << 20))  # below its limit
            async with await cluster.connect("CA") as stream:
                await stream.send_all(b"".join(b"SETRANGE %d 1000000 x\r\n" % number for number in range(400)))
                assert (await last_line(cluster)).startswith("epaxos: out of memory")


HUNG = """
import threading
from epaxos.cli import main
from epaxos.node.health import watchdog
from epaxos.storage.wal_store import WalStore
watchdog.SHUTDOWN_S = 0.1
WalStore.close = lambda self: threading.Event().wait()
main()
"""


async def test_a_replica_whose_disk_hangs_exits_when_it_is_asked_to(tmp_path: Path) -> None:
    spec = ClusterSpec(names=("CA",), directory=tmp_path, program=(sys.executable, "-c", HUNG))
    with trio.fail_after(WITHIN_S):
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            os.kill(cluster.pid("CA"), signal.SIGTERM)
            await last_line(cluster)
    assert "check whether the disk hangs" in (tmp_path / "CA.log").read_text()
