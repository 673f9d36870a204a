"""The undo of `epaxos reset-state`. A reset deletes no snapshot, so the replica can start from its own again.

`cli/reset_state.py` writes the records while the replica is stopped. The undo is refused if the discarded state had
diverged, or if its snapshots are not certainly intact.
"""

from __future__ import annotations

from epaxos.engine.snapshot.store import CONDITION, Condition, Snapshots
from epaxos.engine.snapshot.verdicts import Comparison
from epaxos.errors import ConfigError
from epaxos.protocols.interface import LogView
from epaxos.storage.interface import WriteBatch


def undo_records(log: LogView) -> WriteBatch:
    """Return the write that gives a stopped replica its discarded state back. Raises ConfigError if that is unsound."""
    snapshots = Snapshots(log, 1)
    remedy = "Undo the reset of another replica, or run `epaxos recover` on all directories"
    if snapshots.condition is not Condition.RESET:
        raise ConfigError("there is no reset to undo: the state was never discarded, or a fetched one has replaced it")
    if any(snapshots.verdict(head).comparison is Comparison.OUTVOTED for head in snapshots.heads):
        raise ConfigError(f"the discarded state had diverged from that of a majority. {remedy}")
    if not all(map(snapshots.is_intact, snapshots.heads)):
        raise ConfigError(f"a fetch has begun to overwrite the discarded snapshot, or it has no checksum. {remedy}")
    return WriteBatch(puts=(), drops=(CONDITION,), write_seq=1)
