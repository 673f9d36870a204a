"""Reads the field `local_reads` of a status, for `epaxos status`, `top` and `local-reads`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from epaxos.observe.health import Status, newest

_CAUSES: Final = {
    "silent": "it did not answer a write in time",
    "unlinked": "a voter had no link to it",
    "shutdown": "it has shut down",
    "revoked": "its lease is revoked",
    "restarted": "it has restarted",
    "dropped_entry": "a new leader has dropped a write",
    "behind": "too many leased writes wait for execution there",
}
"""The explanation of each cause of a revocation, and of each state of a holder that has given up its lease."""


def lease_state(status: Status, found: Sequence[Status]) -> str:
    """Return a replica's part in local reads, with the cause if it is revoked. Empty if the cluster has no table."""
    if cause := _revocation(status, found):
        return f"revoked: {cause}"
    return str((status.get("local_reads") or {}).get("state", "")).replace("_", " ")


def local_share(status: Status) -> float | None:
    """Return the share of the reads of held keys that a replica has answered at once, or None if it had none."""
    leases = status.get("local_reads")
    return leases["local_reads"] / leases["held_reads"] if leases and leases["held_reads"] else None


def lease_troubles(status: Status, found: Sequence[Status]) -> Iterator[str]:
    """Yield why a leaseholder reads by quorum."""
    state, cause = (status.get("local_reads") or {}).get("state"), _revocation(status, found)
    returns = "It reads locally again within about a minute of being well"
    if cause:
        yield f"its read lease is revoked, because {_CAUSES.get(cause, cause)}. {returns}"
    elif state in _CAUSES:
        yield f"it has given up its read lease, because {_CAUSES[state]}. {returns}"


def _revocation(status: Status, found: Sequence[Status]) -> str:
    """Return why a holder is revoked, as any replica of the newest epoch knows it. The holder may be the last to."""
    epoch = newest(found).get("epoch")
    tables = (each.get("local_reads") for each in found if each.get("epoch") == epoch)
    return next((str(cause) for table in tables if table and (cause := table["revoked"].get(status["name"]))), "")
