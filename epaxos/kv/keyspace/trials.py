"""What this replica has seen of each script: whether its recent calls ended within its limits, and what it needed.

Only admission reads this. It differs between replicas, so no result of a command may depend on it.
"""

from __future__ import annotations

from typing import Final

from epaxos.kv.keyspace.budget import REPLY_COPIES, SCRIPT_BYTES, SHORT_BYTES

SCRIPTS_MAX: Final = 1_000
"""The most scripts that are remembered. Those that have not run for longest become unproven again."""
FADING: Final = 16
"""Each smaller call lowers the estimate of a script by 1/FADING."""
PROBATION_MS: Final = 10_000
"""A script stays unproven for this long after a call was undone. Otherwise the next small call of any client would
prove it again, and the retry of a large call would never get the allowance of a trial."""
ESTIMATE_BYTES_MAX: Final = 1 << 19
"""A script that has needed more stays unproven. With a larger estimate it could be refused for lack of memory, and then
no smaller call would ever lower that estimate."""


class Trials:
    """The *proven* scripts: those that have lately reached no limit here, and need little memory."""

    def __init__(self) -> None:
        self._needed_bytes: dict[int, int] = {}
        """By the hash of the source, since a thousand sources could take 64 MB. The latest call is last."""
        self._undone_ms: dict[int, int] = {}
        """Likewise for the scripts on probation: the time of the call that was undone."""
        self._has_waste = False

    def is_proven(self, source: bytes | None) -> bool:
        """True if a script is proven. None stands for one that is not stored."""
        return self._needed_bytes.get(hash(source), ESTIMATE_BYTES_MAX) < ESTIMATE_BYTES_MAX

    def estimate_bytes(self, source: bytes | None) -> int:
        """Return the memory that the next call of a script is likely to leave in use."""
        return min(self._needed_bytes.get(hash(source), SHORT_BYTES), ESTIMATE_BYTES_MAX)

    def prove(self, source: bytes, kept_bytes: int, reply_bytes: int, now_ms: int) -> None:
        """Take note of a call that has reached no limit. A long reply alone does not make a script unproven."""
        if (undone_ms := self._undone_ms.get(hash(source))) is not None:
            if abs(now_ms - undone_ms) < PROBATION_MS:  # batches execute out of order, and clocks are set back
                return
            del self._undone_ms[hash(source)]
        needed_bytes = max(kept_bytes, SCRIPT_BYTES) + min(REPLY_COPIES * reply_bytes, ESTIMATE_BYTES_MAX // 2)
        before_bytes = self._needed_bytes.pop(hash(source), 0)
        self._needed_bytes[hash(source)] = max(needed_bytes, before_bytes - before_bytes // FADING)
        _trim(self._needed_bytes)

    def disprove(self, source: bytes, now_ms: int, *, is_waste: bool) -> None:
        """Take note of a call that was undone at a limit. It `is_waste` if it ran for long."""
        self._needed_bytes.pop(hash(source), None)
        self._undone_ms[hash(source)] = now_ms
        _trim(self._undone_ms)
        self._has_waste |= is_waste

    def take_waste(self) -> bool:
        """See `BatchMachine.take_waste`."""
        has_waste = self._has_waste
        self._has_waste = False
        return has_waste


def _trim(by_script: dict[int, int]) -> None:
    if len(by_script) > SCRIPTS_MAX:
        del by_script[next(iter(by_script))]
