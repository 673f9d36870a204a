"""The sites of one run, their `cluster.toml`, and the operator's command line."""

import itertools
import json
import sys
import time
from collections import Counter

import trio

from tests.compat.releases import ROOT
from tests.search.nemesis.ledger import KEYS, Ledger, demand
from tests.search.nemesis.network import READER, Network
from tests.search.nemesis.sites import Site


async def for_each(items, function, *arguments):
    """Call a function for all items at the same time, and return the results in their order."""

    async def one(index, item):
        results[index] = await function(item, *arguments)

    results = [None] * len(items := list(items))
    async with trio.open_nursery() as nursery:
        for index, item in enumerate(items):
            nursery.start_soon(one, index, item)
    return results


class Cluster:
    def __init__(self, spec, folder, history, nursery, wan, rng):
        self.folder, self.nursery, self.planted = folder, nursery, spec.planted
        self._seed, self._history, self._began_s = spec.seed, history, trio.current_time()
        self.source = spec.source
        """The folder with the packages that new sites run."""
        self.is_upgraded = spec.source == ROOT
        self.version = spec.seed % 2
        """The `machine_version` of new sites, or 0 for a plain log."""
        self.protocol, self.id = rng.choice(["epaxos", "epaxos", "raft"]), None
        self.limits = rng.choice([{}, {"checkpoint_bytes": 65536, "request_timeout_ms": 4000}])
        if self.version and self.limits:  # a site that was away has to fetch a snapshot
            self.limits |= {"log_bytes": 0, "away_bytes": 0}
        self.runtimes = itertools.cycle(rng.sample(["trio", "asyncio", "threads"], 3))
        self.network, self.sites, self.tickets = Network(wan, rng), {}, itertools.count(1)
        self.ledger, self.counts, self.slow_bursts = Ledger(), Counter(), []
        self.takes_clients = False

    @property
    def voters(self):
        return [site for site in self.sites.values() if site.name != READER]

    def record(self, *words):
        """Add a line to `history.txt`, with the clock of the sites' event logs."""
        print(f"{time.time():.3f}", *words, file=self._history, flush=True)

    def say(self, text):
        print(f"seed {self._seed} {trio.current_time() - self._began_s:4.0f} s: {text}\n", end="", flush=True)
        self.record("==", text)

    async def add(self, name, addresses=None, **options):
        """Return a site with an empty disk, by default on a new host. It takes the place of any site of that name."""
        self.sites[name] = Site(self, name, addresses or self.network.new_host(name), **options)
        return self.sites[name]

    def write_file(self, name):
        lines = ['cluster = "parcels"', f'protocol = "{self.protocol}"', f'cluster_id = "{self.id}"' if self.id else ""]
        for site in self.sites.values():
            table = {"name": site.name, **site.addresses._asdict(), "read_replica": site.name == READER}
            lines += ["[[replica]]", *(f"{key} = {json.dumps(value)}" for key, value in table.items())]
        lines += ["[limits]", *(f"{key} = {value}" for key, value in self.limits.items()), ""]
        (self.folder / name).write_text("\n".join(lines))

    async def command(self, *words):
        """Run a command of `epaxos`, and return its exit code and output."""
        self.write_file("cluster.toml")
        line = [sys.executable, "-m", "epaxos", *words]
        done = await trio.run_process(line, cwd=self.folder, capture_stdout=True, capture_stderr=True, check=False)
        out, err = done.stdout.decode(), done.stderr.decode()
        self.record("$ epaxos", *words, "->", done.returncode, out, err)
        demand("Traceback" not in err, err)
        return done.returncode, out

    async def insist(self, *words):
        """Repeat a command until it succeeds, and return its output."""
        while True:
            code, out = await self.command(*words)
            if not code:
                return out
            await trio.sleep(3)

    async def members(self):
        return json.loads(await self.insist("members", "--json"))

    async def lists_at(self, site):
        async def one(key):
            if self.version:
                return await site.insist("state", key=key, stale=site.name == READER)
            # A site goes on with a call that was given up. On a busy host, early retries would pile up whole reads.
            return self.ledger.saw(key, (await site.insist("entries", key=key, wait_s=120))[0])

        return dict(zip(KEYS, await for_each(KEYS, one), strict=True))

    async def verify(self):
        """Wait until `epaxos health` passes, and compare every site with the ledger."""
        await self.insist("health", "--wait", "40")
        since_s, sites = trio.current_time(), list(self.sites.values())
        for site, lists in zip(sites, await for_each(sites, self.lists_at), strict=True):
            is_stale = self.version and site.name == READER
            self.ledger.check(lists, self._began_s if is_stale else since_s)
            await trio.sleep(0.05)  # the relays share this event loop, and a long pause would take all links down
