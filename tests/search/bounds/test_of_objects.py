"""Both sides of the bounds of replicated objects."""

import sys
from contextlib import asynccontextmanager
from pathlib import PurePosixPath
from types import SimpleNamespace

import pytest
import trio

import epaxos
from epaxos.machines.host_failures import is_host_failure
from epaxos.node.deploys import forwarding
from epaxos.objects import call_coalescer, signatures
from epaxos.objects.encoding import round_trip
from epaxos.objects.schema import schema_of
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.cluster import History, place


class Shelf(epaxos.Replicated):
    def __init__(self):
        self.items = {}

    @epaxos.writes("names")
    def put_under_each_of_these_names(self, names, size_bytes):
        self.items |= dict.fromkeys(names, bytes(size_bytes))
        return bytes(size_bytes)

    @epaxos.reads
    def count(self):
        return len(self.items)


@pytest.fixture
def opened(cluster_text):
    @asynccontextmanager
    async def opened(cls=Shelf):
        async with (
            open_cluster(epaxos.Config.parse(cluster_text(1)), History) as cluster,
            epaxos.replicate(cls, **place(cluster, "CA"), admin=False) as handle,
        ):
            yield handle

    return opened


@pytest.mark.trio
async def test_a_call_with_many_or_long_keys_names_fewer_bytes_and_has_its_effect(autojump_clock, opened):
    async with opened() as shelf:
        for names in ["a"], ["b" * 300], [str(number) for number in range(257)]:
            await shelf.put_under_each_of_these_names(names, 1)
        assert await shelf.count() == 259
        entries = [entry async for entry in epaxos.replica_of(shelf).log(follow=False)]
        calls = [(entry, call) for entry in entries for call in epaxos.calls_of(Shelf, entry)]
        assert [len(call.arguments["names"]) for _, call in calls] == [1, 1, 257]
        assert all(len(entry.keys) < 5 and max(map(len, entry.keys)) < 300 for entry, _ in calls)


@pytest.mark.trio
async def test_a_consumer_is_told_of_an_outcome_that_is_too_large_for_the_log(autojump_clock, opened, monkeypatch):
    monkeypatch.setattr("epaxos.engine.apply.applier.REPLY_BYTES_MAX", 1_000)
    async with opened() as shelf:
        calls = epaxos.follow(shelf)
        for size_bytes in 10, 2_000:
            assert await shelf.put_under_each_of_these_names(["a"], size_bytes) == bytes(size_bytes)
        assert (await anext(calls)).result == bytes(10)
        assert isinstance((await anext(calls)).error, epaxos.Unknown)


@pytest.mark.trio
async def test_a_lone_replica_saves_only_a_small_state_whenever_it_is_quiet(autojump_clock, opened):
    async with opened() as shelf:
        checkpoints = []
        for size_bytes in 10, 2_000_000, 10:
            await shelf.put_under_each_of_these_names([str(size_bytes)], size_bytes)
            await trio.sleep(5)
            checkpoints.append((await epaxos.replica_of(shelf).snapshot()).checkpoint)
        assert 0 < checkpoints[0] < checkpoints[1] == checkpoints[2]


def test_a_long_default_is_compared_by_its_digest():
    short, long, other = (signatures._default(text, schema_of(Shelf).codec) for text in ("a", "a" * 50, "b" * 50))
    assert short == "'a'" and long != other and len(long) < 40


def test_recursion_is_a_failure_of_the_host_only_if_the_host_has_little_stack(monkeypatch):
    def recurse():
        recurse()

    with pytest.raises(RecursionError) as raised:
        recurse()
    assert not is_host_failure(raised.value)
    monkeypatch.setattr(sys, "getrecursionlimit", lambda: 400)
    assert is_host_failure(raised.value)


@pytest.mark.trio
async def test_concurrent_calls_share_commands_of_a_bounded_size(autojump_clock, opened):
    async with opened() as shelf:
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(shelf.put_under_each_of_these_names, [str(number).ljust(20_000)], 1)
        assert await shelf.count() == 20
        sizes = [len(entry.payload) async for entry in epaxos.replica_of(shelf).log(follow=False)]
        assert 40_000 < max(sizes) <= call_coalescer.BYTES_MAX


class Files(epaxos.Replicated, converters={PurePosixPath: (str, PurePosixPath)}):
    def __init__(self):
        self.path = PurePosixPath("home")
        self.data = b""

    @epaxos.writes
    def fill(self, size_bytes):
        self.data = bytes(size_bytes)


@pytest.mark.trio
async def test_converted_values_are_checked_in_small_and_in_large_snapshots(autojump_clock, opened, tmp_path):
    for size_bytes in 10, 4 * round_trip.SMALL_BYTES:
        async with opened(Files) as files:
            await files.fill(size_bytes)
            await epaxos.replica_of(files).snapshot(fresh=True)
            await epaxos.replica_of(files).backup(tmp_path / str(size_bytes))
        epaxos.load_state(tmp_path / str(size_bytes), copy := Files())
        assert (copy.path, len(copy.data)) == (PurePosixPath("home"), size_bytes)


@pytest.mark.trio
async def test_a_class_whose_description_fits_no_frame_does_not_start(autojump_clock, opened, monkeypatch):
    async with opened():
        pass
    monkeypatch.setattr("epaxos.objects.machine.capabilities_of", lambda schema: bytes(2 << 20))
    with pytest.raises(ExceptionGroup) as raised:
        async with opened():
            pass
    assert raised.group_contains(epaxos.ConfigError, match=r"raise limits\.frame_bytes")


@pytest.mark.trio
async def test_a_voter_sends_on_only_so_many_calls_of_a_bounded_size(autojump_clock, monkeypatch, nursery):
    monkeypatch.setattr(forwarding, "REQUESTS_MAX", 2)
    monkeypatch.setattr(forwarding, "BYTES_MAX", 100)
    sent = []
    silent = SimpleNamespace(name="VA", is_linked=True, inbound=None, outbound=None, send_forwarded=sent.append)
    own = forwarding.Forwarder(SimpleNamespace(first_incarnation=1, timeout_s=10, attached=True), print)
    monkeypatch.setattr(own, "_nearest", lambda: silent)
    with pytest.raises(epaxos.Rejected, match="too_large"):
        await own._ask("session", bytes(100))
    for _ in range(2):
        nursery.start_soon(own._ask, "session", b"")
    await trio.sleep(1)
    with pytest.raises(epaxos.Rejected, match="busy"):
        await own._ask("session", b"")
    assert len(sent) == 2
