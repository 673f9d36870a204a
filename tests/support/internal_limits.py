"""Gives whole replicas other `InternalLimits`, which no configuration can set."""

from unittest.mock import patch

from epaxos.config.limits import LimitsConfig


def internal_limits(**values):
    """Return a context in which each replica that starts has these values."""
    real = LimitsConfig.engine

    def engine(config):
        limits = real(config)
        return limits._replace(internal=limits.internal._replace(**values))

    return patch.object(LimitsConfig, "engine", engine)
