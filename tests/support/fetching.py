"""Clusters by hand in which one replica has to fetch a snapshot."""

from collections.abc import Callable

from epaxos.engine.epochs.position import PACKED_CHECKPOINT
from epaxos.errors import MachineError
from epaxos.messages import Part
from epaxos.testing.byhand import ByHand, InFlightMessage, Waiter, get, set_

INTACT = [b"$5\r\nsound\r\n"]


def begun(protocol: str = "epaxos", keys: int = 0, **limits: int) -> ByHand:
    """Return a cluster that compacts at once, with `keys` values of 60 kB."""
    cluster = ByHand(3, protocol=protocol, **{"log_bytes": 0, "away_bytes": 0, **limits})
    cluster.heal(3_000_000)
    for command in set_("balance", "sound"), *(set_(f"k{key}", "v" * 60_000) for key in range(keys)):
        cluster.submit(0, command)
        cluster.heal(100_000)
    return cluster


def status(cluster: ByHand, i: int) -> dict[str, int]:
    return cluster.sites[i].engine.checkpoints.status()


def run(cluster: ByHand, seconds: int, arrives: Callable[[InFlightMessage], bool] = lambda flight: True) -> None:
    """Deliver the messages that `arrives` lets through. A replica that finds its state diverged goes down."""
    for _ in range(seconds * 10):
        try:
            while cluster.flights:
                flight = cluster.flights.pop(0)
                if arrives(flight):
                    cluster.deliver(flight, again=True)
            cluster.wait(100_000)
        except MachineError:
            (failed,) = (i for i, site in enumerate(cluster.sites) if site.up and site.engine.checkpoints.failure)
            cluster.crash(failed)


def checkpoint(cluster: ByHand, times: int = 1, at: int = 0) -> None:
    for _ in range(times):
        cluster.submit_packed(at, PACKED_CHECKPOINT, Waiter())
        run(cluster, 3)
        cluster.submit(at, set_("after", "it"))
        run(cluster, 1)


def left_behind(protocol: str, keys: int = 0, **limits: int) -> ByHand:
    """Return a cluster whose third replica is down and needs a snapshot."""
    cluster = begun(protocol, keys, **limits)
    cluster.crash(2)
    checkpoint(cluster, 2)
    assert status(cluster, 0)["compacted"]
    return cluster


def balance(cluster: ByHand, i: int) -> list[bytes]:
    waiter = cluster.submit(i, get("balance"))
    run(cluster, 5)
    return waiter.replies


def half_fetched(protocol: str) -> ByHand:
    cluster = left_behind(protocol, keys=20)
    cluster.restart(2)
    run(cluster, 1, lambda flight: not (isinstance(flight.message, Part) and flight.message.part > 10))
    assert 0 < status(cluster, 2)["fetched_bytes"] < status(cluster, 2)["fetch_bytes"]
    return cluster
