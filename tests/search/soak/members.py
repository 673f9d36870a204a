"""`python -m tests.search members`: the load and the checks of a soak, through a fixed series of changes."""

import itertools
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final

import click
import trio

from epaxos.bench.harness.experiment import Experiment
from epaxos.client import Client
from epaxos.client.lock import TTL_S
from epaxos.errors import ConfigError
from epaxos.protocols.registry import PROTOCOLS
from epaxos.runtime.terminal.columns import ABSENT, Column, render
from epaxos.topology.options import choose
from tests.search.soak.command import number_option, report, soak, soak_options
from tests.search.soak.data import CheckFailed
from tests.search.soak.options import SoakOptions
from tests.search.soak.run import Episode, Soak, SoakResult, run_soak

SITES: Final = 5
ROUND_TRIPS: Final = 3
"""A client may wait for this many of the longest round trip among the voters, beyond `SoakOptions.wait_s`."""
HANG_S: Final = 120.0
"""After this time without an answer the run ends."""


class _Changes(Soak):
    """Begins with three voters. The clients of all five sites run throughout."""

    async def _set_up(self) -> None:
        spare = self._options.sites[3:]
        await self._cluster.administer("members", "remove", *spare)
        await self._cluster.destroy(*spare)

    async def _episodes(self) -> None:
        cluster, first = self._cluster, self._options.protocol
        a, b, c, d, e = self._options.sites
        async with (
            Client(cluster.config_at(b), b) as client,
            client.lock("held", ttl=TTL_S + self._options.wait_s) as held,
        ):
            async with self._step("no change"):
                await trio.sleep(self._options.fault_s)
            await self._change(f"members replace {a} --with {d}", joining=[d], leaving=[a])
            async with self._step(f"members replace {b}, which is dead", leaving=[b]):
                await cluster.destroy(b)
                await cluster.launch(b)
                await cluster.administer("members", "replace", b)
            await self._change(f"members replace {c} --with {e}", joining=[e], leaving=[c])
            await self._change(f"members add {a} {c}", joining=[a, c])
            await self._change(f"members remove {d} {e}", leaving=[d, e])
            for protocol in (*(each for each in PROTOCOLS if each != first), first):
                await self._change(f"protocol {protocol}")
            held.check()
            if await client.get("held") != held.value:
                raise CheckFailed("fencing: the lock that was held throughout is gone")

    async def _change(self, line: str, *, joining: Sequence[str] = (), leaving: Sequence[str] = ()) -> None:
        async with self._step(line, leaving=leaving):
            for site in joining:
                await self._cluster.launch(site, "--join")
            await self._cluster.administer(*line.split())
            await self._cluster.destroy(*leaving)

    @asynccontextmanager
    async def _step(self, title: str, *, leaving: Sequence[str] = ()) -> AsyncIterator[None]:
        """Measure the clients of the remaining sites, during the block and for `SoakOptions.fault_s` after it."""
        cluster, workload, links = self._cluster, self._workload, self._wan.links
        before, fetched = cluster.launched, self._events()["state_fetched"]
        self._served = [site for site in before if site not in leaving]
        episode = Episode(kind=title, where=" ".join(self._served), at_s=self._elapsed_s)
        self._result.episodes.append(episode)
        self._enter(title)
        workload.longest_s.clear()
        yield
        episode.lasted_s = self._elapsed_s - episode.at_s
        await self._recover()
        await trio.sleep(self._options.fault_s)
        rtt_s = 2 * max(links[pair].delay_s for pair in itertools.permutations({*before, *cluster.launched}, 2))
        episode.bound_s = self._options.wait_s + ROUND_TRIPS * rtt_s
        episode.stall_s = max(episode.stall_s, *(workload.longest_s[site] for site in self._served))
        episode.snapshots = self._events()["state_fetched"] - fetched
        if episode.stall_s > episode.bound_s:
            self._result.wrong.append(f"availability: a client waited {episode.stall_s:.2f} s (during: {title})")


def as_table(result: SoakResult) -> str:
    """Return the result as text."""
    texts = Column("change", right=False), Column("remaining\nsites", right=False)
    columns = [*texts, *map(Column, ("took, s", "longest\nwait, s", "bound, s", "snapshots\nfetched"))]
    rows = [
        [
            *(each.kind, each.where, f"{each.lasted_s:.1f}", f"{each.stall_s:.2f}"),
            *(ABSENT if each.bound_s is None else f"{each.bound_s:.2f}", str(each.snapshots)),
        ]
        for each in result.episodes
    ]
    return report(result, render(columns, rows))


_SHARED: Final = ("protocol", "matrix", "mbit_per_s", "state_mb", "rate_per_s", "write_mb_per_s", "overrides", "seed")


@click.command(params=[each for each in soak.params if each.name in _SHARED])
@click.option("--sites", default="", metavar="A,B,…", help="Five sites of the matrix. Default: its first five.")
@number_option("--pause-seconds", "fault_s", 5, "Time between two changes.")
@number_option("--wait-seconds", "wait_s", 1, "Longest allowed wait of a client, beyond three round trips.")
def members(sites: str, **chosen: Any) -> SoakOptions:
    """Replace each of three members, one of them dead; grow to five, shrink to three; then run each protocol in turn.

    Real replicas run on five sites of the matrix, under the load and the checks of `python -m tests.search soak`. One
    lock must stay held throughout, and the clients of the remaining sites are timed. Exit 1 if a check fails.

    \b
    Example: python -m tests.search members --state-mb 200
    """
    names = choose(chosen["matrix"], sites).sites[: None if sites else SITES]
    if len(names) != SITES:
        raise ConfigError(f"--matrix {chosen['matrix']} with {len(names)} sites: this run needs {SITES}")
    hang_s = HANG_S + chosen["wait_s"]
    return soak_options(sites=names, seconds=0, faults=(), stall_s=hang_s, recover_s=hang_s, **chosen)


EXPERIMENT: Final = Experiment("members", members, partial(run_soak, kind=_Changes), as_table)
