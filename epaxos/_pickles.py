"""Lets stored pickles find the classes that have moved since. A pickle names the module of its class."""

import sys
from types import ModuleType
from typing import Final

from epaxos.runtime.imports import on_first_use

MOVED: Final = (
    ("config.cluster", "node.config.cluster", "Address Config LeaderConfig ObserveConfig ReplicaConfig"),
    ("config.limits", "node.config.limits", "LimitsConfig"),
    ("config.security", "node.config.security", "LoginConfig Secret TlsConfig UserConfig"),
    ("embedding.changes", "objects.changes", "Call"),
    ("embedding.ready_made", "objects.ready_made", "ReplicatedCounter ReplicatedDict ReplicatedLock ReplicatedQueue"),
    ("sessions.stamps", "engine.sessions.stamps", "Applied"),
    ("shell.consumer", "node.consumer", "Snapshot"),
)
"""The module that a pickle names, today's module, and the classes."""


def register() -> None:
    """Give each former module a stand-in that has only those classes. It imports nothing before it is used."""
    for former, home, classes in MOVED:
        package = f"epaxos.{former.partition('.')[0]}"
        sys.modules.setdefault(package, ModuleType(package)).__path__ = []
        module = sys.modules[f"epaxos.{former}"] = ModuleType(f"epaxos.{former}")
        vars(module)["__getattr__"] = on_first_use(module.__name__, dict.fromkeys(classes.split(), f"epaxos.{home}"))
