"""The load `first_starts`: a new cluster amid crashes, wrong files, blocked links and emptied directories.

No acknowledged write may be lost unless all directories were emptied. In the end all voters must serve. That needs an
operator only if a directory was emptied.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import pairwise
from typing import Final

import trio

from epaxos.protocols.registry import drawn
from tests.search.operations.bootstraps import remedy
from tests.search.operations.bootstraps.sites import Sites
from tests.search.operations.bootstraps.steps import slow_identities
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import Violation, demand

_ROUNDS: Final = 12
"""The most times that the operator looks at the sites in the end."""


def _start(sites: Sites, host: Host, text: str = "") -> None:
    """Start a host that is down with this file, or with the right one."""
    host.file.write_text(text or sites.config(sites.hosts, ""))
    sites.start(host)


def _start_the_rest(sites: Sites) -> None:
    for host in sites.hosts:
        if not host.is_running:
            _start(sites, host)


async def start(sites: Sites) -> None:
    """Start a site that is down, or else restart one."""
    await sites.stop(host := sites.rng.choice([host for host in sites.hosts if not host.is_running] or sites.hosts))
    _start(sites, host)


async def start_all(sites: Sites) -> None:
    """Start all sites that are down."""
    _start_the_rest(sites)


async def start_with_a_wrong_file(sites: Sites) -> None:
    """Start a voter with other members, another order or another protocol.

    Each such file lists the first voter, which never gets one. A file on which all its voters agree is not wrong.
    """
    first, *others = sites.voters
    await sites.stop(host := sites.rng.choice(others))
    protocol = sites.rng.choice([each for each in drawn() if each != sites.protocol])
    files = (
        sites.config([first, host], ""),
        sites.config([*sites.hosts, Host(99, "other")], ""),
        sites.config([first, *sites.rng.sample(others, len(others))], ""),
        sites.config(sites.hosts, "").replace(f'"{sites.protocol}"', f'"{protocol}"'),
    )
    _start(sites, host, sites.rng.choice(files))


async def crash(sites: Sites) -> None:
    """Stop some sites."""
    await sites.stop(*sites.rng.sample(sites.hosts, sites.rng.choice([1, 1, 2, len(sites.hosts)])))


async def crash_during_the_agreement(sites: Sites) -> None:
    """Start all sites, and cut the power of one that lags as soon as some voter has stored the cluster's id."""
    _start_the_rest(sites)
    with trio.move_on_after(2):
        while not any(host.has_met for host in sites.voters):  # noqa: ASYNC110  # a file has no event for it
            await trio.sleep(0.01)
    sites.kill(victim := sites.victim([host for host in sites.voters if not host.has_met] or sites.voters))
    await sites.stop(victim)


async def block_a_link(sites: Sites) -> None:
    """Let no packet pass between two voters."""
    one, other = sites.rng.sample(sites.voters, 2)
    sites.network.block(one, other)
    sites.network.block(other, one)
    sites.trouble("no link", [one, other], partial(sites.network.heal, one, other))


async def heal(sites: Sites) -> None:
    """Open all links."""
    sites.heal(sites.troubles)


async def write(sites: Sites) -> None:
    """Give the sites that run the time to link, and write at each that is ready."""
    await trio.sleep(1.5)
    await sites.write_everywhere()


async def empty(sites: Sites) -> None:
    """Start some voters on empty directories. Those that run come first. Sometimes all other sites are down."""
    hosts = sorted(sites.rng.sample(sites.voters, len(sites.voters)), key=lambda host: not host.is_running)
    del hosts[sites.rng.choice([1, 1, len(hosts) // 2 + 1, len(hosts) - 1, len(hosts)]) :]
    if sites.rng.random() < 0.5:
        await sites.stop(*sites.hosts)
    await _empty(sites, hosts)


async def _empty(sites: Sites, hosts: list[Host]) -> None:
    await sites.stop(*hosts)
    for host in hosts:
        sites.emptied.add(host.disk)
        sites.wipe(host)
        _start(sites, host)


STEPS: Final[dict[str, tuple[int, Callable[[Sites], Awaitable[None]]]]] = {
    "start": (4, start),
    "start all": (3, start_all),
    "start with a wrong file": (2, start_with_a_wrong_file),
    "crash": (2, crash),
    "crash during the agreement": (3, crash_during_the_agreement),
    "block a link": (1, block_a_link),
    "heal": (1, heal),
    "write": (2, write),
    "empty": (2, empty),
}
"""The weight and the function of each kind of step."""
CHAINS: Final = {"start all": "write", "crash during the agreement": "write", "write": "empty", "empty": "write"}
"""What tends to follow a step."""


async def play(sites: Sites, steps: list[str]) -> None:
    """Play one seed, and add the kinds of its steps to `steps`."""
    rng = sites.rng
    sites.voters = [sites.new_host() for _ in range(rng.choice([2, 3, 3, 3, 3, 3, 4, 5]))]
    if rng.random() < 0.1:
        sites.new_host().is_declared = True
    sites.cluster.hosts = sites.hosts
    kinds = [*STEPS] if rng.random() < 0.6 else [kind for kind in STEPS if kind != "empty"]
    sites.tell(f"-- bootstrap {len(sites.voters)} voters with {sites.protocol}")
    with slow_identities(sites):
        kind = ""
        for usual in rng.choices(kinds, [STEPS[each][0] for each in kinds], k=rng.randint(3, 10)):
            steps.append(kind := CHAINS[kind] if CHAINS.get(kind) in kinds and rng.random() < 0.6 else usual)
            sites.tell(f"-- {kind}")
            await STEPS[kind][1](sites)
            await trio.sleep(rng.choice([0, 0.05, 0.3, 1]) * rng.random())
            _check(sites)
        sites.tell("-- the end")
        await _finish(sites)
        _check(sites)


def _check(sites: Sites) -> None:
    """Raise Violation if a write has missed an earlier one, although a directory of that one's cluster remains."""
    for earlier, later in pairwise(sites.written):
        if later.history.startswith(earlier.history):
            demand(later.cluster_id == earlier.cluster_id, f"one history has two ids: {later.note!r}")
        else:
            disks = {*earlier.roster.disks_by_member().values()}
            demand(disks <= sites.emptied, f"an acknowledged write is lost: {earlier.note!r}")
            demand(later.cluster_id != earlier.cluster_id, f"two histories have one id: {later.note!r}")


async def _finish(sites: Sites) -> None:
    """Start all sites with the right file, and do what their statuses say until all voters serve."""
    sites.heal(sites.troubles)
    await sites.stop(*(host for host in sites.hosts if host.is_running and not _has_right_file(sites, host)))
    _start_the_rest(sites)
    for _ in range(_ROUNDS):
        await trio.sleep(1.5)
        if len(sites.ready) == len(sites.voters) and await sites.write_everywhere():
            return
        learners = [host for host in sites.voters if remedy.is_learner(host)]
        demand(sites.emptied or not learners, "a voter with its first directory is a learner")
        lost = [host for host in sites.voters if host in learners or not host.has_met]
        if 2 * len(lost) < len(sites.voters):
            for host in learners:
                await remedy.replace(sites, host)
        elif any("empty all directories" in _why_not_ready(host) for host in learners):
            _check(sites)
            await _empty(sites, sites.hosts)
    reasons = "; ".join(f"{host.name}: {_why_not_ready(host)}" for host in sites.voters)
    raise Violation(f"a bootstrap does not end in service: {reasons}")


def _has_right_file(sites: Sites, host: Host) -> bool:
    return host.file.read_text() == sites.config(sites.hosts, "")


def _why_not_ready(host: Host) -> str:
    return host.replica.driver.readiness.why_not() if host.replica and host.replica.driver else "it does not run"
