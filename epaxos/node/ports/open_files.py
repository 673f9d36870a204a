"""Fits the process's limit on open files to `limits.connections`, for every port that takes clients.

If clients took all file descriptors, the replica could neither accept a peer nor measure its memory.
"""

from typing import Final

from epaxos.errors import ConfigError
from epaxos.node.config import Config
from epaxos.node.monitor.subject import CONNECTIONS_MAX
from epaxos.node.observe.logger import Log
from epaxos.node.peers.links import MAX_STRANGERS
from epaxos.runtime import system

OWN_FILES: Final = 56
"""Open files that are neither links nor clients: standard streams, listeners, the data directory, threads."""
FILES_A_PEER: Final = 8
"""The descriptors for one peer: two connections, two that replace them, and a dial to each of its addresses."""


def room_for_clients(config: Config, log: Log) -> int:
    """Return how many clients may connect, so that links and the disk always have the files that they need.

    Raise the limit on open files first, as far as the system allows. Raises ConfigError when it leaves no room.
    """
    own = OWN_FILES + MAX_STRANGERS + FILES_A_PEER * (config.n - 1)
    own += CONNECTIONS_MAX if any(each.http for each in config.replicas) else 0
    wanted = config.limits.connections + own
    allowed = system.allow_files(wanted)
    if allowed <= own:
        raise ConfigError(
            f"this process may open {allowed} files, and a replica of {config.n} needs {own} beside those of clients: "
            "raise the limit (`ulimit -n`, or LimitNOFILE of a service)"
        )
    if allowed < wanted:
        text = f"room for {allowed - own} clients, not for the {config.limits.connections} of limits.connections"
        log.event("few_files", text, open_files=allowed, wanted=wanted)
    return allowed - own
