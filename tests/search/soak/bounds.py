"""The disk space and memory that a replica may take, as the README beside this file states them."""

from epaxos.engine.log.retained import Retained
from epaxos.engine.snapshot.schedule import interval_bytes
from epaxos.node.config.limits import LimitsConfig
from tests.search.soak.options import MB


def log_bytes(limits: LimitsConfig) -> int:
    """Return how much of its log the key-value store retains."""
    return Retained.of(None, limits.engine().log_bytes).log_bytes


def disk_bytes(limits: LimitsConfig, state_bytes: int, missed_bytes: int) -> int:
    """Return the bound of a data directory. `missed_bytes` is the most that was written during one fault."""
    retained_bytes = max(log_bytes(limits), min(limits.away_bytes, missed_bytes))
    grown_bytes = interval_bytes(limits.checkpoint_bytes, state_bytes, are_large=True)
    return round(1.25 * (2 * state_bytes + 2 * grown_bytes + retained_bytes)) + 100 * MB


def memory_bytes(limits: LimitsConfig, state_bytes: int) -> int:
    """Return the bound of a replica's memory, without the pages of its files."""
    return 2 * state_bytes + limits.link_queue_bytes + 100 * MB
