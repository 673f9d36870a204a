"""The faults. Each begins at a random moment of a step, and heals by itself."""

import signal
from functools import partial

import trio

from tests.search.nemesis.clients import LARGE_BYTES, new_write, write_once
from tests.search.nemesis.cluster import for_each
from tests.search.nemesis.sites import Site


async def kill(cluster, rng, site, seconds, number=signal.SIGKILL):
    await site.stop(number)
    await trio.sleep(seconds)
    await site.start()


async def terminate(cluster, rng, site, seconds):
    await kill(cluster, rng, site, seconds, signal.SIGTERM)


async def kill_all(cluster, rng, site, seconds):
    await for_each(sites := list(cluster.sites.values()), Site.stop)
    await trio.sleep(seconds / len(sites))
    await for_each(sites, Site.start)


async def freeze(cluster, rng, site, seconds):
    site.send_signal(signal.SIGSTOP)
    await trio.sleep(seconds)
    site.send_signal(signal.SIGCONT)


async def isolate(cluster, rng, site, seconds):
    with cluster.network.cut([pair for pair in cluster.network.links if site.name in pair]):
        await trio.sleep(seconds)


async def cut_link(cluster, rng, site, seconds):
    """Cut the link to one peer, in one direction or both."""
    pair = site.name, rng.choice([name for name in cluster.sites if name != site.name])
    with cluster.network.cut(rng.choice([[pair], [pair, pair[::-1]]])):
        await trio.sleep(seconds)


async def close_connections(cluster, rng, site, seconds):
    for _ in range(2 * seconds):
        for connection in cluster.network.wan.connections():
            if rng.random() < 0.3:
                cluster.network.wan.close(connection)
        await trio.sleep(0.5)


async def congest(cluster, rng, site, seconds):
    """Narrow all links, and fill those of one site for about that time."""
    with cluster.network.narrowed():
        writes = [new_write(cluster, rng, LARGE_BYTES) for _ in range(seconds)]
        await for_each(writes, partial(write_once, cluster, site), 20)


FAULTS = (
    kill,
    kill,
    kill_all,
    terminate,
    freeze,
    freeze,
    isolate,
    isolate,
    cut_link,
    cut_link,
    close_connections,
    congest,
)


async def inject(fault, cluster, rng):
    await trio.sleep(rng.uniform(0, 7))
    seconds, site = rng.choice([1, 3, 7, 14]), rng.choice(list(cluster.sites.values()))
    cluster.say(f"  {fault.__name__} at {site.name} ({site.runtime}) for {seconds} s")
    cluster.counts["faults"] += 1
    await fault(cluster, rng, site, seconds)
