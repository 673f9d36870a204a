"""The faults of the weather, and the steps of an operator. One of each may be under way at once.

So no step demands that the cluster serves. The checks of the workloads, and those at the end of the seed, do that.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from random import Random
from typing import Final

import trio

from epaxos.node.membership.change import ChangeRequest
from epaxos.protocols.registry import drawn
from epaxos.runtime.clock import now_us
from tests.search.operations import changes, faults
from tests.search.operations.hosts import Host
from tests.search.operations.store.sites import Sites
from tests.search.operations.world import World

Trouble = Callable[[Sites, Random, Host], Awaitable[object]]
Troubles = Mapping[str, tuple[int, Trouble]]
"""The weight and the function of each kind."""

_AIMED_SHARE: Final = 0.7
_WAIT: Final = ("--timeout", 6)


async def keep_troubling(sites: Sites, rng: Random, table: Troubles, steps: list[str], until_s: float) -> None:
    """Begin one trouble after the other until that time. Most of them strike at a moment of a client."""
    kinds = [kind for kind in table if rng.random() < 0.75]
    while kinds:
        await trio.sleep(rng.choice([0.3, 1, 2]) * rng.random())
        if trio.current_time() >= until_s:
            return
        (kind,) = rng.choices(kinds, [table[each][0] for each in kinds])
        moment = rng.choice(sites.moments)
        host = await sites.aim(moment) if rng.random() < _AIMED_SHARE else None
        if host is not None:
            sites.tell(f"-- {kind}, as {moment.value} at {host}")
            await trio.sleep(rng.choice([0, 0, 0.1]) * rng.random())
        else:
            sites.tell(f"-- {kind}")
        steps.append(kind)
        await table[kind][1](sites, rng, host or sites.victim(sites.cluster.hosts))


def _span_s(rng: Random) -> float:
    """Draw the length of a fault. The longer ones outlast the deadline of a command, or a blocked client's patience."""
    return rng.choice([0.3, 0.3, 1, 1, 3, 3, 6]) * (0.5 + rng.random())


# -------------------------------------------------------------------------------------------------------------- weather


async def _cut(sites: Sites, rng: Random, host: Host, *, falls_behind: bool = False) -> None:
    """Cut a replica off from one peer or all, loudly or silently. Its clients stay."""
    network, how = sites.network, rng.choice(["loudly", "silently", "inwards", "outwards"])
    others = [each for each in sites.cluster.hosts if each is not host]
    others = others if falls_behind or rng.random() < 0.8 else others[:1]
    sites.unwell.update([host, *others] if len(others) == 1 else [host])
    sites.tell(f"{host} is cut off {how} from {len(others)} peers")
    for other in others:
        if how == "loudly":
            network.block(host, other)
            network.block(other, host)
        network.path(host, other).stalled |= how in ("silently", "outwards")
        network.path(other, host).stalled |= how in ("silently", "inwards")
    await trio.sleep(1 if falls_behind else _span_s(rng))
    for _ in range(3 * falls_behind):
        await faults.checkpoint(sites)
    for other in others:
        network.heal(host, other)
    sites.tell(f"{host} is back")


async def _freeze(sites: Sites, rng: Random, host: Host) -> None:
    seconds = _span_s(rng)
    sites.unwell.add(host)
    sites.tell(f"{host} is frozen for {seconds:.2f} s")
    sites.network.agenda.freeze(host, now_us() + round(seconds * 1e6))
    await trio.sleep(seconds)


async def _last(sites: Sites, rng: Random, host: Host, *, fault: Callable[[World, Host], None]) -> None:
    sites.unwell.add(host)
    fault(sites, host)
    await trio.sleep(_span_s(rng))
    sites.heal(sites.troubles_of(host))


async def _cut_clients(sites: Sites, rng: Random, host: Host) -> None:
    """Reset the connections of most clients to one replica, or let them fall silent in one direction or both."""
    network, lost = sites.network, rng.choice(["connections", "replies", "commands", "both directions"])
    users = [each for each in sites.user_hosts if rng.random() < 0.7]
    sites.tell(f"clients of {host} lose their {lost}")
    for user in users:
        network.path(host, user).stalled |= lost in ("replies", "both directions")
        network.path(user, host).stalled |= lost in ("commands", "both directions")
    await trio.sleep(0 if lost == "connections" else _span_s(rng))
    for user in users:
        if lost == "connections" or rng.random() < 0.3:
            network.block(user, host)
        network.heal(user, host)


WEATHER: Final[Troubles] = {
    "cut a replica off": (5, _cut),
    "let a replica fall behind": (2, partial(_cut, falls_behind=True)),
    "freeze": (1, _freeze),
    "cut clients off": (2, _cut_clients),
    "fill memory": (1, partial(_last, fault=faults.fill_memory)),
    "hang disk": (1, partial(_last, fault=faults.hang_disk)),
    "fill disk": (1, partial(_last, fault=faults.fill_disk)),
    "checkpoint": (1, lambda sites, rng, host: faults.checkpoint(sites)),
}


# ------------------------------------------------------------------------------------------------------------- operator


async def _restart(sites: Sites, rng: Random, host: Host) -> None:
    hosts = list(sites.cluster.hosts) if rng.random() < 0.15 else [host]
    await sites.stop(*hosts)
    await trio.sleep(rng.choice([0, _span_s(rng)]))
    for _ in range(rng.choice([0, 0, 0, 2])):
        await faults.checkpoint(sites)
    for each in hosts:
        await faults.start_again(sites, each)


def _may_change(sites: Sites, host: Host) -> bool:
    """True for a voter, if no earlier change is open."""
    cluster = sites.cluster
    return host in cluster.voters and len(cluster.shapes) == 1 and not changes.waiting_learners(sites)


async def _remove(sites: Sites, rng: Random, host: Host) -> None:
    """Remove a voter, and leave it running. Its clients must find the others."""
    if _may_change(sites, host) and len(sites.cluster.names) > 2:
        await changes.carry_out(sites, ChangeRequest(remove=(host.name,)), ["members", "remove", host.name])


async def _add(sites: Sites, rng: Random, host: Host) -> None:
    if _may_change(sites, host) and len(sites.cluster.names) < 4:
        learner = changes.set_up(sites, "", "--join")
        sites.start(learner)
        sites.list_hosts(learner)
        await changes.carry_out(sites, ChangeRequest(add=(learner.name,)), ["members", "add", learner.name, *_WAIT])


async def _replace(sites: Sites, rng: Random, host: Host) -> None:
    """Give the vote of a replica to a new host, or to its own on a new disk."""
    if not _may_change(sites, host):
        return
    if len(sites.cluster.voters) >= 3 and rng.random() < 0.5:
        await sites.stop(learner := host)
        sites.wipe(host)
        sites.start(host, "--join")
    else:
        sites.start(learner := changes.set_up(sites, "", "--join"))
    sites.list_hosts(learner)
    words = ["members", "replace", host.name, *(() if learner is host else ("--with", learner.name)), *_WAIT]
    await changes.carry_out(sites, ChangeRequest(add=(learner.name,), remove=(host.name,)), words)


async def _switch(sites: Sites, rng: Random, host: Host) -> None:
    protocol = rng.choice(drawn())
    await changes.carry_out(sites, ChangeRequest(protocol=protocol), ["protocol", protocol])


async def _change_leases(sites: Sites, rng: Random, host: Host) -> None:
    await sites.run("local-reads", *rng.choice([("add", "", "--lease-ms", 400), ("add", "list:"), ("remove", "")]))


OPERATOR: Final[Troubles] = {
    "restart": (6, _restart),
    "remove": (5, _remove),
    "add": (1, _add),
    "replace": (1, _replace),
    "switch the protocol": (1, _switch),
    "change the leases": (1, _change_leases),
    "add a read replica": (1, lambda sites, rng, host: changes.add_read_replica(sites)),
}
