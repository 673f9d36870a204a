"""`serve_clients` at a real replica, which fetches snapshots, has a memory limit, and can be removed."""

import weakref
from contextlib import suppress
from dataclasses import replace
from functools import partial

import pytest
import trio

import epaxos
from epaxos.kv.machine import Kv
from epaxos.kv.server.gateway import serve_clients
from epaxos.node.config import Config
from epaxos.node.config.reload import LiveConfig
from epaxos.node.driver import Driver
from epaxos.node.health import heap, memory_limit
from epaxos.node.peers.links import MAX_STRANGERS
from epaxos.node.ports.open_files import OWN_FILES
from epaxos.runtime import system
from epaxos.testing.virtual.cluster import open_cluster
from epaxos.testing.virtual.network import Wire, stream_pair
from tests.support.client_ports import Listener
from tests.support.cluster import KIB, cut_off, place, set_world, small, until
from tests.support.gateway import Site, ask, expect, receive_rest, words
from tests.support.serving import each_way, served

__all__ = ["served"]  # the fixture
pytestmark = pytest.mark.trio


class Counting:
    """A program's own listener, such as one that adds TLS."""

    def __init__(self, listener):
        self.socket = listener.socket
        self.aclose = listener.aclose
        self.accepted = 0
        self._listener = listener

    async def accept(self):
        stream = await self._listener.accept()
        self.accepted += 1
        return stream


def connect_to(listener, back=None):
    mine, theirs = stream_pair(Wire(), back or Wire())
    listener.calls.send_nowait(theirs)
    return mine


async def test_clients_are_served_from_the_fetched_state(autojump_clock, cluster_text) -> None:
    config = small(cluster_text(3))
    stopping = trio.Event()
    listener = Counting(*await trio.open_tcp_listeners(0, host="127.0.0.1"))
    connect = partial(trio.open_tcp_stream, *listener.socket.getsockname())
    states: list[weakref.ref[object]] = []

    def new_machine() -> Kv:
        assert not any(state() for state in states), "the old state is freed first"
        states.append(weakref.ref((machine := Kv()).notifications))
        return machine

    async with open_cluster(config, Kv) as cluster, trio.open_nursery() as others:
        set_world(cluster)
        await cluster.start()
        await cluster.stop("IR")
        writer = await Site(others, cluster.replicas["CA"]).connect()
        with trio.fail_after(600):
            async with epaxos.open_replica(machine=new_machine, **place(cluster, "IR")) as ir:
                async with trio.open_nursery() as serving:
                    serving.start_soon(
                        partial(serve_clients, ir, [listener], limits=config.limits, until=stopping.wait)
                    )
                    idle = await connect()
                    await expect(idle, "set a 1", replies=b"+OK\r\n")
                    cut_off(cluster, "IR")
                    await trio.sleep(30)
                    await expect(writer, "rpush jobs first", replies=b":1\r\n")
                    for _ in range(50):
                        await ask(writer, "set padding", bytes(8 * KIB))
                    cluster.network.heal()
                    await until(lambda: len(states) == 2)
                    worker = await connect()
                    subscriber = await connect()
                    assert await receive_rest(idle) == b""
                    assert b"first" in await ask(worker, "blpop jobs 5")
                    assert b"subscribe" in await ask(subscriber, "subscribe news")
                    await worker.send_all(words("blpop jobs 0"))
                    await trio.sleep(1)
                    await expect(writer, "rpush jobs second; publish news hello", replies=b":1\r\n:0\r\n")
                    assert b"second" in await worker.receive_some()
                    assert b"hello" in await subscriber.receive_some()
                    assert listener.accepted >= 2
                    stopping.set()
                with pytest.raises(OSError):
                    await connect()
        for stream in idle, worker, subscriber:
            await stream.aclose()
        others.cancel_scope.cancel()


@pytest.mark.parametrize("has_factory", [False, True])
async def test_the_client_that_holds_most_is_closed_at_the_memory_limit(
    autojump_clock, cluster_text, monkeypatch: pytest.MonkeyPatch, has_factory: bool
) -> None:
    for name, value in (("MEASURE_EVERY_S", 0), ("SURVEY_EVERY_S", 0), ("SURVEY_SHARE", float("inf"))):
        monkeypatch.setattr(memory_limit, name, value)
    monkeypatch.setattr(heap.FreedMemory, "measure", lambda *_: 0)
    monkeypatch.setattr(heap, "sizes", lambda: heap.Sizes(KIB, 0, 0))
    config = small(cluster_text(1), memory_bytes=1024 * KIB)
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    connect = partial(trio.open_tcp_stream, *listener.socket.getsockname())
    async with (
        open_cluster(config, Kv) as cluster,
        epaxos.open_replica(machine=Kv if has_factory else Kv(), **place(cluster, "CA")) as replica,
        trio.open_nursery() as serving,
    ):
        serving.start_soon(partial(serve_clients, replica, [listener], limits=config.limits))
        async with await connect() as greedy, await connect() as modest:
            with trio.fail_after(60):
                await expect(greedy, "multi", (b"set", b"a", bytes(60 * KIB)), replies=b"+OK\r\n+QUEUED\r\n")
                monkeypatch.setattr(heap, "sizes", lambda: heap.Sizes(1024 * KIB, 0, 0))
                await expect(modest, "get a", replies=b"$-1\r\n")
                assert await receive_rest(greedy) == b""
        serving.cancel_scope.cancel()


@each_way
async def test_a_client_and_the_program_never_share_a_connection_id(autojump_clock, served) -> None:
    """Commands of one id wait for each other."""
    replicas = served.cluster.replicas["CA"], served.gateways["CA"].replica
    assert len({each.dispatcher.new_connection_id() for each in replicas for _ in range(100)}) == 200


@each_way
async def test_the_status_counts_the_clients(autojump_clock, served) -> None:
    await expect(served.call("CA"), "ping", replies=b"+PONG\r\n")
    assert served.cluster.replicas["CA"].status()["clients"]["connected"] == 1


@each_way
async def test_a_reload_reaches_open_and_new_connections(autojump_clock, served) -> None:
    await expect(before := served.call("CA"), "ping", replies=b"+PONG\r\n")
    served.lives["CA"].set(replace(served.cluster.config, password=b"new"))
    assert await receive_rest(before) == b""
    assert (await ask(served.call("CA"), "ping")).startswith(b"-NOAUTH")
    await expect(served.call("CA"), "auth new; ping", replies=b"+OK\r\n+PONG\r\n")


@each_way
async def test_a_removal_is_quick_although_clients_reconnect(autojump_clock, served, nursery) -> None:
    async def keep_counting() -> None:
        while True:
            async with served.call("IR") as stream:
                with suppress(trio.BrokenResourceError):
                    while (await ask(stream, "incr n")).startswith(b":"):
                        pass
            await trio.sleep(0.007)

    nursery.start_soon(keep_counting)
    await trio.sleep(0.5)
    with trio.fail_after(3):
        await served.cluster.replicas["CA"].remove_members("IR")
    assert b"IR was removed" in await ask(served.call("IR"), "blpop jobs 0")
    assert b"members" in await ask(served.call("IR"), "epaxos members"), "native clients ask it for its successors"
    nursery.cancel_scope.cancel()


async def test_a_password_of_the_program_outlasts_a_reload_and_a_removal(autojump_clock, cluster_text) -> None:
    config = small(cluster_text(3))
    live, listener = LiveConfig(config), Listener(config.replica("IR").client)

    call = partial(connect_to, listener)

    async with open_cluster(config, Kv) as cluster:
        await cluster.start("CA", "VA")
        opening = epaxos.open_replica(machine=Kv, **place(cluster, "IR") | {"config": live})
        async with opening as replica, trio.open_nursery() as serving:
            serving.start_soon(partial(serve_clients, replica, [listener], limits=config.limits, password=b"own"))
            await trio.sleep(3)
            live.set(replace(config))
            assert (await ask(call(), "ping")).startswith(b"-NOAUTH")
            await cluster.replicas["CA"].remove_members("IR")
            assert (await ask(call(), "epaxos status")).startswith(b"-NOAUTH")
            assert await ask(call(), "auth own") == b"+OK\r\n"
            serving.cancel_scope.cancel()


async def test_the_port_closes_when_the_replica_has_ended(autojump_clock, cluster_text, nursery) -> None:
    config = small(cluster_text(1))
    listener = Listener(config.replica("CA").client)
    async with open_cluster(config, Kv) as cluster:
        await cluster.start()
        nursery.start_soon(partial(serve_clients, cluster.replicas["CA"], [listener], limits=config.limits))
        await trio.sleep(1)
        await cluster.stop()
        await trio.sleep(1)
    assert not listener.calls.statistics().open_receive_channels


@pytest.mark.parametrize("reads", [False, True])
@pytest.mark.parametrize("has_factory", [False, True])
async def test_the_end_of_the_replica_drains_a_port_that_outlives_it(
    autojump_clock, cluster_text, nursery, has_factory, reads
) -> None:
    """A reply with a job is half sent. The worker gets the rest, or the job goes back."""
    config, job, received = Config.parse(cluster_text(3)), b"j" * 100_000, bytearray()
    listener, slow = Listener(config.replica("CA").client), Wire()
    slow.window_bytes, slow.delay_us = 16 * KIB, 100_000

    async def read(worker) -> None:
        received.extend(await receive_rest(worker))

    async with open_cluster(config, Kv) as cluster:
        await cluster.start("VA", "IR")
        async with epaxos.open_replica(machine=Kv if has_factory else Kv(), **place(cluster, "CA")) as replica:
            nursery.start_soon(partial(serve_clients, replica, [listener], limits=config.limits))
            await ask(connect_to(listener), "rpush jobs", job)
            await (worker := connect_to(listener, slow)).send_all(words("blpop jobs 0"))
            if reads:
                nursery.start_soon(read, worker)
            await trio.sleep(0.15)
        await trio.sleep(5)
        assert (job in received) == reads
        assert await Site(nursery, cluster.replicas["VA"]).ask("llen jobs") == b":%d\r\n" % (not reads)


async def test_a_stop_that_begins_during_a_load_opens_no_port_afterwards(
    autojump_clock, cluster_text, nursery, monkeypatch
) -> None:
    """A worker waits at the port. The next incarnation would pop its job, and end before it has delivered it."""

    async def replay(driver, fetch_from, replay=Driver.replay):
        loading.set()
        await trio.sleep(1)
        await replay(driver, fetch_from)

    config, loading = small(cluster_text(3)), trio.Event()
    listener = Listener(config.replica("IR").client)
    async with open_cluster(config, Kv) as cluster:
        await cluster.start("CA", "VA")
        async with epaxos.open_replica(machine=Kv, **place(cluster, "IR")) as replica:
            nursery.start_soon(partial(serve_clients, replica, [listener], limits=config.limits))
            writer = await Site(nursery, cluster.replicas["CA"]).connect()
            await ask(writer, "rpush jobs job")
            cut_off(cluster, "IR")
            await trio.sleep(30)
            for _ in range(50):
                await ask(writer, "set padding", bytes(8 * KIB))
            monkeypatch.setattr(Driver, "replay", replay)
            monkeypatch.setattr(replica, "_close_sessions", partial(trio.sleep, 2))
            cluster.network.heal()
            await loading.wait()
            await connect_to(listener).send_all(words("blpop jobs 0"))
        assert replica.incarnation == 2
        assert await ask(writer, "llen jobs") == b":1\r\n"
        nursery.cancel_scope.cancel()


async def test_the_status_counts_the_clients_of_all_ports_that_serve(autojump_clock, cluster_text, nursery) -> None:
    config = small(cluster_text(1))
    ports = {Listener(config.replica("CA").client): trio.Event() for _ in range(2)}
    async with open_cluster(config, Kv) as cluster:
        await cluster.start()
        replica = cluster.replicas["CA"]
        for listener, stopping in ports.items():
            nursery.start_soon(partial(serve_clients, replica, [listener], limits=config.limits, until=stopping.wait))
            await ask(connect_to(listener), "ping")
        for connected, stopping in zip((2, 1), ports.values(), strict=True):
            assert replica.status()["clients"]["connected"] == connected
            stopping.set()
            await trio.sleep(1)
        assert "clients" not in replica.status()


@pytest.mark.parametrize("files_max", [1 << 20, 400])
async def test_the_limit_on_open_files_is_raised_for_the_clients_and_bounds_them(
    autojump_clock, cluster_text, nursery, monkeypatch, files_max
) -> None:
    asked = []

    def allow_files(wanted: int) -> int:
        asked.append(wanted)
        return min(wanted, files_max)

    monkeypatch.setattr(system, "allow_files", allow_files)
    config = Config.parse(cluster_text(1))
    limits = replace(config.limits, connections=20_000)
    listener = Listener(config.replica("CA").client)
    async with open_cluster(config, Kv) as cluster:
        await cluster.start()
        nursery.start_soon(partial(serve_clients, cluster.replicas["CA"], [listener], limits=limits))
        await expect(connect_to(listener), "set a 1", replies=b"+OK\r\n")
        most = cluster.replicas["CA"].status()["clients"]["max"]
    assert max(asked, default=0) > limits.connections
    assert most == min(limits.connections, files_max - OWN_FILES - MAX_STRANGERS)


@pytest.mark.parametrize(("room", "taken"), [(3, 3), (100, 4)])
async def test_two_ports_share_the_room_for_open_files(autojump_clock, cluster_text, nursery, monkeypatch, room, taken):
    monkeypatch.setattr(system, "allow_files", lambda wanted: min(wanted, OWN_FILES + MAX_STRANGERS + room))
    config = Config.parse(cluster_text(1))
    listeners = [Listener(config.replica("CA").client) for _ in range(2)]
    async with open_cluster(config, Kv) as cluster:
        await cluster.start()
        replica = cluster.replicas["CA"]
        for each in listeners:
            nursery.start_soon(partial(serve_clients, replica, [each], limits=replace(config.limits, connections=2)))
        replies = [await ask(connect_to(each), "ping") for each in listeners * 2]
        assert replies.count(b"+PONG\r\n") == replica.status()["clients"]["max"] == taken


async def test_serve_clients_refuses_a_limit_on_open_files_that_leaves_no_room(
    autojump_clock, cluster_text, monkeypatch
) -> None:
    monkeypatch.setattr(system, "allow_files", lambda wanted: 10)
    config = Config.parse(cluster_text(1))
    listener = Listener(config.replica("CA").client)
    async with open_cluster(config, Kv) as cluster:
        await cluster.start()
        with pytest.raises(epaxos.ConfigError, match="raise the limit"):
            await serve_clients(cluster.replicas["CA"], [listener], limits=config.limits)
    assert not listener.calls.statistics().open_receive_channels


async def test_an_error_of_a_program_s_listener_ends_its_port_and_not_the_replica(autojump_clock, cluster_text) -> None:
    async def accept():
        raise OSError("the program's listener has failed")

    config = Config.parse(cluster_text(1))
    listener = Listener(config.replica("CA").client)
    listener.accept = accept
    async with open_cluster(config, Kv) as cluster:
        await cluster.start()
        with pytest.raises(ExceptionGroup) as raised:
            await serve_clients(cluster.replicas["CA"], [listener], limits=config.limits)
        assert raised.group_contains(OSError, match="listener has failed")
        await cluster.replicas["CA"].barrier()
