"""The status without keys and quoted data: for the HTTP port, which asks for no password, and users with prefixes."""

from typing import Any, Final

from epaxos.node.observe.health import AWAITS_CODE

HIDDEN: Final = "`epaxos health` says why"
_PUBLIC: Final = frozenset(
    {
        *("name", "protocol", "role", "voters", "cluster_id", "release", "runtime", "compiled", "not_ready_reason"),
        *("checkpoints.differs_from", "checkpoints.not_compared_with", "settings_differ", "switch_awaits", "detail"),
        *("local_reads.state", "local_reads.obstacle", "local_reads.revoked", "local_reads.prefixes.holders"),
        *("history.cause", "history.warning", "disk.advice", "memory.advice", "tls.peers", "tls.clients"),
        "unsafe_disk",
    }
)
"""The fields whose texts hold only names, settings and this package's own words. A new field is hidden by default."""


def public_status(status: dict[str, Any]) -> dict[str, Any]:
    """Return a status with the same fields and numbers, in which every text outside `_PUBLIC` is `HIDDEN` or empty.

    Each key of `observe.keys` is replaced by its place in that list, from 1.
    """
    found = {field: _public(field, value) for field, value in status.items()}
    found["watched"] = {str(place): paths for place, paths in enumerate(status["watched"].values(), 1)}
    if (why := status["not_ready_reason"]).startswith(AWAITS_CODE):
        found["not_ready_reason"] = f"{why.partition(': ')[0]}: {HIDDEN}"
    return found


def _public(field: str, value: Any) -> Any:
    if field in _PUBLIC:
        return value
    if isinstance(value, dict):
        return {name: _public(f"{field}.{name}", each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [_public(field, each) for each in value]
    return HIDDEN if value and isinstance(value, str) else value
