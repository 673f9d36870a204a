"""The rate and latency of the last seconds. They are differences of sampled totals, so commands pay nothing."""

from collections import deque
from typing import Any, Final, NamedTuple

import trio

from epaxos.node.observe.histogram import Histogram
from epaxos.node.observe.metrics import Metrics, fast_share

RECENT_S: Final = 5


class _Sample(NamedTuple):
    at_s: float
    execute_us: Histogram
    commands: dict[str, int]


class Recent:
    """Samples the counters of a replica once a second."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._resets = metrics.resets
        self._samples: deque[_Sample] = deque(maxlen=RECENT_S + 1)
        self.sample()

    def sample(self) -> None:
        """Sample the totals. `incarnation.py` calls this once a second."""
        metrics = self._metrics
        if self._resets != metrics.resets:
            self._resets = metrics.resets
            self._samples.clear()
        self._samples.append(_Sample(trio.current_time(), metrics.execute_us.copy(), dict(metrics.commands)))

    def status(self) -> dict[str, Any]:
        """Return the field `recent` of the status."""
        first, last = self._samples[0], self._samples[-1]
        latencies = last.execute_us.since(first.execute_us)
        p50, p99 = latencies.percentiles((50, 99)) if latencies.count else (None, None)
        return {
            "per_s": round(latencies.count / (last.at_s - first.at_s), 1) if latencies.count else 0.0,
            "p50_us": p50,
            "p99_us": p99,
            "fast_share": fast_share({path: count - first.commands[path] for path, count in last.commands.items()}),
        }
