"""Measures the process against the replica's memory limit, and derives the memory pressure.

The driver calls `MemoryLimit.look` before each turn, and passes changes to the engine and the peers.
`engine/batching/memory/pressure.py` decides which commands are then refused. Since the call is on the hot path,
measurements are rate-limited.

A replica with full memory stops the writes of all sites. So it first frees what is not replicated state: it drops
cached scripts, and then closes the connections with the largest buffers, such as a subscriber that has stopped reading.
"""

import sys
import time
from contextlib import suppress
from typing import Final, Protocol as Interface

from epaxos.engine.batching.memory.gauge import PRECISION_BITS, FreeMemory
from epaxos.engine.batching.memory.headroom import ROOM_SHARE
from epaxos.engine.batching.memory.pressure import MemoryFull, Pressure
from epaxos.engine.core import Engine
from epaxos.ids import PeerId
from epaxos.machines.interface import MEASURED_BYTES
from epaxos.node.health import heap
from epaxos.node.observe.logger import Log

DEFAULT_SHARE: Final = 2 / 3
"""The default limit, as a share of the memory that the system allows. The rest is for snapshots, replies and writes in
flight."""
CEILING_SHARE: Final = 0.1
"""Writes are refused once only this share of the allowed memory is free, even if much resident memory is reusable. New
values may not fit into the gaps between old values."""
WARNING_SHARE: Final = 0.8
"""The share of the limit at which the pressure becomes `Pressure.LOW`."""
HYSTERESIS: Final = 0.02
"""A level of pressure ends only when usage is this share of the limit below the level's threshold, so that the level
does not flap."""
MEASURE_EVERY_S: Final = 0.005
"""The shortest interval between two measurements of the resident size."""
STEP_BYTES: Final = 50_000_000
"""More than the process can allocate in `MEASURE_EVERY_S`. For each `STEP_BYTES` that are still free, one measurement
is skipped."""
SKIPPED_MAX: Final = 20
"""The most measurements that are skipped in a row."""
SURVEY_EVERY_S: Final = 1.0
"""The shortest interval between expensive measurements: reading the system's limits, and `_survey`."""
SURVEY_SHARE: Final = 0.005
"""The largest share of the time that `_survey` may take."""
CLIENTS_SHARE: Final = 0.05
"""The share of the limit that connections may keep when memory is full, so that a full replica can still serve reads.
Cached scripts may keep as much."""


class Clients(Interface):
    """The connections of a replica."""

    def held_bytes(self) -> int:
        """Return the size of the connections' buffers and of the cached scripts."""

    def closing_bytes(self) -> int:
        """Return the memory that closed connections still hold. It is freed as soon as their tasks have run."""

    def drop_scripts(self, keep_bytes: int) -> bool:
        """Drop cached scripts until the rest take at most `keep_bytes`. Return False if none was dropped."""

    def shed(self, keep_bytes: int) -> bool:
        """Close the largest connections until the rest hold at most `keep_bytes`. Return False if none was closed."""


class MemoryLimit:
    """Tracks the memory pressure of this process. It uses the real clock, since memory fills in real time."""

    def __init__(self, setting_bytes: int, log: Log, *, has_default: bool) -> None:
        """`setting_bytes` is `limits.memory_bytes`.

        If it is 0, the default limit applies if `has_default` is true. Otherwise there is no limit.
        """
        self.pressure = Pressure.NONE
        self.announced_bytes = 0
        """The free memory at the last `look`, rounded so that it seldom changes. 0 without a limit."""
        self._told_bytes = 0
        """The free memory that the last call of `inputs` reported. The next two attributes record that call too."""
        self._told_limit_bytes = 0
        self._was_full = False
        self._wanted_bytes = 0
        self.clients: Clients | None = None
        self._clients_bytes = 0
        self._awaits_snapshot = False
        self._has_default = has_default
        self._log = log
        self._freed = heap.FreedMemory()
        self._freed_bytes = self._resident_bytes = self._allowed_bytes = 0
        self._source = ""
        self.set_limit(setting_bytes)

    def set_limit(self, setting_bytes: int) -> None:
        """Set `limits.memory_bytes`. The next `look` derives `limit_bytes` from it."""
        self._setting_bytes = setting_bytes
        self.limit_bytes = self.announced_bytes = 0
        self._is_on = self._has_default or setting_bytes > 0
        self._measure_s = self._limits_s = self._survey_s = 0.0

    def total_bytes(self) -> int:
        """Return the memory that the process may use, by its setting and by the system."""
        try:
            allowed_bytes, _ = heap.allowed(heap.sizes())
        except OSError:  # only Linux says
            allowed_bytes = sys.maxsize
        return min(allowed_bytes, self._setting_bytes or allowed_bytes)

    def want(self, size_bytes: int) -> None:
        """Make the next `look` measure, and trim the heap unless `size_bytes` are free. See `Turn.wanted_bytes`."""
        self._wanted_bytes = size_bytes
        self._measure_s = 0.0

    def look(self, engine: Engine | None = None) -> bool:
        """Measure the memory, unless that was done a moment ago. Return True if `inputs` has news for the engine.

        The replica counts as full while its `engine` awaits a snapshot.
        """
        now_s = time.monotonic()
        if now_s < self._measure_s:
            return False
        self._measure_s = now_s + MEASURE_EVERY_S
        wanted_bytes = self._wanted_bytes
        self._wanted_bytes = 0
        try:
            sizes = self._measure(wanted_bytes)
        except OSError:  # there is no /proc, or no descriptor is left
            return wanted_bytes > 0
        free_bytes = min(self.limit_bytes, self._allowed_bytes) * WARNING_SHARE - sizes.resident_bytes
        steps = max(0, free_bytes // STEP_BYTES) if self._is_on else SKIPPED_MAX
        self._measure_s += min(steps, SKIPPED_MAX) * MEASURE_EVERY_S
        if not self._is_on:  # a reload may have removed the limit
            self.pressure = Pressure.NONE
            return wanted_bytes > 0 or self._told_limit_bytes > 0
        self._awaits_snapshot = engine is not None and engine.awaits_snapshot
        has_news = wanted_bytes > 0 or abs(self._free_bytes - self._told_bytes) >= MEASURED_BYTES
        if steps and now_s < self._limits_s and not (has_news or self.pressure or self._awaits_snapshot):
            return False  # memory is plentiful, and has hardly changed
        return self._judge(now_s, sizes) or has_news

    def _judge(self, now_s: float, sizes: heap.Sizes) -> bool:
        """Derive `limit_bytes`, `announced_bytes` and `pressure` from a measurement. Return True if one has changed."""
        if now_s >= self._limits_s:  # `docker update`, or the resize of a pod, changes the limit of a running process
            self._limits_s = now_s + SURVEY_EVERY_S
            self._read_limits(sizes)
        told = self.limit_bytes, self.announced_bytes
        self.limit_bytes = self._setting_bytes or max(1, int(self._allowed_bytes * DEFAULT_SHARE))
        if sizes.resident_bytes < (WARNING_SHARE - HYSTERESIS) * min(self.limit_bytes, self._allowed_bytes):
            self._freed_bytes = 0
            self._freed.forget()
        elif now_s >= self._survey_s:
            self._survey(sizes)
            self._make_room()
        elif self.pressure is not Pressure.FULL and self._level() is Pressure.FULL:
            self._make_room()
        self.announced_bytes = _rounded(self._free_bytes)
        before = self.pressure
        self.pressure = Pressure.FULL if self._awaits_snapshot else self._level()
        if self.pressure is before:
            return (self.limit_bytes, self.announced_bytes) != told
        if self.pressure:
            self._log.event("memory_full" if self.pressure is Pressure.FULL else "memory_low", self.advice)
        else:
            self._log.event("memory_ok")
        return True

    def _measure(self, wanted_bytes: int) -> heap.Sizes:
        """Measure the resident size. Trim the heap first if it has no room for `wanted_bytes`. Raises OSError."""
        self._take(sizes := heap.sizes())
        if wanted_bytes and wanted_bytes > ROOM_SHARE * self._free_bytes:
            heap.MALLOC.trim()
            self._take(sizes := heap.sizes())
            self._read_limits(sizes)
        return sizes

    def can_hold(self, size_bytes: int) -> bool:
        """True if the process can hold `size_bytes` more for a while, and stay below `WARNING_SHARE` of its limit.

        Other processes count too: a state that is larger than the memory may be in a database server on this machine.
        """
        try:
            self._read_limits(heap.sizes())
            self._measure(self._allowed_bytes)
            free_bytes = min(self._free_bytes, heap.available_bytes())
        except OSError:
            return False
        limit_bytes = min(self._setting_bytes or self._allowed_bytes, self._resident_bytes + free_bytes)
        return self._resident_bytes + size_bytes <= WARNING_SHARE * limit_bytes

    def inputs(self, me: PeerId) -> list[FreeMemory | MemoryFull]:
        """Return the inputs that give the engine the result of the last `look`."""
        self._told_bytes = self._free_bytes
        inputs: list[FreeMemory | MemoryFull] = [FreeMemory(self._free_bytes)]
        is_full = self.pressure is Pressure.FULL
        limit_bytes = min(self.limit_bytes, int(DEFAULT_SHARE * self._allowed_bytes))
        if is_full or self._was_full or limit_bytes != self._told_limit_bytes:
            inputs.append(MemoryFull(me, self.advice if is_full else "", limit_bytes))
        self._told_limit_bytes = limit_bytes
        self._was_full = is_full
        return inputs

    @property
    def _free_bytes(self) -> int:
        """The memory that the system would still give this process.

        `limits.memory_bytes` is ignored, since a full replica must still serve pops. Gaps between small objects do not
        count as free, since a long reply or a large table cannot use them.
        """
        return max(0, self._allowed_bytes - self._resident_bytes)

    def _read_limits(self, sizes: heap.Sizes) -> None:
        self._allowed_bytes, self._source = heap.allowed(sizes)

    def _take(self, sizes: heap.Sizes) -> None:
        # Freed memory that went back to the kernel must not be subtracted twice.
        self._freed_bytes = max(0, self._freed_bytes - max(0, self._resident_bytes - sizes.resident_bytes))
        self._resident_bytes = sizes.resident_bytes

    def _make_room(self) -> None:
        """Count the memory that clients hold. At the limit, first drop their scripts and then close connections."""
        if self.clients is None:
            return
        keep_bytes = int(CLIENTS_SHARE * min(self.limit_bytes, self._allowed_bytes))
        for free in self.clients.drop_scripts, self.clients.shed:
            if self._level() is Pressure.FULL and free(keep_bytes):
                heap.MALLOC.trim()
                with suppress(OSError):
                    self._take(sizes := heap.sizes())
                    self._survey(sizes)
                    self._freed_bytes += self.clients.closing_bytes()
        self._clients_bytes = self.clients.held_bytes()

    def _survey(self, sizes: heap.Sizes) -> None:
        """Measure the reusable memory, and schedule the next survey."""
        began_s = time.thread_time()
        self._freed_bytes = min(sizes.resident_bytes, self._freed.measure(sizes.resident_bytes))
        if self._level() is Pressure.FULL and heap.MALLOC.returned_bytes():
            # `returned_bytes` is too high if threads have started since the first trim, because it counts their stacks.
            # Free pages then count as used, so return them all to the system and measure again.
            heap.MALLOC.trim(0)
            with suppress(OSError):
                self._take(heap.sizes())
        self._survey_s = time.monotonic() + max(SURVEY_EVERY_S, (time.thread_time() - began_s) / SURVEY_SHARE)

    @property
    def _used_bytes(self) -> int:
        return self._resident_bytes - self._freed_bytes

    @property
    def _is_at_ceiling(self) -> bool:
        return self._free_bytes <= CEILING_SHARE * self._allowed_bytes

    def _level(self) -> Pressure:
        share = self._used_bytes / self.limit_bytes
        if self._is_at_ceiling or share >= 1 - HYSTERESIS * (self.pressure is Pressure.FULL):
            return Pressure.FULL
        return Pressure.LOW if share >= WARNING_SHARE - HYSTERESIS * bool(self.pressure) else Pressure.NONE

    @property
    def advice(self) -> str:
        """A message for the operator that says how much memory is in use, and what to do."""
        # Cap the estimate: subscribers share one message, but each of them counts its size.
        clients_mb = min(self._clients_bytes, self._used_bytes) / 1e6
        users = "" if self.clients is None else f", {clients_mb:.0f} MB for clients and the rest for data"
        if self._awaits_snapshot:
            return "the writes during a snapshot did not fit into memory, and wait for the next snapshot: add memory"
        if self._is_at_ceiling:
            return (
                f"{self._resident_bytes / 1e6:.0f} MB of memory are resident{users}, and {self._source} allows "
                f"{self._allowed_bytes / 1e6:.0f} MB: add memory, or delete data and restart the replica"
            )
        limit = "limits.memory_bytes" if self._setting_bytes else f"limits.memory_bytes, derived from {self._source}"
        return (
            f"{self._used_bytes / 1e6:.0f} of {self.limit_bytes / 1e6:.0f} MB of memory are in use ({limit}){users}: "
            "delete data, or raise the limit"
        )

    def status(self) -> dict[str, int | str]:
        """Return the field `memory` of the status."""
        return {
            "used_bytes": self._used_bytes,
            "max_bytes": self.limit_bytes,
            "shortage": int(self.pressure),
            "advice": self.advice if self.pressure else "",
        }


def _rounded(free_bytes: int) -> int:
    """Round down to `PRECISION_BITS`, but not below a page: 0 would mean that the number is unknown."""
    shift = max(free_bytes.bit_length() - PRECISION_BITS, 12)
    return max(free_bytes >> shift, 1) << shift
