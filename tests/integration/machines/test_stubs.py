"""A `save` or a `load` that is only a stub loses no write, and a machine that only looks like one is not refused."""

from dataclasses import replace

import pytest

import epaxos
from epaxos.node.observe.health import Health
from tests.support.backups import configure as configure, opened
from tests.support.cluster import running, small, until
from tests.support.health import statuses

pytestmark = [pytest.mark.trio, pytest.mark.quick]


class Visits(epaxos.VersionedMachine):
    count = 0

    def apply(self, command):
        self.count += 1
        return b"%d" % self.count

    def save(self):
        return [b"%d" % self.count]

    def load(self, chunks):
        self.count = int(b"".join(chunks) or 0)


class Unloaded(Visits):
    def load(self, chunks):
        print("to do")


class Unsaved(Visits):
    def save(self):
        yield b""


class Unfinished(Unloaded, Unsaved):
    pass


class Slotted(Unsaved):
    __slots__ = ("count",)

    def __init__(self):
        self.count = 0


class Listed(list, Unfinished):
    """Its state is the list itself, as in the README."""

    def apply(self, command):
        self.append(command)
        return b"%d" % len(self)


class Queue(epaxos.StateMachine):
    """A command adds an item, or removes it. The counter is rightly not saved."""

    def __init__(self):
        self.items = set()
        self.items_max = 20
        self.calls = 0

    def apply(self, command):
        self.calls += 1
        self.items ^= {command}
        return b"%d" % len(self.items)

    def save(self):
        return sorted(self.items)

    def load(self, chunks):
        self.items = set(chunks)


class Stateless(Unfinished):
    def __init__(self):
        self.digits_max = 20

    def apply(self, command):
        return b"OK"


async def restart(cluster, machine):
    """Return the error with which the start is refused, or an empty text."""
    await cluster.stop()
    cluster._make = machine
    cluster.launch("CA")
    await until(lambda: cluster.replicas or cluster.failures)
    return str(cluster.failures.pop("CA", ""))


async def propose(cluster, command=b"visit"):
    return await cluster.replicas["CA"].propose(command, retry_s=30)


async def test_stub_of_load_is_refused_and_the_finished_method_finds_the_state(autojump_clock, cluster_text):
    async with running(small(cluster_text(1)), Unloaded) as cluster:
        await propose(cluster)
        assert "Unloaded.load reads none of its chunks" in await restart(cluster, Unloaded)
        assert not await restart(cluster, Visits)
        assert await propose(cluster) == b"2"


@pytest.mark.parametrize("stub", [Unsaved, Unfinished, Slotted, Listed])
async def test_stub_of_save_keeps_the_log_for_itself_and_for_the_finished_method(autojump_clock, cluster_text, stub):
    async with running(small(cluster_text(1)), stub) as cluster:
        for count, machine in enumerate([stub, Visits, Visits], 1):
            assert await propose(cluster) == b"%d" % count
            assert not await restart(cluster, machine)
        assert "save gives no byte" in str(cluster.events("CA", "snapshot_failed"))


async def test_empty_state_beside_an_unsaved_counter_refuses_no_edit(autojump_clock, cluster_text):
    async with running(small(cluster_text(1)), Queue) as cluster:
        assert [await propose(cluster), await propose(cluster)] == [b"1", b"0"]
        assert not await restart(cluster, type("Edited", (Queue,), {}))
        assert await propose(cluster) == b"1"


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_save_that_has_once_given_a_byte_is_no_stub(autojump_clock, cluster_text, is_restarted):
    async with running(small(cluster_text(1)), Queue) as cluster:
        await propose(cluster)
        first = await cluster.replicas["CA"].snapshot(fresh=True)
        assert not (is_restarted and await restart(cluster, Queue))
        assert await propose(cluster) == b"0"
        assert (await cluster.replicas["CA"].snapshot(fresh=True)).checkpoint > first.checkpoint


async def test_machine_without_a_state_has_its_snapshot_and_loads_it(autojump_clock, cluster_text):
    async with running(small(cluster_text(1)), Stateless) as cluster:
        await propose(cluster)
        assert (await cluster.replicas["CA"].snapshot(fresh=True)).checkpoint
        assert not await restart(cluster, Stateless)


async def test_attribute_that_changes_without_a_write_makes_no_stub(autojump_clock, cluster_text):
    async with running(small(cluster_text(1)), Queue) as cluster:
        cluster.machines["CA"].items_max = 30
        assert (await cluster.replicas["CA"].snapshot(fresh=True)).checkpoint


class Counted(Stateless):
    """Only a metric changes."""

    def apply(self, command):
        self.count += 1
        return b"OK"


class Marked(Counted):
    def save(self):
        return [b"nothing"]


@pytest.mark.parametrize("sites", [1, 3])
async def test_doubted_save_gives_a_consumer_its_fresh_snapshot(autojump_clock, cluster_text, sites):
    async with running(small(cluster_text(sites)), Counted) as cluster:
        replica = cluster.replicas["CA"]
        await propose(cluster, b"before")
        snapshot = await replica.snapshot(fresh=True)
        assert snapshot.chunks == [b""]
        await propose(cluster, b"after")
        assert [entry.payload async for entry in replica.log(after=snapshot.position, follow=False)] == [b"after"]


async def test_fresh_snapshot_of_a_stub_loses_no_write(autojump_clock, cluster_text):
    async with running(small(cluster_text(1)), Unsaved) as cluster:
        await propose(cluster)
        await cluster.replicas["CA"].snapshot(fresh=True)
        assert not await restart(cluster, Visits)
        assert await propose(cluster) == b"2"


async def test_save_that_raises_after_a_doubt_is_refused_and_keeps_its_log_from_edits(autojump_clock, cluster_text):
    class Failing(Queue):
        def save(self):
            return [item.decode() + 1 for item in self.items]

    async with running(small(cluster_text(1)), Failing) as cluster:
        assert [await propose(cluster), await propose(cluster)] == [b"1", b"0"]
        await until(lambda: cluster.events("CA", "snapshot_failed"))
        await propose(cluster)
        with pytest.raises(epaxos.Refused, match="TypeError"):
            await cluster.replicas["CA"].snapshot(fresh=True)
        assert "another release" in await restart(cluster, Queue)


async def test_doubted_save_fails_health_only_once_the_log_is_long(autojump_clock, cluster_text):
    async with running(config := small(cluster_text(1)), Counted) as cluster:
        await propose(cluster)
        await until(lambda: cluster.events("CA", "snapshot_failed"))
        assert not Health.of(statuses(cluster)).faults
        await propose(cluster, bytes(config.limits.checkpoint_bytes))
        assert "save gives no byte" in Health.of(statuses(cluster)).faults["CA"]


async def test_save_may_begin_to_give_a_byte_beside_a_load_that_needs_none(autojump_clock, cluster_text):
    """The error about a doubted `save` advises this edit."""
    async with running(small(cluster_text(1)), Stateless) as cluster:
        await propose(cluster)
        assert (await cluster.replicas["CA"].snapshot(fresh=True)).checkpoint
        assert not await restart(cluster, Marked)


async def test_backup_of_a_doubted_save_has_the_log_for_the_finished_method(configure):
    async with opened(config := configure(1), "CA", "old", Unsaved) as replica:
        await replica.propose(b"visit", retry_s=60)
        await replica.backup("backup")
    config = replace(config, cluster_id=epaxos.restore("backup", config, "CA", data="new/CA")["cluster_id"])
    for count, machine in enumerate([Unsaved, Visits], 2):
        async with opened(config, "CA", "new", machine) as replica:
            assert await replica.propose(b"visit", retry_s=60) == b"%d" % count
