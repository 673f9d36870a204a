"""Gives whole replicas other `InternalLimits`, which no configuration can set."""

from contextlib import AbstractContextManager
from unittest.mock import patch

from epaxos.engine.submission import Limits
from epaxos.node.config.limits import LimitsConfig


def internal_limits(**values: int) -> AbstractContextManager[object]:
    """Return a context in which each replica that starts has these values."""
    real = LimitsConfig.engine

    def engine(config: LimitsConfig) -> Limits:
        limits = real(config)
        return limits._replace(internal=limits.internal._replace(**values))

    return patch.object(LimitsConfig, "engine", engine)
