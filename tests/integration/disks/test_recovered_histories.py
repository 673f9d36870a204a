"""Histories of starts, meetings, copies and a lost disk, recovered from each subset of the directories that they leave.

The judge is a model of what clients were told and of which starts have met. It reads no directory.
"""

import re
import shutil
from collections import Counter
from dataclasses import dataclass, field, replace
from itertools import count, permutations, product
from pathlib import Path

import pytest
import trio

import epaxos
from epaxos.kv.machine import Kv
from tests.support.thresholds import shrink_thresholds
from tests.support.watchdog import note_progress
from tests.support.world import in_a_world, result

SUBSETS_MAX = 60


@dataclass
class Directory:
    name: str
    path: Path
    disk: int
    starts: frozenset[int] = frozenset()
    """The numbers of the starts that it has been through."""
    seen: dict[int, int] = field(default_factory=dict)
    """Another disk -> the last of its starts that this directory has met."""


class History:
    def __init__(self, world):
        self.world, self.rng, self.numbers = world, world.rng, count()
        self.live, self.copies = {}, []
        self.served = {}
        """A disk -> its last start with peers."""
        self.acknowledged = []

    async def found(self, n):
        await self.world.found(n)
        self.live = {host: Directory(host.name, host.data, next(self.numbers)) for host in self.world.hosts}
        await self.serve(self.world.hosts)

    async def meet(self):
        """Run a majority, or all but one."""
        hosts = self.rng.sample(self.world.hosts, self.rng.choice((len(self.live) // 2 + 1, len(self.live) - 1)))
        for host in hosts:
            self.world.start(host)
        await self.serve(hosts)

    async def serve(self, hosts):
        """Write at running hosts, and stop them right after the last reply."""
        world = self.world
        await trio.sleep(1)
        for host in hosts:
            await world.must(lambda host=host: world.writes(host), f"{host} does not serve")
            self.served[self.live[host].disk] = self.started(self.live[host])
        for one, other in permutations(map(self.live.get, hosts), 2):
            one.seen[other.disk] = self.served[other.disk]
        for host in self.rng.choices(hosts, k=3):
            if self.rng.random() < 0.15:
                await world.clients[host].execute("SET", "ballast", bytes(70_000))  # brings a checkpoint
                await world.clients[host].execute("DEL", "ballast")
            await world.clients[host].execute("APPEND", "items", item := b"<item %d>" % len(self.acknowledged))
            self.acknowledged.append(item)
        await world.stop(*hosts)

    def started(self, directory):
        directory.starts |= {number := next(self.numbers)}
        return number

    def copy(self, host):
        original = self.live[host]
        self.copies.append(replace(original, path=self.world.new_path("copy"), seen=original.seen.copy()))
        shutil.copytree(original.path, self.copies[-1].path)
        return self.copies[-1]

    async def start_alone(self, host, directory):
        """Start a directory a few times without peers, so that the number of its incarnation says nothing."""
        aside = host.data.rename("aside")
        directory.path.rename(host.data)
        for _ in range(self.rng.randint(1, 3)):
            self.world.start(host)
            await trio.sleep(0.2)
            await self.world.stop(host)
            self.started(directory)
        host.data.rename(directory.path)
        aside.rename(host.data)

    async def lose_disk(self, host):
        """Move a directory aside, and let an empty one replace it."""
        self.copy(host)
        self.world.wipe(host)
        others = [each for each in self.world.hosts if each is not host]
        for each in others:
            self.world.start(each)
        await self.world.must(lambda: self.world.writes(others[0]), "the others do not serve")
        self.world.start(host)
        await result(self.world, "members", "replace", host.name)
        self.live[host] = Directory(host.name, host.data, next(self.numbers))
        await self.serve(self.world.hosts)

    def subsets(self):
        """Return choices of at most one directory for each name."""
        everything = [*self.live.values(), *self.copies]
        choices = ([None, *(each for each in everything if each.name == host.name)] for host in self.live)
        subsets = [subset for chosen in product(*choices) if (subset := [each for each in chosen if each])]
        return self.rng.sample(subsets, min(len(subsets), SUBSETS_MAX))

    def judge(self, subset):
        """Recover from these directories, and return what the report has said."""
        report = epaxos.recover([each.path for each in subset], "backup", force=True)
        epaxos.load_state("backup", machine := Kv())
        items = re.findall(rb"<item \d+>", b"".join(machine.save()))
        where = subset, report
        assert len(set(items)) == len(items) and set(items) <= set(self.acknowledged), where
        old = [each for each in subset if self.served[each.disk] not in each.starts]
        exposed = [each for each in old if any({other.seen.get(each.disk)} - {None} - each.starts for other in subset)]
        assert report["outdated"] == [each.name for each in exposed], where
        if old == exposed:  # nothing can tell that a copy is old if no other directory has seen a later start
            assert not report["complete"] or set(items) == set(self.acknowledged), where
            assert not report["quorum"] or items == self.acknowledged, where
        voters = [each for each in subset if each not in old and each.disk in (v.disk for v in self.live.values())]
        assert report["quorum"] or 2 * len(voters) <= len(self.live), where
        said = {"complete": report["complete"], "outdated": bool(exposed), "lost": items != self.acknowledged}
        return [name for name, holds in said.items() if holds]


def histories():
    yield 1, 3, "epaxos"
    yield pytest.param(2, 5, "epaxos", marks=pytest.mark.slow)
    for seed, (n, protocol) in enumerate(product((3, 4, 5), ("epaxos", "epaxos", "raft", "paxos", "vr", "zab")), 3):
        yield pytest.param(seed, n, protocol, marks=pytest.mark.slow)


@pytest.mark.parametrize(("seed", "n", "protocol"), list(histories()))
@in_a_world
async def test_a_complete_recovery_has_every_acknowledged_write(world, monkeypatch, seed, n, protocol):
    rng, history = world.rng, History(world)
    rng.seed(seed)
    shrink_thresholds(monkeypatch, rng)
    world.is_calm, world.protocol, world.retains_log = True, protocol, rng.random() < 0.5
    await history.found(n)
    for step in rng.sample(["copy", "copy", "started copy", "lost disk"], 4):
        host = rng.choice(world.hosts)
        if step == "lost disk":
            await history.lose_disk(host)
        elif (copy := history.copy(host)) and step == "started copy":
            await history.start_alone(host, copy)
        await history.meet()
    said = Counter()
    for subset in history.subsets():
        said.update(history.judge(subset))
        note_progress()
    print(said)
    assert said.keys() == {"complete", "outdated", "lost"}
