"""The load `bootstraps`: a cluster that an older release has begun, with late sites and unmounted volumes."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final
from unittest.mock import patch

import trio

from epaxos.protocols.registry import drawn
from epaxos.storage.directory import DataDirectory
from tests.search.operations import faults
from tests.search.operations.bootstraps import remedy
from tests.search.operations.bootstraps.sites import Sites
from tests.search.operations.hosts import PROCESS, Host
from tests.search.operations.older import older_bootstrap


def _majority(sites: Sites) -> list[Host]:
    """Draw a bare majority of the voters. Those that have never run come first."""
    hosts = sorted(sites.rng.sample(sites.voters, len(sites.voters)), key=lambda host: bool(host.disk))
    return hosts[: len(hosts) // 2 + 1]


async def start(sites: Sites) -> None:
    """Start a site that is down, or else restart one. Sometimes it reaches only one of the sites that run."""
    host = sites.rng.choice([host for host in sites.hosts if not host.is_running] or sites.hosts)
    others = [each for each in sites.hosts if each.is_running and each is not host]
    for other in others[1:] if sites.rng.random() < 0.3 else ():
        sites.network.block(host, other)
        sites.network.block(other, host)
        sites.trouble("no link", [host, other], partial(sites.network.heal, host, other))
    await sites.restart(host)


async def stop(sites: Sites) -> None:
    """Stop some sites."""
    await sites.stop(*sites.rng.sample(sites.hosts, sites.rng.randint(1, len(sites.hosts))))


async def start_without_the_volume(sites: Sites) -> None:
    """Start a site on an empty directory, without `--join`, even while other sites are down."""
    await sites.mount(host := sites.victim(sites.voters), None)
    await sites.restart(host)


async def mount_again(sites: Sites) -> None:
    """Start a site on a directory that it had before."""
    if sites.unmounted:
        directory, host = sites.rng.choice([*sites.unmounted.items()])
        await sites.mount(host, directory)
        await sites.restart(host)


async def bootstrap_again(sites: Sites) -> None:
    """Stop all sites, and let the older release start a majority of late sites and empty directories."""
    await sites.stop(*sites.hosts)
    for host in (hosts := _majority(sites)):
        await sites.mount(host, None)
    with older_bootstrap():
        await sites.restart(*hosts)


async def switch_the_protocol(sites: Sites) -> None:
    """Let a cluster that serves leave epoch 0."""
    for host in sites.ready[:1]:
        await sites.at(host, lambda replica: replica.switch_protocol(sites.rng.choice(drawn())))


STEPS: Final[dict[str, tuple[int, Callable[[Sites], Awaitable[None]]]]] = {
    "start": (4, start),
    "stop": (2, stop),
    "start without the volume": (2, start_without_the_volume),
    "mount it again": (2, mount_again),
    "bootstrap again": (3, bootstrap_again),
    "break links": (1, lambda sites: faults.fault(sites, faults.break_links)),
    "switch the protocol": (1, switch_the_protocol),
}
"""The weight and the function of each kind of step."""


async def play(sites: Sites, steps: list[str]) -> None:
    """Play one seed, and add the kinds of its steps to `steps`."""
    rng = sites.rng
    sites.voters = [sites.new_host() for _ in range(rng.choice([3, 3, 3, 3, 5]))]
    if rng.random() < 0.15:
        sites.new_host().is_declared = True
    sites.cluster.hosts = sites.hosts
    sites.tell(f"-- bootstrap {len(sites.voters)} voters with {sites.protocol}")
    for host in sites.hosts:
        host.file.write_text(sites.config(sites.hosts, ""))
    with slow_identities(sites):
        hosts = _majority(sites)
        await sites.restart(hosts[-1]) if rng.random() < 0.5 else None  # its first start finds no peer
        with older_bootstrap():
            await sites.restart(*hosts)
            await sites.must(lambda: sites.writes(hosts[-1]), "a bare majority does not serve")
        for kind in rng.choices([*STEPS], [weight for weight, _ in STEPS.values()], k=rng.randint(1, 5)):
            steps.append(kind)
            sites.tell(f"-- {kind}")
            await STEPS[kind][1](sites)
            await sites.write_everywhere() if rng.random() < 0.75 else None
            await sites.check()
        sites.tell("-- the end")
        return await remedy.finish(sites)


@contextmanager
def slow_identities(sites: Sites) -> Iterator[None]:
    """Draw how long each host takes to write the file `identity`. Messages arrive during such writes then."""
    delays_s = {host: sites.rng.choice([0, 0.01, 0.15]) for host in sites.hosts}
    write = vars(DataDirectory)["_write"]

    async def slowly(*arguments: Any) -> None:
        await trio.sleep(delays_s[PROCESS.get().host])
        await write(*arguments)

    with patch.object(DataDirectory, "_write", slowly):
        yield
