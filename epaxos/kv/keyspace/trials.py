"""What this replica has seen of each script: whether its recent calls ended within its limits, and what it needed.

Only admission reads this. It differs between replicas, so no result of a command may depend on it.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from epaxos.kv.keyspace.budget import REPLY_COPIES, SCRIPT_BYTES, SHORT_BYTES
from epaxos.machines.interface import MEASURED_BYTES, Risk

SCRIPTS_MAX: Final = 1_000
"""The most scripts that are remembered. Those that have not run for longest become unproven again."""
RECENT_MS: Final = 10_000
"""A script is judged by its worst call for this long. Otherwise the next small call of any client would prove it again,
and the retry of a large call would never get the allowance of a trial."""
ESTIMATE_BYTES_MAX: Final = MEASURED_BYTES // 2
"""A script that has needed more stays unproven. With a larger estimate it could be refused for lack of memory, and then
no smaller call would ever lower that estimate."""


class _Call(NamedTuple):
    """The worse of two calls is the greater."""

    risk: Risk
    needed_bytes: int
    time_ms: int


_UNKNOWN: Final = _Call(Risk.UNPROVEN, SHORT_BYTES, 0)


class Trials:
    """The worst recent call of each script. A *proven* script has lately reached no limit, and needs little memory."""

    def __init__(self) -> None:
        self._worst: dict[int, _Call] = {}
        """By the hash of the source, since a thousand sources could take 64 MB. The latest script is last."""
        self._has_waste = False

    def risk(self, source: bytes | None) -> Risk:
        """Return the risk of the next call of a script. None stands for one that is not stored."""
        return self._worst.get(hash(source), _UNKNOWN).risk

    def estimate_bytes(self, source: bytes | None) -> int:
        """Return the memory that the next call of a script is likely to leave in use."""
        return self._worst.get(hash(source), _UNKNOWN).needed_bytes

    def prove(self, source: bytes, kept_bytes: int, reply_bytes: int, now_ms: int, *, can_loop: bool) -> None:
        """Take note of a call that has reached no limit. A long reply alone does not make a script unproven."""
        needed_bytes = min(max(kept_bytes, SCRIPT_BYTES) + REPLY_COPIES * reply_bytes, ESTIMATE_BYTES_MAX)
        risk = Risk.UNPROVEN if kept_bytes >= ESTIMATE_BYTES_MAX else Risk.LOOPING if can_loop else Risk.PROVEN
        self._note(source, _Call(risk, needed_bytes, now_ms))

    def disprove(self, source: bytes, now_ms: int, *, is_waste: bool) -> None:
        """Take note of a call that was undone at a limit. It `is_waste` if it ran for long."""
        self._note(source, _UNKNOWN._replace(time_ms=now_ms))
        self._has_waste |= is_waste

    def _note(self, source: bytes, call: _Call) -> None:
        worst = self._worst.pop(hash(source), call)
        is_recent = abs(call.time_ms - worst.time_ms) < RECENT_MS  # batches execute out of order, and clocks go back
        self._worst[hash(source)] = max(worst, call) if is_recent else call
        if len(self._worst) > SCRIPTS_MAX:
            del self._worst[next(iter(self._worst))]

    def take_waste(self) -> bool:
        """See `BatchMachine.take_waste`."""
        has_waste = self._has_waste
        self._has_waste = False
        return has_waste
