"""One wall clock for a Redis server and a replica, which only the test moves.

A small library (`redis_clock.c`) puts it in the place of the system's. libfaketime cannot: the allocator of Redis asks
for the time before that library is ready.
"""

import mmap
import subprocess
from pathlib import Path
from random import Random
from typing import Final

_SOURCE: Final = Path(__file__).with_suffix(".c")
_START_MS: Final = 2_000_000_000_000
_STEPS_MS: Final = (0, 0, 1, 2, 10, 499, 500, 501, 1_000, 1_500, 3_000, 20_000)


class SharedClock:
    """It stands still between two steps. Needs a C compiler."""

    def __init__(self, directory: Path) -> None:
        library, file = directory / "clock.so", directory / "clock"
        subprocess.run(["cc", "-O1", "-shared", "-fPIC", "-o", library, _SOURCE], check=True)
        file.write_bytes(bytes(8))
        with file.open("r+b") as opened:
            self._page = memoryview(mmap.mmap(opened.fileno(), 8)).cast("q")
        self._rng = Random(1)
        self._page[0] = _START_MS
        self.command = ("env", f"LD_PRELOAD={library}", f"TEST_CLOCK={file}")
        """What runs a program, given by its words, with this clock."""

    @property
    def now_ms(self) -> int:
        """Its time, since 1970."""
        return self._page[0]

    def step(self) -> None:
        """Let some time pass, or none."""
        self._page[0] += self._rng.choice(_STEPS_MS)
