"""Timed comparison of a machine on bytes, in virtual time. `test_objects.py` has that of objects."""

import pytest
import trio

import epaxos
from epaxos.engine.snapshot import comparisons, schedule
from epaxos.node.embedding.opening import PlainLog
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.cluster import refuse_calls, set_world

pytestmark = pytest.mark.trio


class Last(epaxos.StateMachine):
    """Keeps the last command, besides `ballast`."""

    ballast = b""

    def __init__(self):
        self.last = b""

    def apply(self, command):
        self.last = command
        return b""

    def save(self):
        return [self.last, self.ballast]

    def load(self, chunks):
        self.last, _ = chunks


class Large(Last):
    ballast = bytes(200_000)


async def test_replicas_that_differ_find_out_without_much_log(autojump_clock, make_config):
    async with open_cluster(make_config(2), Last) as cluster:
        set_world(cluster)
        await cluster.start()
        await cluster.replicas["CA"].propose(b"small")
        await cluster.replicas["VA"].barrier()
        cluster.replicas["VA"].machine.last = b"other"
        await trio.sleep(25)
        assert cluster.replicas["CA"].status()["checkpoints"]["differs_from"] == ["VA"]


async def test_backup_from_memory_does_not_replace_a_comparison(autojump_clock, make_config):
    async with open_cluster(make_config(1), Last) as cluster:
        await cluster.start()
        replica = cluster.replicas["CA"]
        await trio.sleep(30)
        await replica.propose(b"small")
        replica._driver.hosted.freeze_for_backup()
        await trio.sleep(30)
        assert replica.status()["checkpoints"]["executed"] == 2


async def test_a_voter_that_cannot_call_out_does_not_end_the_comparisons(autojump_clock, make_config, monkeypatch):
    async with open_cluster(make_config(3), Last) as cluster:
        await cluster.start()
        await trio.sleep(2)
        refuse_calls(cluster, monkeypatch, ("IR", "CA"), ("IR", "VA"))
        await cluster.replicas["CA"].propose(b"small")
        await trio.sleep(40)
        assert cluster.replicas["CA"].status()["checkpoints"]["kept"]


@pytest.mark.parametrize("bytes_per_s", [comparisons.BYTES_PER_S, 1], ids=["small", "huge"])
async def test_a_database_that_changes_is_compared_hourly(autojump_clock, make_config, monkeypatch, bytes_per_s):
    hour_s = 30
    monkeypatch.setattr(schedule, "OLDEST_US", hour_s * 1_000_000)
    monkeypatch.setattr(comparisons, "BYTES_PER_S", bytes_per_s)
    async with open_cluster(make_config(1), epaxos.SqliteMachine) as cluster:
        await cluster.start()
        for hours in range(1, 6):
            await epaxos.sql(cluster.replicas["CA"]).execute(f"CREATE TABLE t{hours} (a)")
            await trio.sleep(hour_s + 2)
            assert cluster.replicas["CA"].status()["checkpoints"]["kept"] >= hours


@pytest.mark.parametrize(
    ("machine", "size_bytes", "checkpoints"), [(Large, 1, 3), (Large, 20_000, 9), (PlainLog, 20_000, 0)]
)
async def test_it_backs_off_while_the_log_grows_little(
    autojump_clock, make_config, monkeypatch, machine, size_bytes, checkpoints
):
    monkeypatch.setattr(comparisons, "SMALL_BYTES", -1)  # as in a larger cluster, a quiet second brings no snapshot
    async with open_cluster(make_config(1), machine) as cluster:
        set_world(cluster)
        await cluster.start()
        for _ in range(40):
            await cluster.replicas["CA"].propose(bytes(size_bytes))
            await trio.sleep(5)
        assert cluster.replicas["CA"].status()["checkpoints"]["executed"] == checkpoints
