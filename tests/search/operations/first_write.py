"""The check that a replica which calls itself ready after a start also completes its first write."""

import math
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Final

import trio

from epaxos.engine.core import Engine
from epaxos.node.driver import Driver
from epaxos.protocols.epaxos.protocol import EPaxos
from epaxos.protocols.epaxos.recovery.trigger import ASKS_IF_ALIVE
from epaxos.protocols.leader.protocol import LeaderProtocol
from epaxos.runtime.nursery import bare_nursery
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import Violation
from tests.search.operations.world import World

WITHIN_S: Final = 1.5
"""Many round trips, and less than the request timeout."""
_STEP_S: Final = 0.1


@asynccontextmanager
async def watch_first_write(world: World, host: Host) -> AsyncIterator[None]:
    """Raise Violation if the block lasts for `WITHIN_S` in which the host is ready, and nothing disturbs it."""

    async def watch() -> None:
        since_s = trio.current_time()
        before = None
        pause_s = outbid_s = leaderless_s = 0.0
        while trio.current_time() < max(since_s, world.troubled_s) + WITHIN_S + pause_s + outbid_s + leaderless_s:
            await trio.sleep(_STEP_S)
            drivers = {each: each.replica.driver for each in world.hosts if each.replica and each.is_running}
            found = {each: it.engine.epoch for each, it in drivers.items() if it and not it.readiness.why_not()}
            if world.troubles or host not in found or found != before:
                since_s = trio.current_time()
                before = found
                pause_s = outbid_s = leaderless_s = 0.0
            elif (driver := drivers[host]) is not None:
                running = {each.name for each in drivers}
                orphans_s = (_awaited_orphan_s(each, running) for each in drivers.values() if each)
                pause_s = max(pause_s, _awaited_lease_s(driver.engine, running), *orphans_s)
                outbid_s = max(outbid_s, _awaited_rival_s(driver.engine))
                if leaderless_s < _awaited_election_s(driver, {each.name: it for each, it in drivers.items()}):
                    leaderless_s += _STEP_S
        raise Violation(f"a first write stalls although its replica is ready: at {host}")

    async with bare_nursery() as nursery:
        nursery.start_soon(watch)
        yield
        nursery.cancel_scope.cancel()


def _awaited_lease_s(engine: Engine, running: set[str]) -> float:
    """Return the length of a lease if writes wait while a leaseholder is down and not revoked yet, or else 0.

    No replica can tell that holder from one that still reads, so writes pause at all of them.
    """
    leases = engine.local_reads.status()
    if not leases or not leases["waiting_writes"]:
        return 0
    holders = {name for prefix in leases["prefixes"] for name in prefix["holders"]}
    return leases["lease_ms"] / 1e3 if holders.difference(running, leases["revoked"]) else 0


def _awaited_orphan_s(driver: Driver, running: set[str]) -> float:
    """Return how long EPaxos asks for an undecided instance of a voter that was down before this start, or else 0.

    The replica has seen no link break, so it cannot tell that voter from one that is about to connect and finish it.
    A first call with `retry_s` can meet two such instances in turn: as it opens its session, and as it writes.
    The write of another replica waits too, if this replica has named that instance as a dependency.
    """
    status = driver.engine.protocol.status()
    known, decided = status.get("known"), status.get("decided")
    if not (isinstance(known, list) and isinstance(decided, list)):
        return 0
    voters = driver.membership.roster.voters(driver.engine.configuration)
    owing = [voter for voter, highest, low in zip(voters, known, decided, strict=True) if low < highest]
    is_awaited = any(voter.name not in running and voter.lost_s == -math.inf for voter in owing)
    return 2 * ASKS_IF_ALIVE * driver.config.limits.retry_ms / 1e3 if is_awaited else 0


def _awaited_rival_s(engine: Engine) -> float:
    """Return the longest back-off of EPaxos after a peer has outbid the recovery of an own instance, or else 0.

    Say that B crashed while it recovered an instance of A, and both restart. A cannot tell that B has forgotten it.
    """
    if not isinstance(protocol := engine.protocol, EPaxos):
        return 0
    own = (id_ for id_ in protocol.recovery.outbid if id_.lane == engine.lane)
    return 2 * max(map(protocol.trigger.retransmission.back_off_us, own), default=0) / 1e6


def _awaited_election_s(driver: Driver, drivers: Mapping[str, Driver | None]) -> float:
    """Return the longest election timeout if the leader that the replica names runs but does not lead, or else 0.

    Say that all replicas were frozen. The leader resigns when it thaws, since it has heard nothing for so long. No
    message says so, and its followers go on naming it until their election timeouts end.
    """
    protocol = driver.engine.protocol
    if not isinstance(protocol, LeaderProtocol) or protocol.state.leader is None:
        return 0
    voters = driver.membership.roster.voters(driver.engine.configuration)
    named = drivers.get(voters[protocol.state.leader].name)
    if named is None or named.engine.protocol.status().get("role") == "leader":
        return 0
    return 2 * protocol.state.election_us() / 1e6
