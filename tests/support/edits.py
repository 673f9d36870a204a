"""A seeded random test of edited code: a machine, an object or SQLite goes through deploys, rollbacks and crashes.

python -m tests.search edits 1..1000

No acknowledged payment may ever show another amount. Each refusal must end by the step that its message names, and
unedited code must never be refused.

A machine's commands carry no hash, so only the replay sees an edit without a version. It is therefore deployed while no
command is under way and no voter has missed one. The guarantees name that limit.
"""

import io
import itertools
import os
import random
import re
import tempfile
from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import trio
import trio.testing

import epaxos
from epaxos.machines.release import release_of
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.cluster import History, place, set_world
from tests.support.releases import module_of
from tests.support.task_order import draw_order_from

MACHINE = """
import json, epaxos

class Bank(epaxos.VersionedMachine):
    machine_version, snapshot_version = {version}, {format}

    def __init__(self):
        self.paid = dict()

    def apply(self, command):
        self.paid[command.decode()] = {name} = {amounts}[self.version_in_force - 1]
        return b"%d" % {name}
"""
SAVING = """
    def save(self):
        return [b"[" * {format} + json.dumps(self.paid, sort_keys=True).encode() + b"]" * {format}]

    def load(self, chunks):
        self.paid = json.loads(b"".join(chunks))
        while isinstance(self.paid, list) and {format}:
            (self.paid,) = self.paid
"""
OBJECT = """
import epaxos

class Bank(epaxos.Replicated):
    def __init__(self):
        self.paid = dict()

    @epaxos.writes("order", version={version})
    def pay(self, order):
        self.paid[order] = {name} = {amounts}[-1]
        return {name}

    @epaxos.reads
    def all(self):
        return self.paid
"""
SQLITE = """
import epaxos

class Bank(epaxos.SqliteMachine):
    machine_version = {version}

    def run(self, execute, order):
        {name} = {amounts}[self.version_in_force - 1]
        execute("INSERT INTO paid VALUES (?, ?)", [order, {name}])
        return {name}
"""
SOURCES = {
    "machine": MACHINE + SAVING,
    "machine without save": MACHINE,
    "object": OBJECT,
    "sqlite": SQLITE,
    "sqlite without a file": SQLITE,
}


class Release(NamedTuple):
    amounts: tuple[int, ...] = (10,)
    """What a payment books under each version."""
    name: str = "amount"
    """The name of a local variable. To change it is a harmless edit."""
    format: int = 0

    def contradicts(self, other):
        return any(one != two for one, two in zip(self.amounts, other.amounts, strict=False))


class Sites:
    """The replicas of one program, what their callers were told, and an operator who reads the refusals."""

    def __init__(self, kind, cluster, nursery, folder, seed):
        self.kind, self.cluster, self.names = kind, cluster, cluster.config.voters
        self._nursery, self._folder, self._rng = nursery, folder, random.Random(seed)
        self.at, self.release, self.refusals, self._blocks, self._classes = {}, {}, {}, {}, {}
        self.events = {name: io.StringIO() for name in self.names}
        self.told, self.rejected, self.seen = {}, set(), Counter()
        self._orders = map(str, itertools.count())

    def cls(self, release):
        if release not in self._classes:
            source = SOURCES[self.kind].format(version=len(release.amounts), **release._asdict())
            self._classes[release] = module_of(source).Bank
        return self._classes[release]

    def start(self, release, *names):
        for name in names or self.names:
            self.refusals.pop(name, None)
            self.release[name], self._blocks[name] = release, (trio.CancelScope(), trio.Event(), trio.Event())
            self._nursery.start_soon(self._run, self.cls(release), name, *self._blocks[name])

    async def _run(self, cls, name, scope, finish, ended):
        arguments = place(self.cluster, name, self.events[name])
        if self.kind == "object":
            opening = epaxos.replicate(cls, **arguments, admin=False, timeout_s=3, rng=self._rng)
        else:
            make = partial(cls, Path(self._folder, name)) if self.kind == "sqlite" else cls
            opening = epaxos.open_replica(machine=make, **arguments, rng=self._rng)
        try:
            with scope:
                async with opening as self.at[name]:
                    await finish.wait()
        except epaxos.MachineError as error:
            self.refusals[name] = str(error)
        finally:
            self.at.pop(name, None)
            del self._blocks[name]
            ended.set()

    async def stop(self, *names, kill=False):
        """A kill loses all that is not synced."""
        blocks = {name: self._blocks[name] for name in names or self.names if name in self._blocks}
        for name, (scope, finish, _) in blocks.items():
            if kill or name not in self.at:
                self.cluster.disks[name].stick()
                scope.cancel()
            finish.set()
        for name, (_, _, ended) in blocks.items():
            await ended.wait()
            self.cluster.disks[name].release()

    def replica(self, name):
        return epaxos.replica_of(self.at[name]) if self.kind == "object" else self.at[name]

    async def pay(self, name):
        """Return whether a payment was acknowledged."""
        order = next(self._orders)
        if (handle := self.at.get(name)) is None:
            return False
        try:
            if self.kind == "object":
                self.told[order] = await handle.pay(order)
            elif self.kind.startswith("sqlite"):
                self.told[order] = await epaxos.sql(handle, timeout_s=3).run(order)
            else:
                self.told[order] = int(await handle.propose(order.encode(), writes=[order.encode()], retry_s=3))
        except epaxos.Rejected:
            self.rejected.add(order)
        except epaxos.Unknown:
            pass
        return order in self.told

    async def paid(self, name):
        handle = self.at[name]
        if self.kind == "object":
            return await handle.all()
        if self.kind.startswith("sqlite"):
            return dict(await epaxos.sql(handle, timeout_s=3).query("SELECT * FROM paid"))
        return await handle.read(lambda bank: dict(bank.paid), retry_s=3)

    async def check(self, name):
        """Return whether a site answers a read. If it does, it has exactly what the callers were told."""
        told = dict(self.told)
        with suppress(epaxos.Rejected, epaxos.Unknown):
            if name in self.at and self.replica(name).status()["ready"]:
                found = await self.paid(name)
                assert told.items() <= found.items(), f"{name} has rewritten {told.items() - found.items()}"
                assert self.rejected.isdisjoint(found), f"{name} has booked a payment that was rejected"
                return True
        return False

    async def serves(self, *names):
        """Return True once these sites answer reads, or False if one has refused."""
        left = list(names)
        for _ in range(120):
            left = [name for name in left if not await self.check(name)]
            if self.refusals or not left:
                return not self.refusals
            await trio.sleep(0.5)
        raise AssertionError(
            f"{left} neither serve nor refuse: {[self.events[name].getvalue()[-900:] for name in left]}"
        )

    async def restart(self, release, names):
        await self.stop(*names)
        self.start(release, *names)
        return await self.serves(*names)

    def _named_by(self, refusal):
        """Return the release that has made the call in a refusal."""
        named = re.search(r"by the release (\w{8})", refusal)[1]
        for release, cls in self._classes.items():
            if release_of([cls]).hash.startswith(named):
                return release
        raise AssertionError(refusal)

    async def settle(self, wanted, previous, names):
        """Do what the refusals say, until these sites serve. Return the release that they then run."""
        for _ in range(4):
            if await self.serves(*names):
                return wanted
            refusal = self.refusals[min(self.refusals)]
            if "start the newer code" in refusal or "start the previous code" in refusal:
                self.seen["newer code" if "newer code" in refusal else "previous code"] += 1
                wanted = previous
                await self.restart(wanted, names)
                continue
            assert "start the release that made the call" in refusal, refusal
            maker = self._named_by(refusal)
            token = re.search(r"`EPAXOS_RERUN=(.+?)`", refusal)
            if token and maker.amounts == wanted.amounts:
                self.seen["rerun"] += 1
                os.environ["EPAXOS_RERUN"] = token[1]  # it stays set, and must admit no other edit
                await self.restart(wanted, names)
            elif await self.restart(maker, names):
                self.seen["old release"] += 1
                await self.restart(wanted, names)
        raise AssertionError(f"the advice does not end the refusals: {self.refusals}")


@asynccontextmanager
async def open_bank(kind, n=3, seed=0):
    """Yield sites that serve the first release."""
    text = 'cluster = "bank"\n' + "".join(
        f'[[replica]]\nname = "{name}"\npeer = "127.0.0.1:{7400 + at}"\nclient = "127.0.0.1:{6400 + at}"\n'
        for at, name in enumerate(("CA", "VA", "IR")[:n])
    )
    with (
        tempfile.TemporaryDirectory() as folder,
        patch.dict(os.environ, EPAXOS_RERUN=""),
    ):
        async with open_cluster(epaxos.Config.parse(text), History) as cluster, trio.open_nursery() as nursery:
            set_world(cluster)
            sites = Sites(kind, cluster, nursery, folder, seed)
            sites.start(Release())
            while len(sites.at) < n:  # noqa: ASYNC110
                await trio.sleep(0.1)
            if kind.startswith("sqlite"):
                await epaxos.sql(sites.at["CA"]).execute("CREATE TABLE paid (id PRIMARY KEY, amount)")
            yield sites
            await sites.stop(kill=True)
            nursery.cancel_scope.cancel()


def _next_release(rng, kind, history):
    now, amount = history[-1], 10 + len(history)
    changes = {
        "unedited": now,
        "harmless edit": now._replace(name=f"amount{amount}"),
        "edit": now._replace(amounts=(*now.amounts[:-1], amount)),
        "version": now._replace(amounts=(*now.amounts, amount)),
        "rollback": history[-2:][0],
    }
    if kind == "machine":
        changes["format"] = now._replace(format=now.format + 1)
    change = rng.choice([*changes, "edit", *["rollback"] * (len(history) > 1)])
    return "unedited" if changes[change] == now else change, changes[change]


async def _deploy(sites, rng, release, names, *, pays):
    """Restart these sites one by one, or all at once. Stop at a refusal."""
    kill = rng.random() < 0.5
    for group in [[name] for name in names] if rng.random() < 0.6 else [names]:
        async with trio.open_nursery() as nursery:
            if pays and rng.random() < 0.5:  # one that the stop may interrupt
                nursery.start_soon(sites.pay, rng.choice(names))
                await trio.sleep(rng.choice([0, 0.01, 0.03, 0.05]))
            await sites.stop(*group, kill=kill)
        if pays and len(names) - len(group) == 2:
            await sites.pay(next(name for name in names if name not in group))
        sites.start(release, *group)
        if not await sites.serves(*group):
            return
        if pays and rng.random() < 0.5:
            await sites.pay(rng.choice(names))


async def _live(seed):
    rng = random.Random(seed)
    kind = rng.choice(["machine", *SOURCES, "object"])
    async with open_bank(kind, rng.choice([1, 3, 3, 3]), seed) as sites:
        history, names = [Release()], list(sites.names)
        for _ in range(3):
            assert await sites.pay(rng.choice(names)) or await sites.pay(names[0]), "the cluster takes no payment"
            if rng.random() < 0.3:
                with suppress(epaxos.Refused):  # it has no `save`
                    await sites.replica(rng.choice(names)).dispatcher.checkpoint()
            change, release = _next_release(rng, kind, history)
            is_blind = kind.startswith("machine") and release.contradicts(history[-1])
            if len(names) < len(sites.names) and (is_blind or rng.random() < 0.4):
                sites.start(history[-1], *{*sites.names} - {*names})
                names = list(sites.names)
                await sites.settle(history[-1], history[-1], names)
            elif len(names) == 3 and not is_blind and rng.random() < 0.3:
                await sites.stop(names.pop(rng.randrange(3)), kill=rng.random() < 0.5)
                sites.seen["missed deploys"] += 1
                await sites.pay(names[0])
            if is_blind:
                assert await sites.serves(*names)
                await trio.sleep(1)  # until the results are on the disks
            await _deploy(sites, rng, release, rng.sample(names, len(names)), pays=not is_blind)
            assert not (change == "unedited" and sites.refusals), f"unedited code is refused: {sites.refusals}"
            history.append(await sites.settle(release, history[-1], names))
            sites.seen[change] += 1
        for name in {*sites.names} - {*names}:
            sites.start(history[-1], name)
        await sites.settle(history[-1], history[-1], sites.names)
        assert await sites.pay(names[0]) or await sites.pay(names[0]), "the cluster takes no payment"
        assert await sites.serves(*sites.names)
        return sites.seen + Counter([kind], acknowledged=len(sites.told))


def run(seed):
    """Run one seed, and return what happened."""
    draw_order_from(seed)
    return trio.run(_live, seed, clock=trio.testing.MockClock(autojump_threshold=0))
