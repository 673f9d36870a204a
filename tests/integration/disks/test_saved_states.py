"""Every way in which a state leaves a replica and comes back, under small thresholds, compared with a dictionary.

Replicas that agree can all be wrong alike. So each snapshot and backup is loaded, and only the dictionary judges it.
"""

import io
from dataclasses import replace
from functools import partial
from random import Random

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.node.config import Config
from epaxos.node.observe.logger import Log
from epaxos.testing.virtual.network import VirtualNetwork
from tests.support.backups import PATIENT, without_threads
from tests.support.cases import slow_except
from tests.support.cluster import running, small
from tests.support.task_order import draw_order_from
from tests.support.thresholds import shrink_thresholds


class Table(epaxos.StateMachine):
    """Appends `KEY=VALUE` to the value of its key. So a command that is lost, repeated or moved changes the state."""

    def __init__(self):
        self.rows = {}

    def apply(self, command):
        key, _, value = command.partition(b"=")
        self.rows[key] = self.rows.get(key, b"") + value
        return b""

    def save(self):
        for row in sorted(self.rows.items()):
            yield from row  # a value may be empty, or need several parts

    def load(self, chunks):
        chunks = list(chunks)
        self.rows = dict(zip(chunks[::2], chunks[1::2], strict=True))


def loaded(path):
    epaxos.load_state(path, machine := Table())
    return machine.rows


async def write(cluster, model, rng):
    """Write some keys at once, in batches of any size."""
    async with trio.open_nursery() as nursery:
        for key in (b"key %d" % number for number in rng.sample(range(20), rng.randint(1, 12))):
            value = rng.randbytes(rng.choice((0, 0, 1, 30, rng.randrange(500))))
            model[key] = model.get(key, b"") + value
            replica = cluster.replicas[rng.choice(sorted(cluster.replicas))]
            nursery.start_soon(partial(replica.propose, key + b"=" + value, writes=[key]))
    for replica in cluster.replicas.values():
        await replica.barrier()


async def live(config, model, rng, folder):
    """Run a cluster, and judge each state that it gives. Leave a backup with a snapshot and a log after it."""
    async with running(config, Table, seed=rng.randrange(100)) as cluster:
        for step in rng.sample(["log", "snapshot", "restart", "fetch"] * 2, 8):
            name = rng.choice(config.names[1:])
            if step == "fetch":
                await cluster.stop(name)
            await write(cluster, model, rng)
            if step in ("snapshot", "fetch"):
                for _ in range(1 + 2 * (step == "fetch")):  # the log that the stopped replica lacks is compacted
                    (machine := Table()).load((await cluster.replicas["CA"].snapshot(fresh=True)).chunks)
                    assert machine.rows == model
            elif step == "restart":
                await cluster.stop(name, cancel=True)
            while name not in cluster.replicas:  # it ends once more when it has fetched a snapshot
                cluster.launch(name)
                await trio.sleep(3)
            await write(cluster, model, rng)
            assert all(machine.rows == model for machine in cluster.machines.values()), step
            for from_memory in True, False:
                (path := folder / "backup").unlink(missing_ok=True)
                await cluster.replicas[name].backup(path, from_memory=from_memory)
                assert loaded(path) == model, (step, from_memory)
        assert isinstance(next(iter(cluster.failures.values())), epaxos.StateFetched)


async def restored(config, folder):
    """Return the state of a restored replica, at its first start and at its second."""
    report = epaxos.restore(folder / "backup", config, "CA", data=folder / "new")
    config, states = replace(config, cluster_id=report["cluster_id"]), []
    for _ in range(2):
        place = {"data": folder / "new", "network": VirtualNetwork(["CA"]).at(0), "log": Log("CA", out=io.StringIO())}
        async with epaxos.open_replica(config, "CA", Table, **place) as replica:
            await replica.barrier()
            states.append(replica.machine.rows)
    return states


@pytest.mark.parametrize("seed", slow_except(range(1, 31), 1))
def test_each_snapshot_and_backup_holds_what_was_written(cluster_text, monkeypatch, tmp_path, seed):
    rng, model = Random(seed), {}
    shrink_thresholds(monkeypatch, rng)
    draw_order_from(seed)
    config = small(cluster_text(3), "raft" if seed % 3 == 0 else "epaxos")
    with without_threads():
        trio.run(live, config, model, rng, tmp_path, clock=MockClock(autojump_threshold=0))
    alone = Config.parse(cluster_text(1, extra=PATIENT))
    assert trio.run(restored, alone, tmp_path) == [model, model]
    assert loaded(tmp_path / "new") == model
