"""Limits the rate of log lines about refused clients."""

import math
from typing import Final

import trio

PERIOD_S: Final = 60.0
LINES_MAX: Final = 32
"""The most lines in a period."""


class RefusalLog:
    """Lets each pair of a host and a cause into the log once in `PERIOD_S`."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, str]] = set()
        self._until_s = -math.inf

    def should_log(self, address: str, why: str) -> bool:
        """Record a refusal. Return True if it should be logged."""
        if trio.current_time() >= self._until_s:
            self._logged, self._until_s = set(), trio.current_time() + PERIOD_S
        refusal = address.rpartition(":")[0], why
        if refusal in self._logged or len(self._logged) >= LINES_MAX:
            return False
        self._logged.add(refusal)
        return True
