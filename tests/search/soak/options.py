"""The options of a soak."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

MB: Final = 1_000_000


@dataclass(frozen=True, kw_only=True)
class SoakOptions:
    """The cluster, the load, the faults and the time limits. `python -m tests.search soak --help` explains each."""

    matrix: str
    sites: tuple[str, ...]
    protocol: str
    limits: Mapping[str, int]
    mbit_per_s: float
    seconds: float
    state_mb: float
    rate_per_s: float
    write_mb_per_s: float
    faults: tuple[str, ...]
    fault_s: float
    stall_s: float
    recover_s: float
    seed: int
    local_reads: bool = False
    wait_s: float = 0.0
    """Only for `python -m tests.search members`."""

    @property
    def link_bytes_per_s(self) -> float:
        """The bandwidth of a link."""
        return self.mbit_per_s * MB / 8

    @property
    def recover_within_s(self) -> float:
        """The time limit of a recovery: `recover_s`, and twice the time that a link needs for the state."""
        return self.recover_s + 2 * self.state_mb * MB / self.link_bytes_per_s
