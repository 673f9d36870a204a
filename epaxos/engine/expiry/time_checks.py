"""Guards the TTLs of keys while the cluster time is unknown, and after wrong clocks were corrected.

Until the time is known, batches carry time 0, at which no key has expired. A `GET` would then return a token that
expired an hour ago, and an `RPUSH` would join an expired list and vanish with it. But commands cannot all wait: a
follower that reaches only its leader may never get enough clock readings, and must still serve them.
"""

from collections.abc import Callable
from typing import Final

from epaxos.engine.batching.slices import CommandSlice
from epaxos.engine.freshness import Freshness
from epaxos.engine.output import Output
from epaxos.machines.interface import Expiry
from epaxos.packing import cut_packed

SET_BACK_MS: Final = 1_000
"""A key's time comes from wrong clocks if it is more than this ahead of the cluster time.

Replicas with correct clocks differ by far less. No stored batch depends on this number.
"""


class TimeChecks:
    """Judges commands by the times of their keys in this replica's state."""

    def __init__(
        self, out: Output, expiry: Expiry, freshness: Freshness, latest_ms: Callable[[], int], *, has_clocks: bool
    ) -> None:
        """`has_clocks` is False if the driver passes no `Clock`, so that the time is never known."""
        self._out = out
        self._expiry = expiry
        self._freshness = freshness
        self._latest_ms = latest_ms
        self._has_clocks = has_clocks

    def finds_expired(self, packed: bytes) -> bool:
        """True if one of these commands could find an expired key, by the clocks known so far.

        No key is removed by those clocks. The command waits until the time is known, or a peer has removed the key.
        """
        return self._expiry.finds_expired(packed, self._latest_ms())

    def awaiting_time(self, slice_: CommandSlice) -> bytes:
        """As `Admission._awaiting_time`, for a slice whose operations need no time themselves."""
        if self._may_lack_ttls(slice_.submitted_us):
            return b"\1"
        if not self.finds_expired(slice_.packed):
            return b""
        if not slice_.is_coalesced:  # a pipeline gets its replies in order anyway
            return b"\1"
        return bytes(self.finds_expired(cut_packed(slice_.packed, at, 1)) for at in range(slice_.count))

    def _may_lack_ttls(self, submitted_us: int) -> bool:
        """True while the state may lack a write that was acknowledged before `submitted_us`. Ask again until False.

        Say that C was down when a token got its TTL, and that all replicas start an hour later. C finds no expired key
        in its own state, but a `GET` without a time would find the token once C has caught up.
        """
        if not self._has_clocks:
            return False
        self._freshness.demand(submitted_us, self._out.now)
        return self._freshness.proven_us <= submitted_us

    def is_set_back(self, packed: bytes, time_ms: int) -> bool:
        """True if a batch of these commands needs the flag `SET_BACK`: one of their keys has a time in the future.

        Say that all clocks were a day ahead when k got a TTL, and have been corrected. Without the flag, the time of k
        would stand still for a day, and so would each new TTL of k. Only the proposer can tell corrected clocks from a
        batch that merely executes late.
        """
        return self._expiry.finds_later(packed, time_ms + SET_BACK_MS)
