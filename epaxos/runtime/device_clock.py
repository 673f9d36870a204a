"""The clock of a PTP device, such as `/dev/ptp0`: the third clock by which a read lease ends.

While a virtual machine is paused, its monotonic clock and its wall clock both stand still. The device of `ptp_kvm` asks
the host at each reading, so it shows the pause at once. No other device is known to: that of Hyper-V adds the guest's
own counter to a sample of the host, and that of AWS fails above 125 readings a second.

So other devices are read at a bounded rate, and the monotonic clock fills the gaps. The device of `ptp_kvm` is read in
every turn. A gap would void its protection, since the reads that have queued during a pause come in the first turn.
"""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from epaxos.errors import ConfigError
from epaxos.runtime import system
from epaxos.runtime.clock import now_us
from epaxos.runtime.unix import os

FAILURE_US: Final = 3_600_000_000
"""The step forward that stands for a failed reading. It is longer than any lease, so it ends them all."""
EVERY_US: Final = 25_000
BURST: Final = 10
"""Any device but that of `ptp_kvm` is read once in `EVERY_US` on average, and at most `BURST` times beyond that."""
KVM: Final = "KVM virtual PTP"
"""The name that `ptp_kvm` gives to its clock."""


def clock_name(descriptor: int) -> str:
    """Return the name that the driver of an open device gives to its clock, or an empty text."""
    device = os.fstat(descriptor).st_rdev
    try:
        return Path(f"/sys/dev/char/{os.major(device)}:{os.minor(device)}/clock_name").read_text().strip()
    except OSError:
        return ""


class DeviceClock:
    """An open PTP device. Only the differences between its readings have a meaning."""

    def __init__(self, path: str | Path, failed: Callable[[str], object]) -> None:
        """Open and read the device. Raises ConfigError. `failed` gets the cause when later readings begin to fail."""
        system.demand("a clock device")
        self._path = path
        self._failed = failed
        self._is_failing = False
        self._due_us = self._read_us = now_us()
        """The monotonic times at which the rate allows the next reading without a burst, and of the last reading."""
        self._offset_us = 0
        """The sum of the steps for failed readings. It stays, so that the clock does not fall back afterwards."""
        try:
            self._descriptor = system.open_device(path, os.O_RDONLY)
        except OSError as error:
            advice = "load the module `ptp_kvm`, and let this user read the device"
            raise ConfigError(f"cannot open the clock device {path} ({error.strerror}): {advice}") from None
        self._id = ~self._descriptor << 3 | 3  # Linux's FD_TO_CLOCKID
        try:
            self._last_us = self._device_us()
        except OSError as error:
            self.close()
            raise ConfigError(f"{path} is no clock ({error.strerror}): name a PTP device, such as /dev/ptp0") from None
        self.name = clock_name(self._descriptor)
        self.runs_on = self.name == KVM
        """True if the clock is known to show a pause of the machine at once."""

    def now_us(self) -> int:
        """Return the time in microseconds. While the device fails, each result is `FAILURE_US` after the last."""
        mono_us = now_us()
        if self.runs_on or mono_us >= self._due_us - BURST * EVERY_US:
            self._due_us = max(self._due_us, mono_us) + EVERY_US
            self._read(mono_us)
        if self._is_failing:
            self._offset_us += FAILURE_US
        return self._last_us + mono_us - self._read_us + self._offset_us

    def _read(self, mono_us: int) -> None:
        try:
            self._last_us, self._read_us = self._device_us(), mono_us
        except OSError as error:
            if not self._is_failing:
                self._failed(f"cannot read {self._path} ({error.strerror}): no read is local until that works again")
            self._is_failing = True
        else:
            self._is_failing = False

    def _device_us(self) -> int:
        device_ns: int = time.clock_gettime_ns(self._id)  # type: ignore[attr-defined,unused-ignore]
        return device_ns // 1_000

    def close(self) -> None:
        """Close the device."""
        os.close(self._descriptor)
