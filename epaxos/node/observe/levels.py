"""The level of each event, by the numbers of Python's `logging`. An event that is not listed is a warning."""

import logging
from typing import Final

INFO: Final = {
    "deposed",
    "disk_has_room",
    "epoch_entered",
    "fetching",
    "http_listening",
    "leader",
    "learning",
    "lease_given_up",
    "listening",
    "memory_ok",
    "peer_late_ended",
    "peer_up",
    "reading",
    "ready",
    "reloaded",
    "replaying",
    "restoring",
    "serving",
    "state_fetched",
    "stopped",
    "stopping",
    "tls_reloaded",
    "version_switched",
}
"""Normal operation."""

ERROR: Final = {
    "clock_device_failed",
    "clocks_stood_still",
    "data_damaged",
    "disk_full",
    "elements_lost",
    "fetch_failed",
    "http_failed",
    "memory_full",
    "reload_failed",
    "replica_failed",
    "scrub_failed",
    "snapshot_failed",
    "states_differ",
    "tls_reload_failed",
}
"""An operator has to act."""

ALWAYS: Final = {"reloaded", "restart_needed"}
"""The answers to a request of the operator, which no log level leaves out."""


def level_named(name: str) -> int:
    """Return the level that `observe.log_level` names."""
    return logging.getLevelNamesMapping()[name.upper()]


def level_of(event: str) -> int:
    """Return the level of an event."""
    return logging.INFO if event in INFO else logging.ERROR if event in ERROR else logging.WARNING
