"""Recovery from the disks of the simulator: the power fails in the middle of a seed, and only some disks survive.

`EPAXOS_SEEDS` sets the number of seeds for each protocol.
"""

import os
from collections import Counter
from contextlib import suppress
from random import Random

import pytest

from epaxos.command import HEADER
from epaxos.engine.log.offsets import OFFSET_BITS, KeyReader
from epaxos.errors import StorageError
from epaxos.kv.machine import PyKv
from epaxos.node.backup import recover, survivor_engines
from epaxos.node.backup.playback import apply
from epaxos.node.backup.survivors import Survivor
from epaxos.packing import unpack_commands
from epaxos.protocols.registry import PROTOCOLS, spec_of
from epaxos.testing.byhand import LETTERS
from epaxos.testing.checkers.record import Outcome
from epaxos.testing.sim.faults import DAMAGE, UPGRADE
from epaxos.testing.sim.loads.plain_log import KEYS, plain_log
from epaxos.testing.sim.trace import Trace
from epaxos.testing.sim.world import KV, World
from tests.support.packages import mencius, offering

pytestmark = pytest.mark.slow

SEEDS = int(os.environ.get("EPAXOS_SEEDS", "3"))
DISASTERS = 10
"""For each seed."""


class Replayed(PyKv):
    """Records its replies. In place of a snapshot it applies the batches that the simulator knows to be in it."""

    def __init__(self, record):
        super().__init__()
        self._record = record
        self.replies = {}
        self.names = Counter()

    def load(self, chunks):
        for each in self._record.frozen[int(next(iter(chunks)))]:
            if not each.batch.is_barrier:
                self.apply_batch(each.batch, ())

    def apply_batch(self, batch, spans):
        commands = unpack_commands(batch.data, HEADER.size)
        replies = super().apply_batch(batch, [1] * len(commands))
        self.replies.update(zip(commands, replies, strict=True))
        self.names[batch.name] += 1
        return replies


class Site(Survivor):
    """The simulator knows its members by name."""

    def is_member(self, member):
        return member.name == self.name


class Enough(Exception):
    pass


class Doomed(World):
    """Checks a recovery right after some replies and each change. The run itself does not notice."""

    def __init__(self, seed, protocol, n, play=KV, without=frozenset()):
        spec = spec_of(protocol)
        super().__init__(seed, spec.build, n=n, play=play, without=without, trace=Trace(None), spec=spec)
        self.label, self.rng, self.seen = (seed, protocol, n), Random(seed), Counter()
        self.due, self.epoch = self.rng.randint(1, 10), 0

    def advance(self, until_us):
        if self.clients.replies >= self.due or self.latest.epoch > self.epoch:
            self.epoch = self.latest.epoch
            self.due = self.clients.replies + self.rng.randint(1, 8)
            half = len(self.nodes) // 2
            self.check(self.rng.sample(self.nodes, self.rng.choice((1, half, half, half + 1, half + 1))))
            if self.seen["disasters"] == DISASTERS:
                raise Enough
        return super().advance(until_us)

    def survivor(self, node):
        disk = node.disk.copy().crash(self.rng.randint(0, len(node.disk.unsynced)))
        return Site(
            LETTERS[node.me], "", node.incarnation.number, self.founding if node.me < self.founding.n else None, disk
        )

    def check(self, nodes):
        try:
            recovery = recover.Recovery([self.survivor(node) for node in nodes])
        except StorageError as error:
            assert "never got any data" in str(error) and all(node.me >= self.founding.n for node in nodes), self.label
            return
        backup = recovery.backup(cluster="", machine="", secret="", created_us=0, cluster_version=3)
        report = backup.summary() | recovery.report()
        where = self.label, self.now_us, report
        apply(backup, machine := Replayed(self.record))
        writes = [call for call in self.record.calls if not call.form.pure and call.form.parts]
        done = [call for call in writes if call.outcome is Outcome.DONE]
        lost = [str(call) for call in done if call.form.command not in machine.replies]
        assert max(machine.names.values(), default=1) == 1, ("twice", where)
        assert not (report["complete"] and lost), ("lost", lost, where)
        last = recovery._last
        needed = spec_of(last.protocol).quorums(last.n, last.options).election
        assert report["quorum"] or len(report["surviving_voters"]) < needed, ("stuck", where)
        if report["quorum"]:
            assert all(machine.replies[call.form.command] == call.reply for call in done), ("reordered", where)
            rejected = (call for call in writes if call.outcome is Outcome.REJECTED)
            assert not any(call.form.command in machine.replies for call in rejected), ("rejected", where)
        self.seen.update(report["commands"], disasters=1, lost=len(lost), later_epoch=bool(report["epoch"]))
        self.seen.update(quorum=report["quorum"], complete=report["complete"])


class DoomedLog(Doomed):
    """A plain log. With a quorum, its backup has each offset that a survivor gives, or any replica from there on."""

    def __init__(self, seed, protocol, n):
        super().__init__(seed, protocol, n, plain_log(), frozenset({DAMAGE, UPGRADE}))

    def check(self, nodes):
        survivors = [self.survivor(node) for node in nodes]
        is_plain_log = any(recover._is_marked(each, recover.IS_PLAIN_LOG) for each in survivors)
        if not is_plain_log or all(node.me >= self.founding.n for node in nodes):
            return
        recovery = recover.Recovery(survivors)
        backup = recovery.backup(cluster="", machine="", secret="", created_us=0, cluster_version=7)
        logged, first, where = (
            [each for _, each in backup.logged()],
            backup.manifest.history[0],
            (self.label, self.now_us),
        )
        checkpoints = [first, *(each.checkpoint for each in logged), backup.manifest.history[1]]
        assert checkpoints == sorted(checkpoints), where
        for held in (node.engine.checkpoints for node in nodes if node.up):  # it takes all that leaves no gap
            assert first <= held.history.first_checkpoint or held.confirmation.holders.own < first, where
        for key in KEYS:
            found, offset = {}, 0
            for each in logged:
                offset = max(offset, each.checkpoint << OFFSET_BITS)
                for entry in each.writing(key):
                    found[offset := offset + 1] = entry.payload
            assert len(set(found.values())) == len(found), ("twice", where)
            for node in self.nodes if recovery.report()["quorum"] else ():
                if node.up:
                    assert offsets(node, key, first).items() <= found.items(), (key, node.me, where)
        self.seen.update(disasters=1, quorum=recovery.report()["quorum"], trimmed=bool(first))


def offsets(node, key, first):
    history = node.engine.checkpoints.history
    reader = KeyReader(key, max(first, history.first_checkpoint) << OFFSET_BITS)
    return {entry.offset: entry.payload for page in iter(lambda: reader.take(history), None) for entry in page}


def disasters(protocol, seeds, sizes=(3, 4, 5), kind=Doomed):
    seen = Counter()
    for seed in range(1, seeds + 1):
        world = kind(seed, protocol, sizes[seed % len(sizes)])
        with suppress(Enough):
            world.run()
        seen += world.seen
    return seen


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_the_report_of_a_disaster_recovery_matches_the_recovered_data(protocol):
    seen = disasters(protocol, SEEDS)
    print(protocol, dict(seen))
    assert 0 < seen["quorum"] < seen["disasters"]


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_disaster_recovery_of_a_plain_log_keeps_its_offsets(protocol):
    seen = disasters(protocol, SEEDS, kind=DoomedLog)
    print(protocol, dict(seen))
    assert 0 < seen["quorum"] < seen["disasters"]


def test_the_disaster_recovery_report_is_correct_for_a_protocol_without_salvage(tmp_path):
    with offering(tmp_path, mencius(), mencius="epaxos_mencius:SPEC"):
        seen = disasters("mencius", SEEDS)
    assert 0 < seen["quorum"] < seen["disasters"]


def test_disaster_recovery_from_half_of_the_voters_loses_writes_if_salvage_is_removed(monkeypatch):
    monkeypatch.setattr(recover.Recovery, "_salvage", lambda self: None)
    with pytest.raises(AssertionError, match="lost"):
        disasters("epaxos", 100, [4])


def test_disaster_recovery_from_a_quorum_loses_writes_if_its_barrier_is_removed(monkeypatch):
    monkeypatch.setattr(
        survivor_engines.SurvivorCluster, "run", lambda self: 2 * len(self.voters) > self.configuration.n
    )
    with pytest.raises(AssertionError, match="lost"):
        disasters("epaxos", 100, [3])
