"""Snapshots and backups overlap with writes and with each other, for each form in which a machine may give its state.

A snapshot takes many turns here, and the state changes between them. The log judges what the snapshot holds.
"""

from contextvars import ContextVar
from itertools import count
from random import Random

import pytest
import trio

import epaxos
from tests.support.backups import without_threads
from tests.support.cluster import KIB, caught_up, running, small

pytestmark = pytest.mark.trio

ROWS = 6
BALLAST = bytes(4 * KIB)
"""A row fills one step of a snapshot."""
STEP_S = ContextVar("step_s", default=0)
"""The time that a task loses whenever it yields. Work takes no virtual time, so nothing else could overtake it."""


async def slow_checkpoint(checkpoint=trio.lowlevel.checkpoint):
    if STEP_S.get():
        await trio.sleep(STEP_S.get())
    await checkpoint()


class Rows(epaxos.StateMachine):
    """Appends `ROW:NUMBER` to its row. `save` gives the machine's own list, which later commands change."""

    def __init__(self):
        self.load([BALLAST] * ROWS)

    def apply(self, command):
        self.rows[int(command.partition(b":")[0])] += b" " + command
        return b""

    def save(self):
        return self.rows

    def load(self, chunks):
        self.rows = list(chunks)


class NewList(Rows):
    def save(self):
        return list(self.rows)


class Generator(Rows):
    def save(self):
        yield from self.rows


class DictView(Rows):
    def save(self):
        return self.rows.values()

    def load(self, chunks):
        self.rows = dict(enumerate(chunks))


class FrozenView(Rows):
    """Has one buffer for all views, since the result of an earlier call must no longer be read."""

    def frozen_view(self):
        self.frozen = list(self.rows)
        return (self.frozen[row] for row in range(ROWS))


def commands_in(chunks):
    return [chunk.removeprefix(BALLAST).split() for chunk in chunks]


class Clients:
    """The tasks that use a cluster at once."""

    def __init__(self, form, rng, folder):
        self.form, self.rng, self.folder = form, rng, folder
        self.acknowledged, self.snapshots, self.backups = set(), [], []
        self._numbers = count()

    async def write(self, replica):
        while True:
            row = b"%d" % self.rng.randrange(ROWS)
            await replica.propose(command := b"%b:%d" % (row, next(self._numbers)), writes=[row])
            self.acknowledged.add(command)

    async def take_snapshots(self, replica):
        for _ in range(2):
            await trio.sleep(self.rng.uniform(0, 0.3))
            before = set(self.acknowledged)
            self.snapshots.append(snapshot := await replica.snapshot(fresh=True))
            assert not before.difference(*commands_in(snapshot.chunks)), "a fresh snapshot lacks acknowledged writes"

    async def read_snapshots(self, replica):
        """Read so slowly that newer snapshots overtake the reader, as they do with a large state."""
        while True:
            await trio.sleep(self.rng.uniform(0, 0.2))
            STEP_S.set(self.rng.choice((0.01, 0.1, 0.3)))
            try:
                if (snapshot := await replica.snapshot()).checkpoint:
                    self.snapshots.append(snapshot)
            except epaxos.Rejected as error:
                if error.reason != "busy":
                    raise

    async def take_backups(self, replica):
        for from_memory in False, True:
            await trio.sleep(self.rng.uniform(0, 0.5))
            before = set(self.acknowledged)
            await replica.barrier()
            try:
                await replica.backup(path := self.folder / str(next(self._numbers)), from_memory=from_memory)
            except epaxos.Refused as error:
                if not (from_memory and "take it again" in str(error)):
                    raise
            else:
                epaxos.load_state(path, machine := self.form())
                self.backups.append(commands_in(machine.save()))
                assert not before.difference(*self.backups[-1]), "a backup lacks acknowledged writes"


def rows_of(entries):
    return [[entry.payload for entry in entries if entry.keys == (b"%d" % row,)] for row in range(ROWS)]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
@pytest.mark.parametrize("form", [Rows, NewList, Generator, DictView, FrozenView])
async def test_snapshots_under_load_match_the_log(autojump_clock, cluster_text, monkeypatch, tmp_path, form, seed):
    for name in "parts.PART_BYTES", "parts.MAX_PART_BYTES", "write_pace.UNSYNCED_BYTES":
        monkeypatch.setattr(f"epaxos.engine.snapshot.{name}", len(BALLAST))
    monkeypatch.setattr("trio.lowlevel.checkpoint", slow_checkpoint)
    clients = Clients(form, rng := Random(f"{form.__name__} {seed}"), tmp_path)
    config = small(cluster_text(3), rng.choice(["epaxos", "raft"]), snapshot_step_bytes=len(BALLAST), log_bytes=1 << 30)
    async with running(config, form, seed=seed) as cluster:
        for disk, sync_us in zip(cluster.disks.values(), rng.sample([2_000, 15_000, 40_000], 3), strict=True):
            disk.sync_us = sync_us
        await caught_up(cluster)
        with without_threads():
            async with trio.open_nursery() as load:
                async with trio.open_nursery() as takers:
                    for replica in cluster.replicas.values():
                        load.start_soon(clients.write, replica)
                        load.start_soon(clients.read_snapshots, replica)
                        takers.start_soon(clients.take_snapshots, replica)
                        takers.start_soon(clients.take_backups, replica)
                load.cancel_scope.cancel()
        await trio.sleep(1)  # the cancelled writes execute
        log = [entry async for entry in cluster.replicas["CA"].log(follow=False)]
        for checkpoint, chunks in clients.snapshots:
            assert commands_in(chunks) == rows_of([entry for entry in log if entry.checkpoint < checkpoint])
        for backup in clients.backups:
            assert backup == [whole[: len(row)] for row, whole in zip(backup, rows_of(log), strict=True)]
        await cluster.stop()
        await cluster.start()
        await caught_up(cluster)
        assert [commands_in(machine.save()) for machine in cluster.machines.values()] == [rows_of(log)] * 3
        assert not cluster.failures
