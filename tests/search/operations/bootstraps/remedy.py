"""The end of a seed of the load `bootstraps`: the operator does what the messages say, and nothing else."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

import epaxos
from tests.search.operations.bootstraps.sites import Sites
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import Violation, demand

_ROUNDS: Final = 12
"""The most times that the operator looks at the sites. Each disputed disk may need a choice of its own."""


async def finish(sites: Sites) -> None:
    """Start all sites, and follow their messages. Every acknowledged write must then be served, or recoverable."""
    sites.heal(sites.troubles)
    await sites.restart(*(host for host in sites.hosts if not host.is_running))
    served = await _follow_messages(sites)
    await sites.check()
    await sites.stop(*sites.hosts)
    missing = [each.note for each in sites.written if each.note not in served]
    for directory in (*sites.unmounted, *(host.data for host in sites.hosts)):
        if missing:
            with suppress(epaxos.EpaxosError):  # a directory without data is refused
                epaxos.recover([directory], path := sites.new_path("recovered"))
                missing = [note for note in missing if note not in path.read_bytes()]
    demand(not missing, f"acknowledged writes are lost: no directory has {missing[:1]}")


async def _follow_messages(sites: Sites) -> bytes:
    """Return the history once all voters serve it, or nothing if only `recover` is left."""
    given_up: set[str] = set()
    for _ in range(_ROUNDS):
        await sites.check()
        if len(sites.ready) == len(sites.voters) and await sites.write_everywhere():
            return sites.written[-1].history
        await trio.sleep(1.5)
        learners = [host for host in sites.voters if is_learner(host)]
        texts = [text for host in sites.voters if host not in sites.ready for text in sites.refusals(host)]
        if choices := [text for text in texts if "choose one" in text]:
            disks = sites.rng.sample(re.findall(r"(\w{8})\.\.\.", choices[0]), 2)
            kept, other = sorted(disks, key=given_up.__contains__)
            given_up.add(other)
            await _choose(sites, kept, given_up)
        elif any("cluster that you do not want" in text for text in texts):
            await _keep_one_id(sites)
        elif 2 * len(learners) > len(sites.voters):
            return b""
        else:
            for host in learners:
                await replace(sites, host)
    raise Violation(f"the messages do not lead to a whole cluster: {' '.join(each.name for each in sites.ready)} serve")


def is_learner(host: Host) -> bool:
    """True if the host runs a replica that does not vote."""
    return bool(host.replica and host.replica.driver and not host.replica.driver.membership.is_voter)


async def replace(sites: Sites, learner: Host) -> None:
    """Let some voter that is ready promote a learner."""
    for host in sites.ready[:1]:
        sites.tell(f"replace_member({learner.name!r}) at {host}")
        await sites.at(host, lambda replica: replica.replace_member(learner.name, timeout_s=5))


async def _keep_one_id(sites: Sites) -> None:
    """Start the sites of every cluster but one on empty directories."""
    ids = {host: host.identity["cluster_id"] or "shop" for host in sites.hosts if host.has_met}
    kept = max(ids.values(), key=[*ids.values()].count)
    sites.tell(f"-- keep the cluster {kept}")
    for host in (others := [host for host in ids if ids[host] != kept]):
        await sites.mount(host, None)
    await sites.restart(*others)


async def _choose(sites: Sites, kept: str, given_up: set[str]) -> None:
    """Keep the side of one disk, as `node/peers/disk_table.py` advises."""
    sites.tell(f"-- choose the side of disk {kept}")
    await sites.stop(*sites.hosts)
    for host in sites.hosts:
        await sites.mount(host, None)
        known = {path: await _disks(sites, path) for path, of in reversed(sites.unmounted.items()) if of is host}
        if usable := [path for path, disks in known.items() if not disks & given_up]:
            await sites.mount(host, next((path for path in usable if kept in known[path]), usable[0]))
            (host.data / "unusable").unlink(missing_ok=True)
    empty = [host for host in sites.hosts if not host.disk]
    await sites.restart(*(host for host in sites.hosts if host not in empty))
    await sites.restart(*empty)


async def _disks(sites: Sites, directory: Path) -> set[str]:
    """Return the beginnings of all disk ids that `epaxos inspect` shows."""
    return {*re.findall(r"\b([0-9a-f]{8})[0-9a-f]{24}\b", (await sites.run("inspect", directory)).stdout.getvalue())}
