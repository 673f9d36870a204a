"""The disks of a comparison in virtual time: the latency of a sync, and its rare stalls."""

import re
from typing import Final, NamedTuple

from epaxos.errors import ConfigError
from epaxos.testing.sim.cluster import SimCluster
from epaxos.testing.sim.simulated_node import SYNC_MIN_US

_MS_MAX: Final = 10_000
_MS: Final = r"(\d{1,9}(?:\.\d+)?)"
_DISK: Final = re.compile(rf"{_MS}(?:\+{_MS}/([1-9]\d{{0,8}}))?")


class Disk(NamedTuple):
    """The disk of every replica. Each sync of each replica stalls independently of the others."""

    sync_us: int
    stall_us: int = 0
    """The additional time of a sync that stalls."""
    stall_one_in: int = 1
    """The mean number of syncs for each stall."""

    def __str__(self) -> str:
        stalls = f", 1 in {self.stall_one_in:,} stalls {self.stall_us / 1000:g} ms"
        return f"{self.sync_us / 1000:g} ms syncs" + stalls * bool(self.stall_us)

    def install(self, cluster: SimCluster) -> None:
        """Give this disk to all replicas of a simulation."""
        cluster.sync_us = SYNC_MIN_US
        cluster.stuck, cluster.stuck_us = 1 / self.stall_one_in, (self.stall_us, self.stall_us)
        for node in cluster.nodes:
            node.lag_us = self.sync_us - SYNC_MIN_US


def parse_disks(text: str) -> tuple[Disk, ...]:
    """Return each disk of `--disks` once. Raises ConfigError."""
    return tuple(dict.fromkeys(_disk(word.strip()) for word in text.split(",") if word.strip()))


def _disk(word: str) -> Disk:
    if (match := _DISK.fullmatch(word)) is None:
        raise ConfigError(f"--disks {word}: write 2 for syncs of 2 ms, or 2+200/1000 if 1 in 1000 stalls 200 ms")
    sync_us, stall_us = (round(1000 * float(ms or 0)) for ms in match.group(1, 2))
    if sync_us < SYNC_MIN_US or sync_us + stall_us > 1000 * _MS_MAX:
        raise ConfigError(f"--disks {word}: a sync takes {SYNC_MIN_US / 1000:g} to {_MS_MAX:,} ms, with its stall")
    return Disk(sync_us, stall_us, int(match[3])) if stall_us else Disk(sync_us)
