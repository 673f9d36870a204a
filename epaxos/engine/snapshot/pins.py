"""Pins, by which a replica retains data for backups and for peers that catch up: a snapshot, and the log after it.

Say that C needs ten minutes to fetch the snapshot of checkpoint 7 from A, while A takes a checkpoint every minute.
Without pins, A would delete that snapshot and the log after it, and C would start over for ever.

`Retention` has one `Pins` for snapshots, and one for the log. A pin is held in memory only, and expires unless it is
renewed, so a dead peer cannot hold back compaction.
"""

from typing import Final

from epaxos.ids import PeerId

PIN_US: Final = 60_000_000
"""A pin ends after this time without a renewal."""


class Pins:
    """The pinned checkpoint of each peer. A peer has at most one."""

    def __init__(self) -> None:
        self._held: dict[PeerId, tuple[int, int]] = {}
        """Peer -> (checkpoint, expiry time)."""

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self._held

    def hold(self, peer: PeerId, number: int, now_us: int, lasts_us: int = PIN_US) -> None:
        """Begin or renew the pin of `peer`."""
        self._held[peer] = number, now_us + lasts_us

    def advance(self, peer: PeerId, number: int) -> None:
        """Move the pin of `peer`, if it has one, forward to a checkpoint that it has reached.

        The pin's expiry time stays as it is.
        """
        if peer in self._held:
            held, until_us = self._held[peer]
            self._held[peer] = max(held, number), until_us

    def release(self, peer: PeerId, number: int) -> None:
        """End the pin of `peer` if it is for checkpoint `number` or an earlier one. A later pin is still in use."""
        if peer in self._held and self._held[peer][0] <= number:
            del self._held[peer]

    def expire(self, now_us: int) -> None:
        """End the pins that were not renewed."""
        self._held = {peer: pin for peer, pin in self._held.items() if pin[1] > now_us}

    def numbers(self) -> list[int]:
        """Return the pinned checkpoints."""
        return [number for number, _ in self._held.values()]
