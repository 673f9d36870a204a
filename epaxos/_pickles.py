"""Lets stored pickles find the classes that have moved since. A pickle names the module of its class."""

import sys
from types import ModuleType
from typing import Final

from epaxos.runtime.imports import on_first_use

MOVED: Final = (
    ("config", "node.config.cluster", "Address Config ObserveConfig RaftConfig ReplicaConfig"),
    ("config.cluster", "node.config.cluster", "Address Config LeaderConfig ObserveConfig RaftConfig ReplicaConfig"),
    ("config.limits", "node.config.limits", "LimitsConfig"),
    ("config.security", "node.config.security", "LoginConfig Secret TlsConfig UserConfig"),
    ("embedding.changes", "objects.changes", "Call"),
    ("embedding.ready_made", "objects.ready_made", "ReplicatedCounter ReplicatedDict ReplicatedLock ReplicatedQueue"),
    ("limits", "node.config.limits", "LimitsConfig"),
    ("sessions.stamps", "engine.sessions.stamps", "Applied"),
    ("shell.consumer", "node.consumer", "Snapshot"),
    ("testing.history", "testing.client_history", "History Load"),
)
"""The module that a pickle names, today's module, and the classes."""
_FORMER_PACKAGES: Final = ("config", "embedding", "sessions", "shell")


def register() -> None:
    """Give each former module a stand-in that has only those classes. It imports nothing before it is used."""
    for package in _FORMER_PACKAGES:
        sys.modules.setdefault(f"epaxos.{package}", ModuleType(f"epaxos.{package}")).__path__ = []
    for former, home, classes in MOVED:
        module = sys.modules.setdefault(f"epaxos.{former}", ModuleType(f"epaxos.{former}"))
        vars(module)["__getattr__"] = on_first_use(module.__name__, dict.fromkeys(classes.split(), f"epaxos.{home}"))
