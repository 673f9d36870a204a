"""Older pickles name this module."""

from epaxos.runtime.imports import on_first_use

_NAMES = "ReplicatedCounter", "ReplicatedDict", "ReplicatedLock", "ReplicatedQueue"
__getattr__ = on_first_use(__name__, dict.fromkeys(_NAMES, "epaxos.objects.ready_made"))
