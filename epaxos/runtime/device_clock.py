"""The clock of a PTP device, such as `/dev/ptp0`: the third clock by which a read lease ends.

In a virtual machine such a device shows the time of the host. It runs on while the machine is paused, when the
monotonic clock and the wall clock both stand still.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from epaxos.errors import ConfigError

FAILURE_US: Final = 3_600_000_000
"""The step forward that stands for a failed reading. It is longer than any lease, so it ends them all."""


class DeviceClock:
    """An open PTP device. Only the differences between its readings have a meaning."""

    def __init__(self, path: str | Path, failed: Callable[[str], object]) -> None:
        """Open and read the device. Raises ConfigError. `failed` gets the cause when later readings begin to fail."""
        self._path = path
        self._failed = failed
        self._is_failing = False
        self._offset_us = 0
        """The sum of the steps for failed readings. It stays, so that the clock does not fall back afterwards."""
        try:
            self._descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
        except OSError as error:
            advice = "load the module `ptp_kvm` or that of your hypervisor, and let this user read the device"
            raise ConfigError(f"cannot open the clock device {path} ({error.strerror}): {advice}") from None
        self._id = ~self._descriptor << 3 | 3  # Linux's FD_TO_CLOCKID
        try:
            self._last_us = time.clock_gettime_ns(self._id) // 1_000
        except OSError as error:
            self.close()
            raise ConfigError(f"{path} is no clock ({error.strerror}): name a PTP device, such as /dev/ptp0") from None

    def now_us(self) -> int:
        """Return the time in microseconds. While the device fails, each reading is `FAILURE_US` after the last."""
        try:
            self._last_us = time.clock_gettime_ns(self._id) // 1_000
        except OSError as error:
            if not self._is_failing:
                self._failed(f"cannot read {self._path} ({error.strerror}): no read is local until that works again")
            self._is_failing = True
            self._offset_us += FAILURE_US
        else:
            self._is_failing = False
        return self._last_us + self._offset_us

    def close(self) -> None:
        """Close the device."""
        os.close(self._descriptor)
