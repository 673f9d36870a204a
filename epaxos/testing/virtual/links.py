"""The check that both ends of each link agree at rest. A replica announces most facts only when they change, so one
that is lost with a connection would stay wrong for good."""

from collections.abc import Iterator, Sequence
from itertools import permutations

from epaxos.engine.batching.memory.pressure import Pressure
from epaxos.node.driver import Driver
from epaxos.node.peers.report import Report

_MEASURED = ("write_us", "lag_us")
"""The fields of a report that change at rest, too."""


def disagreements(drivers: Sequence[Driver]) -> list[str]:
    """Return what these replicas, which all should be linked, wrongly believe of each other."""
    return [
        f"{hearer.name} has {fact} = {heard!r} for {teller.name}, and not {true!r}"
        for teller, hearer in permutations(drivers, 2)
        for fact, true, heard in _facts(teller, hearer)
        if heard != true
    ]


def _facts(teller: Driver, hearer: Driver) -> Iterator[tuple[str, object, object]]:
    """Yield the name of each fact, its value at `teller`, and its value at `hearer`."""
    own, roster = teller.rollback_check.hello(), hearer.membership.roster
    peer = next((each for each in roster.peers.values() if each.disk == own.disk), None)
    yield "is_linked", True, peer is not None and peer.is_linked
    if peer is None:
        return
    yield "listening", 1, peer.listening
    yield "incarnation", own.incarnation, peer.incarnation
    yield "epoch", teller.membership.roster.epoch, peer.epoch
    yield "cluster version", teller.rollback_check.version.number, hearer.rollback_check.version.number
    is_full = teller.memory.pressure is Pressure.FULL
    yield "is_memory_full", is_full, peer.is_memory_full
    yield "blocks_writes", is_full and teller.membership.is_voter, peer.blocks_writes
    report = teller.membership.report()
    for name in Report._fields:
        if name not in _MEASURED:
            yield name, getattr(report, name), getattr(peer.report, name)
    record = hearer.rollback_check._peer_records.known(peer.key)
    for name in ("life", "reached", "agreed"):
        yield name, getattr(own, name), getattr(record, name, None)
