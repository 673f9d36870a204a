"""Prometheus's text format, written by its own library. This module is imported when metrics are first needed.

The global registry of that library is not used: a process may embed several replicas.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from prometheus_client import Metric, generate_latest
from prometheus_client.registry import Collector

_VALUE: Final = re.compile(r"^([^#].*) (\S+)$", re.MULTILINE)

Family = tuple[str, str, str, Iterable[tuple[str, Mapping[str, object], float]]]
"""Name, type, help and samples. A sample has a suffix for the name, labels and a value."""


class _Families(Collector):
    def __init__(self, families: Iterable[Family]) -> None:
        self._families = families

    def collect(self) -> Iterator[Metric]:
        for name, kind, about, samples in self._families:
            metric = Metric(name.removesuffix("_total"), about, kind)
            for suffix, labels, value in samples:
                metric.add_sample(name + suffix, {key: str(label) for key, label in labels.items()}, value)
            yield metric


def text(families: Iterable[Family]) -> str:
    """Return the metrics. Whole numbers have no point or exponent, since shell scripts compare them."""
    return _VALUE.sub(_whole, generate_latest(_Families(families)).decode())


def _whole(sample: re.Match[str]) -> str:
    value = float(sample[2])
    return f"{sample[1]} {value:.0f}" if value.is_integer() else sample[0]
