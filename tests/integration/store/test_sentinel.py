"""Replicas as Redis Sentinels, in virtual time: their answers, their channels, and the connections that they close."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import hiredis
import pytest
import trio
from trio.testing import MockClock

from epaxos.errors import ConfigError, Rejected
from epaxos.kv.server.sites import BACK_AFTER_S
from epaxos.node.config import Config
from tests.conftest import ClusterText
from tests.support.client_ports import Ports, learner, serving
from tests.support.cluster import Cluster
from tests.support.gateway import USERS, words

CLOSED = "the connection is closed"
ON = "sentinel = true\n"


class Redis:
    """One connection of a Redis client. An error is returned as its text."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream, self._reader = stream, hiredis.Reader(encoding="utf-8", notEnoughData=...)

    async def send(self, text: str) -> None:
        await self._stream.send_all(words(text))

    async def __call__(self, text: str = "") -> Any:
        """Send commands, if any, and return the next reply."""
        try:
            if text:
                await self.send(text)
            while (reply := self._reader.gets()) is ...:
                if not (data := await self._stream.receive_some()):
                    return CLOSED
                self._reader.feed(bytes(data))
        except trio.BrokenResourceError:
            return CLOSED
        return str(reply) if isinstance(reply, hiredis.ReplyError) else reply


class World:
    """CA, VA and IR. VA is nearer to CA than IR is."""

    def __init__(self, cluster: Cluster, ports: Ports) -> None:
        self.cluster, self.ports = cluster, ports

    async def connect(self, name: str, *commands: str) -> Redis:
        redis = Redis(await self.ports.connect(self.cluster.config.replica(name).client))
        for command in commands:
            await redis(command)
        return redis

    def address(self, name: str) -> list[str]:
        return [str(part) for part in self.cluster.config.replica(name).client]

    async def master(self, site: str, *, at: str) -> Any:
        """Return the name of the replica to which a Sentinel sends the clients of a site, or its error."""
        reply = await (await self.connect(at))(f"sentinel get-master-addr-by-name {site}")
        return next((name for name in self.cluster.config.names if self.address(name) == reply), reply)

    def cut_off(self, name: str) -> None:
        for other in set(self.cluster.config.names) - {name}:
            self.cluster.network.cut(name, other)


@pytest.fixture
def world(cluster_text: ClusterText, monkeypatch: pytest.MonkeyPatch) -> Any:
    @asynccontextmanager
    async def opened(top: str = ON, tail: str = "") -> AsyncIterator[World]:
        ports = Ports(monkeypatch)
        async with serving(Config.parse(top + cluster_text(3) + tail)) as cluster:
            cluster.network.delay("CA", "VA", us=2_000)
            await trio.sleep(BACK_AFTER_S + 3)  # each replica has stood in for those that became ready after it
            yield World(cluster, ports)

    return opened


@pytest.mark.parametrize(
    ("top", "client", "said"), [('sentinel = "yes"\n', "127.0.0.1", "true or false"), (ON, "0.0.0.0", "client_listen")]
)
def test_a_file_that_would_mislead_clients_is_refused(
    cluster_text: ClusterText, top: str, client: str, said: str
) -> None:
    with pytest.raises(ConfigError, match=said):
        Config.parse(top + cluster_text(3).replace('client = "127.0.0.1', f'client = "{client}'))


@pytest.mark.trio
async def test_without_the_setting_all_stays_as_released(autojump_clock: MockClock, world: Any) -> None:
    async with world("") as w:
        redis, listener = await w.connect("CA"), await w.connect("VA", "subscribe +switch-master")
        for command in ("masters", "get-master-addr-by-name CA"):
            assert "`sentinel = true`" in await redis(f"sentinel {command}")
        await redis("publish +switch-master mine")
        assert await listener() == ["message", "+switch-master", "mine"]
        w.cut_off("CA")
        await trio.sleep(10)
        assert (await redis("incr n")).startswith("NOQUORUM")
        assert (await redis("role"))[0] == "slave"


@pytest.mark.trio
async def test_each_site_is_a_master_and_each_voter_a_sentinel(autojump_clock: MockClock, world: Any) -> None:
    async with world() as w:
        assert [await w.master(site, at="IR") for site in ("CA", "ca", "IR", "SG")] == ["CA", "CA", "IR", None]
        redis = await w.connect("IR")
        assert {row[1] for row in await redis("sentinel masters")} == {"CA", "VA", "IR", "ca", "va", "ir"}
        assert [row[1] for row in await redis("sentinel sentinels CA")] == ["CA", "VA"]
        assert await redis("sentinel master SG") == "ERR No such master with that name"
        assert await redis("role") == ["master", 0, []]


@pytest.mark.trio
async def test_every_user_hears_a_switch_and_none_can_announce_one(autojump_clock: MockClock, world: Any) -> None:
    async with world(tail=USERS) as w:
        listener = await w.connect("IR", "auth a-reader a-reader-word")
        assert (await listener("subscribe +switch-master b:news")).startswith("NOPERM")
        assert await listener("subscribe +switch-master") == ["subscribe", "+switch-master", 1]
        root = await w.connect("VA", "auth root root-word")
        everything = await w.connect("IR", "auth root root-word", "psubscribe *")
        for command in ("publish +switch-master x", "eval redis.call('publish','+switch-master','x') 0", "publish n y"):
            await root(command)
        assert await everything() == ["pmessage", "*", "n", "y"]
        w.cut_off("CA")
        for name in ("ca", "CA"):
            assert await listener() == [
                "message",
                "+switch-master",
                " ".join((name, *w.address("CA"), *w.address("VA"))),
            ]


@pytest.mark.trio
async def test_a_failed_replica_sends_its_redis_clients_to_the_nearest(autojump_clock: MockClock, world: Any) -> None:
    async with world() as w:
        plain, stale = await w.connect("CA"), await w.connect("CA", "readonly")
        native = await w.connect("CA", "epaxos members")
        w.cut_off("CA")
        assert await plain() == CLOSED
        assert [await w.master("CA", at=name) for name in ("VA", "IR")] == ["VA", "VA"]
        assert await w.master("CA", at="CA") == "VA", "its best guess"
        assert await stale("get k") is None
        assert (await native("incr n")).startswith("NOQUORUM")


@pytest.mark.trio
async def test_a_sentinel_that_is_cut_off_names_the_replica_that_served_last(
    autojump_clock: MockClock, world: Any
) -> None:
    async with world() as w:
        w.cut_off("VA")
        for _ in range(40):
            await trio.sleep(0.25)
            assert [await w.master(site, at="VA") for site in ("CA", "IR")] == ["CA", "IR"]
        redis = await w.connect("VA")
        assert (await redis("sentinel master CA"))[3:6:2] == w.address("CA")
        assert await redis("sentinel masters") == [], "redis-py asks the next one"
        w.cluster.network.heal()
        await trio.sleep(BACK_AFTER_S + 3)
        await w.cluster.stop("CA")
        await trio.sleep(3)
        assert await w.master("CA", at="VA") == "VA"
        w.cut_off("VA")
        await trio.sleep(10)
        assert await w.master("CA", at="VA") == "IR"


@pytest.mark.trio
async def test_clients_return_to_a_site_only_when_it_is_steady_and_between_commands(
    autojump_clock: MockClock, world: Any
) -> None:
    async with world() as w:
        resident = await w.connect("VA")
        await trio.sleep(3)
        w.cut_off("CA")
        await trio.sleep(3)
        idle, busy = await w.connect("VA"), await w.connect("VA", "multi", "incr n")
        listener = await w.connect("VA", "subscribe news")
        for _ in range(3):
            w.cluster.network.heal()
            await trio.sleep(BACK_AFTER_S - 1)
            assert [await w.master("CA", at=name) for name in ("VA", "IR")] == ["VA", "VA"]
            w.cut_off("CA")
            await trio.sleep(3)
        assert await idle("ping") == "PONG"
        w.cluster.network.heal()
        assert await idle() == CLOSED
        assert [await w.master("CA", at=name) for name in ("CA", "VA", "IR")] == ["CA"] * 3
        assert [await busy("exec"), await busy()] == [[1], CLOSED]
        assert await resident("publish news hello") == 1
        assert await listener() == ["message", "news", "hello"]


@pytest.mark.trio
async def test_a_stand_in_does_not_cut_a_pipeline_that_comes_in_pieces(autojump_clock: MockClock, world: Any) -> None:
    """After half of the replies, redis-py would send all commands again, and count twice."""
    async with world() as w:
        w.cut_off("CA")
        await trio.sleep(3)
        guest, idle = await w.connect("VA"), await w.connect("VA")
        await guest.send("brpop jobs 0")
        w.cluster.network.heal()
        assert await idle() == CLOSED
        await w.connect("CA", "lpush jobs one")
        assert await guest() == ["jobs", "one"]
        await guest.send("incr n")
        await trio.sleep(0.001)
        await guest.send("set k " + "x" * 10_000)
        assert [await guest(), await guest()] == [1, "OK"]
        assert [await guest("incr n"), await guest()] == [2, CLOSED]


@pytest.mark.trio
async def test_clients_leave_a_full_disk_while_another_has_room(autojump_clock: MockClock, world: Any) -> None:
    async with world() as w:
        redis = await w.connect("CA")
        w.cluster.disks["CA"].free_bytes = 1_000_000
        with trio.fail_after(8):
            assert await redis() == CLOSED
        assert [await w.master("CA", at=name) for name in ("CA", "VA", "IR")] == ["VA"] * 3
        assert (await (await w.connect("CA"))("incr n")).startswith("MISCONF")

        await w.cluster.stop("IR")
        w.cluster.disks["VA"].free_bytes = 1_000_000
        await trio.sleep(BACK_AFTER_S + 3)
        assert [await w.master(site, at="VA") for site in ("CA", "VA")] == ["CA", "VA"]
        assert await w.master("IR", at="VA") in ("CA", "VA"), "its clients can still read"


@pytest.mark.parametrize("command", ["incr n", "brpop jobs 1", "subscribe news"])
@pytest.mark.trio
async def test_an_outage_looks_like_one_of_redis(autojump_clock: MockClock, world: Any, command: str) -> None:
    async with world() as w:
        w.cluster.network.cut()
        await trio.sleep(10)
        redis = await w.connect("CA")
        reply = await redis(command)
        assert reply == CLOSED or reply.startswith("LOADING NOQUORUM")
        assert reply != CLOSED or command != "incr n", "the client of a write learns that it was not applied"
        assert await redis() == CLOSED


@pytest.mark.trio
async def test_a_proposed_write_does_not_keep_its_client_at_a_hung_disk(autojump_clock: MockClock, world: Any) -> None:
    async with world(tail="[limits]\nrequest_timeout_ms = 60000\n") as w:
        redis = await w.connect("CA")
        w.cluster.disks["CA"].stick()
        with trio.fail_after(8):
            assert await redis("incr n") == CLOSED
        assert await w.master("CA", at="CA") == "VA"
        await w.cluster.stop("CA", cancel=True)


@pytest.mark.trio
async def test_an_unknown_outcome_is_a_lost_reply(autojump_clock: MockClock, world: Any) -> None:
    async with world(tail="[limits]\nrequest_timeout_ms = 500\n") as w:
        redis, native = await w.connect("CA"), await w.connect("CA", "epaxos members")
        for wire in w.cluster.network.wires():
            wire.stall()
        assert await redis("incr n") == CLOSED
        assert (await native("incr m")).startswith("UNKNOWN")


@pytest.mark.trio
async def test_a_replica_that_serves_no_clients_yet_is_loading(autojump_clock: MockClock, world: Any) -> None:
    async with world() as w:
        redis = Redis(await w.ports.connect(await learner(w.cluster, "SG")))
        assert await redis("sentinel get-master-addr-by-name VA") == w.address("VA")
        assert await redis("sentinel get-master-addr-by-name XY") is None
        assert (await redis("sentinel masters")).startswith("LOADING REJECTED closed: SG: it is a learner")
        async with w.ports.client(w.cluster.files["SG"].only("SG"), retry_ms=0) as kv:
            with pytest.raises(Rejected, match="it is a learner"):
                await kv.incr("n")
