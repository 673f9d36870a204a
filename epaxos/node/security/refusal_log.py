"""Log lines about refused clients, at a bounded rate."""

import math
from typing import Final

import trio

PERIOD_S: Final = 60.0
LINES_MAX: Final = 32
"""The most lines in a period."""


class Refusals:
    """Lets each cause of each host into the log once in a period."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, str]] = set()
        self._until_s = -math.inf

    def should_log(self, address: str, why: str) -> bool:
        """Take note of a refusal. Return True if it is to be logged."""
        if trio.current_time() >= self._until_s:
            self._logged, self._until_s = set(), trio.current_time() + PERIOD_S
        refusal = address.rpartition(":")[0], why
        if refusal in self._logged or len(self._logged) >= LINES_MAX:
            return False
        self._logged.add(refusal)
        return True
