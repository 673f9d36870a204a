"""Older pickles name this module."""

from epaxos.runtime.imports import on_first_use

__getattr__ = on_first_use(__name__, {"Call": "epaxos.objects.changes"})
