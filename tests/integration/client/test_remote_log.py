"""The log over `connect` in virtual time: `append`, `log` and `caught_up`, through faults and for users."""

import itertools
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from random import Random
from typing import Any

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos import LogTruncated, PlainLog, Rejected, ResponseError
from epaxos.client import lines
from epaxos.client.link import encode
from epaxos.engine.apply.log_position import Position
from epaxos.node.calls.dispatcher import Dispatcher
from epaxos.node.config.security import Secret, UserConfig
from epaxos.node.embedding import admin_port, consumer_port, plain_log_port
from epaxos.node.embedding.log_pages import RemotePage
from epaxos.packing import cut_packed
from epaxos.runtime import cbor, system
from epaxos.testing.virtual.cluster import VirtualCluster, open_cluster
from epaxos.testing.virtual.network import Wire, stream_pair
from tests.conftest import MakeConfig
from tests.support.cases import slow_except
from tests.support.client_ports import Ports
from tests.support.cluster import set_world, until
from tests.support.plain_log import damage

pytestmark = pytest.mark.trio

USERS = tuple(
    UserConfig(name=name, role=role, password=Secret(b"word"), prefixes=prefixes)
    for name, role, prefixes in (("audit", "read", ()), ("shop", "write", (b"cart:",)), ("web", "write", ()))
)


class Sites:
    """Three replicas of a plain log that take workers."""

    def __init__(self, cluster: VirtualCluster[PlainLog], ports: Ports) -> None:
        self.cluster = cluster
        self.ports = ports

    async def start(self, *names: str) -> None:
        for name in names:
            self.cluster.launch(name, clients=True)
        replicas = self.cluster.replicas
        await until(lambda: all(name in replicas and replicas[name].status()["ready"] for name in names))

    def worker(self, near: str = "CA", user: str = "web", **options: Any) -> Any:
        return epaxos.connect(PlainLog, self.cluster.config, near, user=user, **options)


@asynccontextmanager
async def running(config: epaxos.Config, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Sites]:
    ports = Ports(monkeypatch)
    monkeypatch.setattr("epaxos.node.embedding.opening.serve_admin", admin_port.serve_admin)
    monkeypatch.setattr(admin_port, "replying_busy", lambda *_: nullcontext())
    monkeypatch.setitem(epaxos.Client.__init__.__kwdefaults__, "connect", ports.connect)
    async with open_cluster(replace(config, users=USERS), PlainLog) as cluster:
        set_world(cluster)
        sites = Sites(cluster, ports)
        with trio.fail_after(3_000):
            await sites.start(*config.names)
            yield sites


@pytest.fixture
async def sites(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Sites]:
    async with running(make_config(3), monkeypatch) as sites:
        yield sites


def fields(entry: epaxos.LogEntry) -> tuple[object, ...]:
    return *entry, entry.id, entry.position, entry.checkpoint, entry.refused, entry.result, entry.machine_version


async def payloads(entries: epaxos.LogReader, count: int) -> list[bytes]:
    return [(await anext(entries)).payload for _ in range(count)]


@pytest.mark.parametrize("key", [None, b"a", b""])
@pytest.mark.parametrize("page_bytes", [1, 300, consumer_port.PAGE_BYTES])
async def test_worker_gets_the_entries_and_positions_of_its_replica(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch, key: bytes | None, page_bytes: int
) -> None:
    monkeypatch.setattr(consumer_port, "PAGE_BYTES", page_bytes)
    replica = sites.cluster.replicas["CA"]
    async with sites.worker() as log:
        for number in range(12):
            await log.append(b"%d" % number, key=[b"a", b"b", None][number % 3])
            if number == 5:
                await replica.snapshot(fresh=True)
        here = [fields(entry) async for entry in replica.log(key=key, follow=False)]
        entries = log.log(key=key, follow=False)
        there = [entry async for entry in entries]
        assert [*map(fields, there)] == here and len(here) == (12 if key is None else 4)
        assert [fields(each) async for each in log.log(there[1].position, key=key, follow=False)] == here[2:]
        for after in entries.position, await log.position(key=key):
            assert [entry async for entry in replica.log(after, key=key, follow=False)] == []
        with pytest.raises(ValueError, match="not a position"):
            log.log("17")


async def test_polls_that_time_out_lose_no_entry_and_no_error(autojump_clock: MockClock, sites: Sites) -> None:
    async def polled(entries: epaxos.LogReader) -> epaxos.LogEntry:
        while (entry := await entries.poll(0)) is None:  # noqa: ASYNC110  # that is the test
            await trio.sleep(0.05)
        return entry

    async with sites.worker() as log:
        entries = log.log()
        assert await entries.poll(5) is None
        await log.append(b"one")
        assert (await polled(entries)).payload == b"one"
        position = Position.parse(entries.position)
        with pytest.raises(LogTruncated) as raised:
            await polled(log.log(position._replace(cluster=1).text))
        assert (raised.value.first, raised.value.only_repeats) == ("", False)


async def test_consumer_finds_the_replica_of_its_position_and_stays_there(
    autojump_clock: MockClock, sites: Sites
) -> None:
    async with sites.worker("VA") as log:
        await log.append(b"one")
        saved = (await anext(log.log())).position
    async with sites.worker("CA") as log:
        entries = log.log(saved)
        for payload in b"two", b"three":
            await log.append(payload)
            assert await payloads(entries, 1) == [payload]
            await trio.sleep(admin_port.REQUEST_S + 2)  # the replica closes the idle line


@pytest.mark.parametrize("fault", ["stop", "cut", "freeze"])
async def test_consumer_moves_on_from_a_failed_replica(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async with sites.worker() as log:
        await log.append(b"one", key=b"k")
        of_key, of_all = log.log(key=b"k"), log.log()
        assert await payloads(of_key, 1) == await payloads(of_all, 1) == [b"one"]
        if fault == "stop":
            await sites.cluster.stop("CA", cancel=True)
        elif fault == "freeze":
            answer = consumer_port.ConsumerConnection.answer

            async def unless_at_ca(connection: Any, replica: epaxos.Replica, *args: Any) -> bytes:
                if replica.name == "CA":
                    await trio.sleep_forever()
                return await answer(connection, replica, *args)

            monkeypatch.setattr(consumer_port.ConsumerConnection, "answer", unless_at_ca)
        else:
            for other in "VA", "IR":
                sites.cluster.network.cut("CA", other)
        await log.append(b"two", key=b"k")
        assert await payloads(of_key, 1) == [b"two"]
        with pytest.raises(LogTruncated) as raised:
            await anext(of_all)
        assert raised.value.only_repeats
        assert await payloads(log.log(raised.value.first), 2) == [b"one", b"two"]


async def test_consumer_reads_what_its_near_replica_lacks_at_another(autojump_clock: MockClock, sites: Sites) -> None:
    config = sites.cluster.config
    await sites.cluster.replicas["VA"].append(b"old", key=b"k")
    await sites.cluster.stop("CA")
    sites.cluster.files["CA"] = replace(config, limits=replace(config.limits, log_bytes=0))
    await sites.start("CA")
    near = sites.cluster.replicas["CA"]
    for _ in range(3):
        await near.append(b"new", key=b"k")
        await near.snapshot(fresh=True)
        await trio.sleep(3)
    with pytest.raises(LogTruncated):
        await anext(near.log(key=b"k"))
    async with sites.worker() as log:
        assert await payloads(log.log(key=b"k"), 2) == [b"old", b"new"]


@pytest.mark.parametrize(
    ("damaged", "short", "expected"),
    [
        ("CA", "", [0, 1, 2]),
        ("CA VA", "", [0, 1, 2]),
        ("CA VA IR", "", [0, None, 2]),
        ("CA", "VA IR", [0, None, 2]),
    ],
)
@pytest.mark.parametrize("reconnects", [False, True])
async def test_consumer_of_all_keys_gets_past_a_damaged_entry(
    autojump_clock: MockClock, sites: Sites, damaged: str, short: str, expected: list[int | None], reconnects: bool
) -> None:
    cluster = sites.cluster
    for name in short.split():
        await cluster.stop(name)
        cluster.files[name] = replace(cluster.config, limits=replace(cluster.config.limits, log_bytes=0))
        await sites.start(name)
    for number in range(3):
        await cluster.replicas["CA"].append(b"<%d>" % number, key=b"k")
    for _ in range(3 if short else 0):
        await cluster.replicas["CA"].snapshot(fresh=True)
        await trio.sleep(3)
    for name in damaged.split():
        await damage(cluster, name, 1)
    position = ""
    found: dict[int | None, None] = {}
    async with sites.worker() as lasting:
        for _ in range(5):
            async with sites.worker() if reconnects else nullcontext(lasting) as log:
                try:
                    async for entry in log.log(position, follow=False):
                        found[int(entry.payload[1:-1])] = None
                    break
                except LogTruncated as error:
                    found |= {} if error.only_repeats else {None: None}
                    position = error.first
    assert [*found] == expected


async def refusal_after(log: Any, count: int) -> LogTruncated:
    """Return the error that a consumer of all keys gets after so many entries."""
    entries = log.log()
    await payloads(entries, count)
    with pytest.raises(LogTruncated) as raised:
        await anext(entries)
    return raised.value


async def test_offer_counts_although_its_replica_has_damage_after_the_next_checkpoint(
    autojump_clock: MockClock, sites: Sites
) -> None:
    cluster = sites.cluster
    for number in range(3):
        await cluster.replicas["CA"].append(b"<%d>" % number, key=b"k")
        if number == 1:
            await cluster.replicas["CA"].snapshot(fresh=True)
    for name, number in ("CA", 1), ("VA", 2), ("IR", 1):
        await damage(cluster, name, number)
    async with sites.worker() as log:
        offer = await refusal_after(log, 1)
        assert offer.only_repeats and await payloads(log.log(offer.first), 2) == [b"<0>", b"<1>"]


async def test_offer_of_0_14_0_hides_that_the_near_replica_lacks_an_entry(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def naming_no_disk(replica: epaxos.Replica, refusal: LogTruncated) -> LogTruncated:
        return refusal

    monkeypatch.setattr(consumer_port, "_offer", naming_no_disk)
    for number in range(3):
        await sites.cluster.replicas["CA"].append(b"<%d>" % number, key=b"k")
    await damage(sites.cluster, "CA", 1)
    async with sites.worker() as log:
        assert (await refusal_after(log, 1)).only_repeats


@pytest.mark.parametrize("follows", [True, False])
async def test_consumer_returns_to_its_near_replica_at_a_checkpoint(
    autojump_clock: MockClock, sites: Sites, follows: bool
) -> None:
    async def step(number: int) -> None:
        nonlocal entries
        await va.append(b"%d" % number, key=b"k")
        await va.snapshot(fresh=True)
        await va.append(b"%d again" % number, key=b"k")
        if follows:
            found = await payloads(entries, 2)
        else:
            entries = log.log(entries.position, follow=False)
            found = [entry.payload async for entry in entries]
        assert found == [b"%d" % number, b"%d again" % number]

    va = sites.cluster.replicas["VA"]
    await sites.cluster.stop("CA")
    async with sites.worker() as log:
        entries = log.log()
        await step(0)
        await sites.start("CA")
        await trio.sleep(20)  # the client probes its near replica
        await step(1)
        near = Position.parse(await sites.cluster.replicas["CA"].position())
        assert Position.parse(entries.position).scope == near.scope


async def test_follower_whose_near_replica_lacks_the_log_gets_each_entry_once(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer_port, "PAGE_BYTES", 1)
    cluster = sites.cluster
    await cluster.stop("CA")
    cluster.files["CA"] = replace(cluster.config, limits=replace(cluster.config.limits, log_bytes=0))
    await sites.start("CA")
    sent = [b"%d" % number for number in range(12)]
    for payload in sent:
        await cluster.replicas["CA"].append(payload, key=b"k")
        if int(payload) % 2:
            await cluster.replicas["CA"].snapshot(fresh=True)
            await trio.sleep(3)
    third = [entry async for entry in cluster.replicas["VA"].log(follow=False)][2]
    async with sites.worker() as log:
        await log.append(b"last", key=b"k")
        assert await payloads(log.log(), 13) == [*sent, b"last"]
        naming_an_earlier_checkpoint = Position.parse(third.position)._replace(checkpoint=0).text
        assert await payloads(log.log(naming_an_earlier_checkpoint), 10) == [*sent[3:], b"last"]


async def first_outcomes(log: Any, keys: list[bytes]) -> list[bytes | Rejected]:
    """Follow each key at once. Return the first payload or error of each follower, which then goes on waiting."""

    async def follow(key: bytes) -> None:
        try:
            async for entry in log.log(key=key):
                found[key] = entry.payload
        except Rejected as error:
            found.setdefault(key, error)

    found: dict[bytes, bytes | Rejected] = {}
    async with trio.open_nursery() as nursery:
        for key in keys:
            nursery.start_soon(follow, key)
        await until(lambda: len(found) == len(keys))
        nursery.cancel_scope.cancel()
    return [found[key] for key in keys]


async def test_many_followers_connect_although_handshakes_share_a_processor(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect(address: Any) -> trio.abc.Stream:
        under_way.append(address)
        try:
            await trio.lowlevel.checkpoint()
            await trio.sleep(0.2 * len(under_way))
        finally:
            under_way.pop()
        return await sites.ports.connect(address)

    under_way: list[Any] = []
    keys = [b"%d" % number for number in range(60)]
    monkeypatch.setitem(epaxos.Client.__init__.__kwdefaults__, "connect", connect)
    await sites.cluster.replicas["CA"].propose_many([(key, [key]) for key in keys])
    async with sites.worker(timeout_s=5) as log:
        assert await first_outcomes(log, keys) == keys


@pytest.mark.parametrize("failing", ["dial", "request"])
async def test_followers_that_have_queued_for_long_go_on_after_one_failure(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    async def connect(address: Any) -> trio.abc.Stream:
        await trio.sleep(2)
        if failing == "dial" and next(dials) == 4 * lines.DIALS_MAX:
            raise ConnectionResetError
        return await sites.ports.connect(address)

    async def busy_once(connection: Any, replica: epaxos.Replica, is_given: Any, args: list[bytes]) -> bytes:
        if failing == "request" and args[-1] not in asked:
            asked.add(args[-1])
            raise Rejected("busy", "once")
        return await answer(connection, replica, is_given, args)

    answer = consumer_port.ConsumerConnection.answer
    monkeypatch.setattr(consumer_port.ConsumerConnection, "answer", busy_once)
    asked: set[bytes] = set()
    dials = itertools.count()
    keys = [b"%d" % number for number in range(6 * lines.DIALS_MAX)]
    async with running(make_config(1), monkeypatch) as sites:
        monkeypatch.setitem(epaxos.Client.__init__.__kwdefaults__, "connect", connect)
        await sites.cluster.replicas["CA"].propose_many([(key, [key]) for key in keys])
        async with sites.worker(timeout_s=5) as log:
            assert await first_outcomes(log, keys) == keys


async def test_followers_leave_a_silent_replica_together(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect(address: Any) -> trio.abc.Stream:
        dialled.append(address)
        return await sites.ports.connect(address)

    dialled: list[Any] = []
    keys = [b"%d" % number for number in range(5 * lines.DIALS_MAX)]
    monkeypatch.setitem(epaxos.Client.__init__.__kwdefaults__, "connect", connect)
    await sites.cluster.replicas["CA"].propose_many([(key, [key]) for key in keys])
    await sites.cluster.stop("CA")
    async with sites.worker() as log:
        assert await first_outcomes(log, keys) == keys
    assert dialled.count(sites.cluster.config.replica("CA").client) == lines.DIALS_MAX


async def test_follower_beyond_the_limit_of_connections_gets_an_error(
    autojump_clock: MockClock, make_config: MakeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_config(1)
    keys = [b"%d" % number for number in range(12)]
    async with running(replace(config, limits=replace(config.limits, connections=8)), monkeypatch) as sites:
        await sites.cluster.replicas["CA"].propose_many([(key, [key]) for key in keys])
        async with sites.worker(timeout_s=8) as log:
            with trio.fail_after(60):
                found = await first_outcomes(log, keys)
    assert {type(each) for each in found} == {bytes, Rejected}


async def test_follower_on_a_narrow_link_gets_a_page_that_takes_long(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect(address: Any) -> trio.abc.Stream:
        mine, theirs = stream_pair(narrow, narrow)
        sites.ports.open[address].calls.send_nowait(theirs)
        return mine

    narrow = Wire()
    narrow.bytes_per_s = 20_000
    narrow.window_bytes = 1 << 14
    payload = Random(0).randbytes(round(3 * admin_port.REQUEST_S * narrow.bytes_per_s))
    monkeypatch.setitem(epaxos.Client.__init__.__kwdefaults__, "connect", connect)
    await sites.cluster.replicas["CA"].append(payload, key=b"k")
    async with sites.worker() as log:
        assert await payloads(log.log(), 1) == [payload]


@pytest.mark.skipif(not system.IS_LINUX, reason="needs Linux")
async def test_kernel_queues_only_a_piece_of_a_reply(sites: Sites, autojump_clock: MockClock) -> None:
    port = admin_port.AdminPort(sites.cluster.replicas["CA"].dispatcher.driver, is_embedded=True)
    with socket.create_server(("127.0.0.1", 0)) as server:
        socket.create_connection(server.getsockname()).close()
        with server.accept()[0] as accepted:
            async with trio.SocketStream(trio.socket.from_stdlib_socket(accepted.dup())) as stream:
                await port.serve(stream)
            assert accepted.getsockopt(socket.IPPROTO_TCP, system.TCP_NOTSENT_LOWAT) == admin_port.PIECE_BYTES


async def test_concurrent_loads_take_turns_on_few_connections(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slowly(*args: Any) -> bytes:
        await trio.sleep(1)
        return await answer(*args)

    async def connect(address: Any) -> trio.abc.Stream:
        dialled.append(address)
        return await sites.ports.connect(address)

    async def load(key: bytes) -> None:
        assert [entry.payload async for entry in log.log(key=key, follow=False)] == [key]

    answer, dialled, keys = consumer_port.ConsumerConnection.answer, [], [b"%d" % number for number in range(20)]
    monkeypatch.setattr(consumer_port.ConsumerConnection, "answer", slowly)
    monkeypatch.setitem(epaxos.Client.__init__.__kwdefaults__, "connect", connect)
    monkeypatch.setattr(lines, "SHARED_MAX", 2)
    await sites.cluster.replicas["CA"].propose_many([(key, [key]) for key in keys])
    async with sites.worker(timeout_s=3) as log:
        for _ in range(3):  # iterators that wait take no turn
            assert await log.log(key=b"quiet").poll(0) is None
        async with trio.open_nursery() as nursery:
            for key in keys:
                nursery.start_soon(load, key)
    assert len(dialled) <= 1 + 3 + 2


async def test_loads_that_wait_for_their_turn_fail_together_in_an_outage(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def load() -> None:
        with pytest.raises(Rejected, match="no replica has given its log for 5 s"):
            await anext(log.log(follow=False))

    monkeypatch.setattr(lines, "SHARED_MAX", 1)
    await sites.cluster.stop(*sites.cluster.config.names)
    async with sites.worker(timeout_s=5) as log:
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for _ in range(20):
                    nursery.start_soon(load)


async def test_outage_raises_rejected_and_the_iterator_goes_on(autojump_clock: MockClock, sites: Sites) -> None:
    async with sites.worker(timeout_s=10) as log:
        entries = log.log(key=b"k")
        await sites.cluster.stop("VA", "IR")
        with pytest.raises(Rejected, match="no replica has given its log for 10 s"):
            await anext(entries)
        await sites.start("VA", "IR")
        await log.append(b"one", key=b"k")
        assert await payloads(entries, 1) == [b"one"]
    assert [entry async for entry in entries] == []


@pytest.mark.parametrize("seed", slow_except(range(2), 0))
async def test_appends_and_a_consumer_of_a_key_count_once_through_crashes(
    autojump_clock: MockClock, sites: Sites, seed: int
) -> None:
    async def crash() -> None:
        while True:
            await trio.sleep(rng.uniform(0, 2))
            await sites.cluster.stop(name := rng.choice(sites.cluster.config.names), cancel=True)
            await trio.sleep(rng.uniform(0, 2))
            await sites.start(name)

    async def write() -> None:
        for payload in sent:
            await log.append(payload, key=b"k")

    rng, sent = Random(seed), [b"%d" % number for number in range(150)]
    async with sites.worker(timeout_s=300) as log, trio.open_nursery() as nursery:
        nursery.start_soon(crash)
        nursery.start_soon(write)
        assert await payloads(log.log(key=b"k"), len(sent)) == sent
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seed", range(2))
async def test_concurrent_appends_share_requests_and_count_once_through_crashes(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    async def crash() -> None:
        for name in sites.cluster.config.names:
            await trio.sleep(rng.uniform(0, 0.2))
            await sites.cluster.stop(name, cancel=True)
            await trio.sleep(rng.uniform(0, 1))
            await sites.start(name)

    async def write(key: bytes) -> None:
        for number in range(10):
            await log.append(b"%d" % number, key=key)

    requests, write_request = [], plain_log_port._Appender.write
    monkeypatch.setattr(plain_log_port._Appender, "write", lambda *given: requests.append(1) or write_request(*given))
    rng, keys = Random(seed), [b"%d" % number for number in range(60)]
    async with sites.worker(timeout_s=300) as log:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(crash)
            for key in keys:
                nursery.start_soon(write, key)
        entries = [(*entry.keys, int(entry.payload)) async for entry in log.log(follow=False)]
    assert sorted(entries, key=lambda each: int(each[0])) == [(key, number) for key in keys for number in range(10)]
    assert len(requests) < len(entries) / 4


async def test_appends_of_a_request_that_is_partly_rejected_count_once(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def partly(dispatcher: Dispatcher, pieces: list[Any]) -> list[Any]:
        monkeypatch.setattr(Dispatcher, "ask_many", ask_many)
        ((packed, count),) = pieces
        return [*await ask_many(dispatcher, [(cut_packed(packed, 0, count - 1), count - 1)]), Rejected("no_memory", "")]

    ask_many, sent = Dispatcher.ask_many, [b"%02d" % number for number in range(20)]
    async with sites.worker() as log:
        monkeypatch.setattr(Dispatcher, "ask_many", partly)
        async with trio.open_nursery() as nursery:
            for payload in sent:
                nursery.start_soon(log.append, payload)
        assert sorted([entry.payload async for entry in log.log(follow=False)]) == sent
        assert Dispatcher.ask_many is ask_many


async def test_forbidden_append_among_concurrent_ones_fails_alone(autojump_clock: MockClock, sites: Sites) -> None:
    async def append(key: bytes) -> None:
        with nullcontext() if key.startswith(b"cart:") else pytest.raises(ResponseError, match="NOPERM"):
            await shop.append(b"x", key=key)

    keys = [b"cart:%02d" % number for number in range(20)]
    async with sites.worker(user="shop") as shop, trio.open_nursery() as nursery:
        for key in *keys[:10], b"salary", *keys[10:]:
            nursery.start_soon(append, key)
    assert sorted([entry.keys[0] async for entry in sites.cluster.replicas["CA"].log(follow=False)]) == keys


@pytest.mark.parametrize("key", [None, b"k"])
async def test_follow_false_ends_for_a_consumer_that_is_slower_than_the_writers(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch, key: bytes | None
) -> None:
    monkeypatch.setattr(consumer_port, "PAGE_BYTES", 1)
    monkeypatch.setattr(admin_port, "REQUEST_S", 1)
    async with sites.worker() as log:
        for _ in range(3):
            await log.append(b"old", key=b"k")
        given = []
        async for entry in log.log(key=key, follow=False):
            given.append(entry.payload)
            assert len(given) < 8
            await log.append(b"new", key=b"k")
            await trio.sleep(2)  # the replica closes the idle line
        assert given[:3] == [b"old"] * 3


async def test_reader_from_now_on_that_could_not_begin_skips_nothing(autojump_clock: MockClock, sites: Sites) -> None:
    async with sites.worker(timeout_s=5) as log:
        await sites.cluster.stop("VA", "IR")
        await trio.sleep(5)
        entries = log.log(log._executed_position())  # as `follow` does
        await trio.sleep(6)
        await sites.start("VA", "IR")
        await log.append(b"one")
        for _ in range(2):
            with pytest.raises(Rejected, match="no replica has given its log"):
                await entries.poll(1)


async def test_users_and_their_prefixes_apply(autojump_clock: MockClock, sites: Sites) -> None:
    async with sites.worker(user="shop") as shop, sites.worker(user="audit") as audit, sites.worker() as web:
        await web.append(b"secret", key=b"salary")
        await shop.append(b"tea", key=b"cart:1")
        assert await payloads(shop.log(key=b"cart:1"), 1) == [b"tea"]
        assert await payloads(audit.log(), 2) == [b"secret", b"tea"]
        await audit.snapshot()
        forbidden = [lambda: audit.append(b"x"), lambda: audit.snapshot(fresh=True), shop.snapshot]
        for key in None, b"", b"salary":
            forbidden += [
                lambda key=key: shop.append(b"x", key=key),
                lambda key=key: shop.position(key=key),
                lambda key=key: anext(shop.log(key=key)),
                lambda key=key: epaxos.caught_up(shop, str, key=key),
            ]
        for call in forbidden:
            with pytest.raises(ResponseError, match="NOPERM"):
                await call()
        theirs = await web._way.run(lambda worker: worker._ask_to_open())
        call = "EPAXOS", "CALL", theirs, 1, 0, "INVOKE", cbor.dumps([b"cart:1", b"x"]), "append", "write"
        with pytest.raises(Rejected, match="no such session"):
            await shop._way.run(lambda worker: worker._route.ask(call))


@pytest.mark.parametrize(
    "words",
    ["LOG", "LOG READ", "LOG CHUNK", "LOG READ 1 17 1 0", "LOG BEHIND a b", "LOG POSITION a b", "INVOKE WAIT 1"],
)
async def test_malformed_request_gets_an_error(autojump_clock: MockClock, sites: Sites, words: str) -> None:
    async with sites.worker() as log:
        with pytest.raises(ResponseError, match="ERR"):
            await log._way.run(lambda worker: worker._route.ask(tuple(words.split())))
        await log.append(b"one")


async def test_consumer_that_reads_no_reply_gets_one_page_made(
    autojump_clock: MockClock, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stuck(data: bytes) -> None:
        if len(data) > 1_000:
            await trio.sleep_forever()

    await sites.cluster.replicas["CA"].propose_many([(bytes(10_000), [b"k"])] * 300)
    await trio.sleep(1)
    sizes: list[int] = []
    encoded = RemotePage.encode
    monkeypatch.setattr(RemotePage, "encode", lambda page: sizes.append(len(page.entries)) or encoded(page))
    mine, theirs = trio.testing.memory_stream_pair()
    monkeypatch.setattr(theirs.send_stream, "send_all", stuck)
    sites.ports.open[sites.cluster.config.replica("CA").client].calls.send_nowait(theirs)
    await mine.send_all(encode(("AUTH", "web", "word")) + encode(("LOG", "READ", 1, "", 1, 0)) * 100)
    await trio.sleep(5)
    assert len(sizes) == 1 and sizes[0] * 10_000 < consumer_port.PAGE_BYTES + 10_000


@pytest.mark.parametrize("key", [None, b"k"])
@pytest.mark.parametrize("waiter", ["CA", "VA", "replica"])
async def test_caught_up_returns_only_once_the_consumer_has_the_write(
    autojump_clock: MockClock, sites: Sites, key: bytes | None, waiter: str
) -> None:
    async def consume() -> None:
        nonlocal saved
        async with sites.worker("VA") as log:
            async for entry in log.log(key=key):
                await trio.sleep(rng.uniform(0, 0.3))
                handled.append(entry.payload)
                saved = entry.position

    async def write_on() -> None:
        while True:
            await sites.cluster.replicas["IR"].append(b"more", key=b"k")
            await trio.sleep(0.1)

    rng, saved, handled = Random(1), "", []
    async with sites.worker(waiter.replace("replica", "IR")) as log, trio.open_nursery() as nursery:
        handle = sites.cluster.replicas["VA"] if waiter == "replica" else log
        await epaxos.caught_up(handle, lambda: saved, key=key)
        await log.append(b"first", key=b"k")
        with pytest.raises(TimeoutError, match="does not run"):
            await epaxos.caught_up(handle, lambda: saved, key=key, timeout_s=5)
        nursery.start_soon(consume)
        for number in range(10):
            if number == 5:  # from here on the lag may never be 0
                nursery.start_soon(write_on)
            await log.append(b"%d" % number, key=b"k")
            await sites.cluster.replicas["VA"].barrier()  # it follows the entry in the log, and no consumer gets it
            await epaxos.caught_up(handle, lambda: saved, key=key)
            assert b"%d" % number in handled
        nursery.cancel_scope.cancel()


async def test_caught_up_does_not_trust_a_replica_that_is_cut_off(autojump_clock: MockClock, sites: Sites) -> None:
    async with sites.worker() as log:
        await log.append(b"one")
        saved = (await anext(log.log())).position
        await epaxos.caught_up(log, lambda: saved)
        for other in "VA", "IR":
            sites.cluster.network.cut("CA", other)
        await sites.cluster.replicas["VA"].append(b"two", retry_s=30)
        with pytest.raises(TimeoutError):
            await epaxos.caught_up(log, lambda: saved)


async def test_shared_appends_without_a_quorum_are_not_acknowledged(autojump_clock: MockClock, sites: Sites) -> None:
    async def append(payload: bytes) -> None:
        with pytest.raises((epaxos.Unknown, Rejected)):
            await log.append(payload)

    async with sites.worker() as log:
        await log.append(b"opens the session")
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(append, b"%d" % number)
            await trio.sleep(0.005)  # the proposal is on its way
            await sites.cluster.stop("VA", "IR", cancel=True)
