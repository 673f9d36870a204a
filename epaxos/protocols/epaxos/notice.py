"""The notice of a checkpoint: all sites schedule their batches around it, so that it delays them little (L12).

A checkpoint conflicts with every command, so for a moment every key is hot. Say that A proposes one without notice.
Each batch that crosses it takes the slow path. The checkpoint depends on those batches, and all later commands wait
for the checkpoint. Once it has executed at B, the acknowledgements of B name its low watermark (D6), which sends the
batches then in flight down the slow path too.

Scheduling only the checkpoint does not help, since the batches that cross it have left before their sites hear of it.
So A first sends `CheckpointSoon`, and every site schedules its batches until a checkpoint has executed there. A submits
the checkpoint once the earlier batches should be decided.

A waiting checkpoint has no instance and no record. A lost or needless notice costs time, never safety.
"""

from __future__ import annotations

from typing import Final

from epaxos.command import Batch
from epaxos.errors import Rejected
from epaxos.ids import EPOCH
from epaxos.protocols.epaxos.messages import CheckpointSoon
from epaxos.protocols.epaxos.state import State
from epaxos.protocols.interface import NOTHING, Propose, SetTimer, Settle

NOTICE: Final = "notice"
"""The timer at which the waiting checkpoint is submitted."""
WAIT_ROUND_TRIPS: Final = 1.5
"""How long a checkpoint waits, in round trips to the farthest peer: the notice travels there, and that peer's last
immediate batch is decided."""
EXPIRY_ROUND_TRIPS: Final = 6
"""A notice expires after so many round trips to the farthest peer, since its sender may have died."""
BURST_BYTES: Final = 64 << 10
"""A larger batch ends the notice at its site. It may build a queue on a link before any ping shows that, and late
scheduled batches would be recovered and sent again."""


class Notice:
    """Holds this replica's checkpoint back, and knows whether any replica is about to propose a checkpoint."""

    def __init__(self, state: State) -> None:
        self.state = state
        self.waiting: Propose | None = None
        """The checkpoint of which this replica has given notice."""
        self.until_us: int | None = None
        """The monotonic time at which the last notice expires, or None if it has ended."""

    def applies(self, batch: Batch) -> bool:
        """True if a new batch is likely to cross a checkpoint, and gains from being scheduled."""
        if len(batch.data) > BURST_BYTES:
            self.until_us = None
        return self.until_us is not None and self.state.now.mono_us < self.until_us and self._is_calm()

    def _is_calm(self) -> bool:
        """True if all peers are linked and punctual, and no link has a queue.

        A scheduled batch is recovered if one acknowledgement is late, which costs more than the slow path.
        """
        state = self.state
        return not state.peers.queued and all(state.peers.is_well(peer, state.now.mono_us) for peer in state.others)

    def give(self, checkpoint: Propose) -> bool:
        """Tell the peers of a checkpoint, and keep it until the timer fires. Return False if it should not wait."""
        state = self.state
        if self.waiting is not None or state.now.version < CheckpointSoon.since or not self._is_calm():
            return False
        self.waiting = checkpoint
        self.on_notice()
        state.send(state.others, CheckpointSoon(epoch=EPOCH), NOTHING)
        state.effects.append(SetTimer(timer=NOTICE, at_us=self._after_us(WAIT_ROUND_TRIPS)))
        return True

    def on_notice(self) -> None:
        """Record that a checkpoint is about to be proposed."""
        self.until_us = self._after_us(EXPIRY_ROUND_TRIPS)

    def take(self) -> Propose | None:
        """Return the checkpoint whose wait has ended, or None if it was dropped."""
        checkpoint, self.waiting = self.waiting, None
        return checkpoint

    def end(self) -> bool:
        """End the notice, since a checkpoint has executed. Drop a waiting checkpoint, and return True if there was one.

        Under a heavy load, B's checkpoint becomes due while A's waits. Both would have the whole state written.
        """
        self.until_us = None
        if (checkpoint := self.take()) is not None:
            outcome = Rejected("busy", "another checkpoint has just executed")
            self.state.effects.append(Settle(name=checkpoint.batch.name, outcome=outcome))
        return checkpoint is not None

    def _after_us(self, round_trips: float) -> int:
        return self.state.now.mono_us + int(round_trips * max(self.state.peers.rtt_us))
