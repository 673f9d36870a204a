"""The steps of a run. In each, the operator follows one recipe of the manual while faults happen."""

import json
import random
import signal
from contextlib import suppress

import trio

from epaxos.bench.harness.wan.relay import BYTES_PER_MBIT
from tests.compat.releases import ROOT
from tests.search.nemesis import clients
from tests.search.nemesis.cluster import for_each
from tests.search.nemesis.faults import FAULTS, congest, inject
from tests.search.nemesis.ledger import Stuck, demand
from tests.search.nemesis.network import NARROW_MBIT_PER_S, READER, VOTERS
from tests.search.nemesis.sites import Failed, Site

RECIPES = ("churn", "protocol", "new_disk", "new_host", "move_disk", "resize", "read_replica", "deploy")
DISASTERS = ("restore", "recover")
STEP_S = 300
"""The time after which a step counts as stuck."""
BURST_COMMANDS = 40
SLOW_FACTOR = 3
"""A burst may take this many times the time that its bytes need on a link. A slower burst fails the run at its end."""
STALL_FACTOR = 6
"""After this many times that time, the run ends at once."""
EXIT_UNKNOWN = 3


class Step:
    def __init__(self, cluster, rng):
        self._cluster, self._rng = cluster, random.Random(rng.random())
        self._faults, self._is_calm = trio.CancelScope(), trio.Event()

    async def run(self, recipe, faults=()):
        """Follow the recipe of this name under these faults, and then check all sites."""
        cluster = self._cluster
        cluster.say(f"{recipe}, under {cluster.protocol}")
        with trio.move_on_after(STEP_S) as patience:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._inject, [(fault, self._fork()) for fault in faults])
                await getattr(self, recipe)()
            await cluster.verify()
        if patience.cancelled_caught:
            await self._stuck(f"{recipe} has not ended with a healthy cluster after {STEP_S} s")
        cluster.counts["steps"] += 1

    def _fork(self):
        return random.Random(self._rng.random())

    async def _inject(self, faults):
        with self._faults:
            async with trio.open_nursery() as nursery:
                for fault, rng in faults:
                    nursery.start_soon(inject, fault, self._cluster, rng)
        self._is_calm.set()

    async def _stuck(self, text):
        await self._cluster.command("status", "--json")  # for the history
        raise Stuck(text)

    # -- load

    async def bootstrap(self):
        cluster = self._cluster
        await for_each([await cluster.add(name) for name in VOTERS[:3]], Site.start)
        await cluster.verify()
        cluster.id, cluster.takes_clients = (await cluster.members())["cluster_id"], True

    async def checkpoint(self):
        for _ in range(4):
            await trio.sleep(self._rng.uniform(0, 4))
            await self._rng.choice(self._cluster.voters).insist("checkpoint")

    async def burst(self):
        cluster, began_s = self._cluster, trio.current_time()
        link_s = BURST_COMMANDS * clients.LARGE_BYTES / (NARROW_MBIT_PER_S * BYTES_PER_MBIT)
        with cluster.network.narrowed(), trio.move_on_after(STALL_FACTOR * link_s) as patience:
            await clients.burst(cluster, self._rng, BURST_COMMANDS, retry_s=STEP_S)
            await for_each(cluster.voters, Site.insist, "barrier")
        text = f"a burst that needs {link_s:.0f} s on a link"
        if patience.cancelled_caught:
            await self._stuck(f"stalled: {text} has not ended after {STALL_FACTOR * link_s:.0f} s")
        taken_s = trio.current_time() - began_s
        text += f" has taken {taken_s:.0f} s, with {len(cluster.voters)} voters under {cluster.protocol}"
        cluster.say(f"  {text}")
        if taken_s > SLOW_FACTOR * link_s:
            cluster.slow_bursts.append(text)

    async def churn(self):
        await self._churn(20)
        await self._is_calm.wait()
        await self._cluster.insist("members", "--settle")
        self._cluster.protocol = (await self._cluster.members())["protocol"]

    async def _churn(self, seconds):
        """Have two programs ask for checkpoints and for the other protocol, so that a fault meets one under way."""

        async def ask(rng):
            while site := await clients.pick(self._cluster, rng, 0.4):
                with suppress(Failed):
                    await site.call(rng.choice(["checkpoint", "checkpoint", "switch"]), wait_s=4)

        with trio.move_on_after(seconds):
            await for_each([self._fork(), self._fork()], ask)

    # -- changes of the configuration

    async def protocol(self):
        wanted = self._cluster.protocol = "raft" if self._cluster.protocol == "epaxos" else "epaxos"
        await self._change(["protocol", wanted], lambda members: members["protocol"] == wanted)

    async def new_disk(self):
        old = self._rng.choice(self._cluster.voters)
        site = await self._cluster.add(old.name, old.addresses)
        async with site.lock:
            await old.stop()
        await self._promote("replace", site)

    async def new_host(self):
        old = self._rng.choice(self._cluster.voters)
        await self._promote("replace", await self._cluster.add(old.name, join=True))
        await old.stop()

    async def move_disk(self):
        old = self._rng.choice(self._cluster.voters)
        site = await self._cluster.add(old.name, **old.options)
        site.data = old.data
        async with site.lock:
            await old.stop(signal.SIGTERM)
        await site.start()
        await site.insist("checkpoint")
        await self._cluster.insist("members", "--settle")

    async def resize(self):
        cluster = self._cluster
        if len(cluster.voters) == 3:
            names = [name for name in VOTERS if name not in cluster.sites][: self._rng.randint(1, 2)]
            await self._promote("add", *[await cluster.add(name, join=True) for name in names])
        else:
            names = [site.name for site in self._rng.sample(cluster.voters, len(cluster.voters) - 3)]
            await self._change(["members", "remove", *names], lambda members: not _voter_ids(members, names))
            await for_each(map(cluster.sites.pop, names), Site.stop)

    async def read_replica(self):
        if READER in self._cluster.sites:
            await self._cluster.sites.pop(READER).stop()
        else:
            await (await self._cluster.add(READER)).start()

    async def _promote(self, verb, *sites):
        names = [site.name for site in sites]
        before = _voter_ids(await self._cluster.members(), names)
        await for_each(sites, Site.start)
        await self._change(["members", verb, *names], lambda members: _voter_ids(members, names) - before)

    async def _change(self, words, is_done):
        """Repeat a change until it has happened. Any failure but `EXIT_UNKNOWN` promises that nothing has changed."""
        while code := (await self._cluster.command(*words))[0]:
            await self._cluster.insist("members", "--settle")
            if is_done(await self._cluster.members()):
                demand(code == EXIT_UNKNOWN, f"{words} exited with {code}, and has happened")
                return

    # -- new code

    async def deploy(self):
        """Restart the sites one by one. A machine gets its next version."""
        cluster = self._cluster
        cluster.version += bool(cluster.version)
        for site in self._rng.sample(list(cluster.sites.values()), len(cluster.sites)):
            await self._restart(site, site.source)

    async def upgrade(self):
        """Give one more site the code of this checkout, or finish the upgrade."""
        cluster = self._cluster
        cluster.source = ROOT
        if old := [site for site in cluster.sites.values() if not site.is_current]:
            await self._restart(self._rng.choice(old), ROOT)
        else:
            await cluster.insist("finish-upgrade")
            cluster.is_upgraded = True

    async def _restart(self, site, source):
        await site.stop(signal.SIGTERM)
        site.source, site.version = source, self._cluster.version
        await site.start()
        await site.insist("protocol")

    # -- disasters

    async def restore(self):
        since_s, file = trio.current_time(), f"{next(self._cluster.tickets)}.backup"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._churn, 30)
            await self._cluster.insist("backup", file)
            nursery.cancel_scope.cancel()
        await self._halt()
        await self._begin_from(file, since_s)

    async def recover(self):
        cluster, file = self._cluster, f"{next(self._cluster.tickets)}.backup"
        await self._churn(self._rng.uniform(2, 12))
        await self._halt()
        left = [site.data for site in self._rng.sample(cluster.voters, len(cluster.voters) // 2 + 1)]
        code, out = await cluster.command("recover", *left, "--yes", "--json", "--out", file)
        demand(not code and json.loads(out)["complete"], f"a quorum of disks is not complete: {out}")
        await self._begin_from(file, trio.current_time())

    async def _halt(self):
        self._cluster.takes_clients = False
        self._faults.cancel()
        await self._is_calm.wait()
        await for_each(self._cluster.sites.values(), Site.stop)

    async def _begin_from(self, file, since_s):
        cluster, rng = self._cluster, self._rng
        for site in cluster.sites.values():
            site.new_disk()
            site.source = cluster.source = ROOT
        first = rng.choice(cluster.voters)
        code, out = await cluster.command("restore", file, "--as", first.name, "--data", first.data, "--json")
        demand(not code, f"the restore has failed: {out}")
        cluster.id = json.loads(out)["cluster_id"]
        await for_each(cluster.sites.values(), Site.start)
        # The ledger must see the restored lists before any new write.
        await inject(rng.choice([each for each in FAULTS if each is not congest]), cluster, rng)
        cluster.ledger.restored(await cluster.lists_at(rng.choice(cluster.voters)), since_s)
        cluster.takes_clients = True


def _voter_ids(members, names):
    return {row["id"] for row in members["members"] if row["role"] == "voter" and row["name"] in names}
