"""Leases, by which a replica retains data for peers that catch up: the snapshot that they fetch, and the log after it.

`Checkpoints` has one `Leases` for each of the two. A lease is held in memory only, and expires unless it is renewed, so
a dead peer cannot hold back compaction.
"""

from __future__ import annotations

from typing import Final

from epaxos.ids import PeerId

LEASE_US: Final = 60_000_000
"""A lease ends after this time without a renewal."""


class Leases:
    """The leased checkpoint of each peer. A peer has at most one."""

    def __init__(self) -> None:
        self._held: dict[PeerId, tuple[int, int]] = {}
        """Peer -> (checkpoint, expiry time)."""

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self._held

    def grant(self, peer: PeerId, number: int, now_us: int, lasts_us: int = LEASE_US) -> None:
        """Begin or renew the lease of `peer`."""
        self._held[peer] = number, now_us + lasts_us

    def advance(self, peer: PeerId, number: int) -> None:
        """Move the lease of `peer` forward to a checkpoint, if it has one."""
        if peer in self._held:
            held, until_us = self._held[peer]
            self._held[peer] = max(held, number), until_us

    def release(self, peer: PeerId, number: int) -> None:
        """End the lease of `peer` if it is for this checkpoint or an earlier one."""
        if peer in self._held and self._held[peer][0] <= number:
            del self._held[peer]

    def expire(self, now_us: int) -> None:
        """End the leases that were not renewed."""
        self._held = {peer: lease for peer, lease in self._held.items() if lease[1] > now_us}

    def numbers(self) -> list[int]:
        """Return the leased checkpoints."""
        return [number for number, _ in self._held.values()]
