"""The task beside a replicated object that has its state compared, and logs the warnings of its machine.

Replicas compare their states at checkpoints, and the engine proposes one only after `limits.checkpoint_bytes` of log.
A quiet cluster could stay diverged for months, so this task proposes one whenever calls have run since the last. Reads
count, since a faulty one changes the state. The checkpoint also shows whether the state can still be saved.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final, cast

import trio

from epaxos.embedding.machine import OVERFLOW_EVENT, ObjectMachine
from epaxos.embedding.values import VALUES_SINCE
from epaxos.engine.epochs.position import PACKED_CHECKPOINT
from epaxos.errors import Rejected, Unknown
from epaxos.membership.role import VOTER
from epaxos.replica import Replica
from epaxos.runtime.clock import next_tick

LOOK_S: Final = 1.0
COMPARE_S: Final = 20.0
"""The time between two checkpoints while calls run."""
STAGGER_S: Final = 2.0
"""A voter waits this much longer for each one before it, so that usually only one proposes."""
BYTES_PER_S: Final = 2_000_000
"""The average rate of snapshots is at most this. A state above 40 MB is compared less often."""
REPEAT_S: Final = 60.0
"""The time before a warning about the same method is logged again."""


class Supervision:
    """Looks at one replica of an object every second, through all of its incarnations."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._logged_s: dict[tuple[str, str], float] = {}
        self._checkpoint = 0
        self._checkpoint_s = trio.current_time()
        """The time of the last checkpoint or attempt at one, or of the start."""
        self._compared: tuple[int, int] | None = None
        """The incarnation and its number of commands before the last checkpoint. A state that was loaded is new."""
        self._seen: tuple[int, int] | None = None
        """The incarnation and its number of commands at the last look."""
        self._is_urgent = False
        """True if a write has overflowed the stack since the last attempt at a checkpoint."""
        self._has_logged_version = False

    async def run(self) -> None:
        """Look until cancelled."""
        try:
            while True:
                self._log_warnings()
                with suppress(Rejected, Unknown):  # the replica is loading a snapshot, or has lost its quorum
                    if self._is_due(self._replica.status()):
                        self._checkpoint_s, self._is_urgent = trio.current_time(), False
                        self._log_version()
                        await self._replica.dispatcher.ask_packed(PACKED_CHECKPOINT)
                await next_tick(LOOK_S)
        finally:
            self._log_warnings()

    @property
    def _machine(self) -> ObjectMachine:
        return cast(ObjectMachine, self._replica.machine)

    def _log_warnings(self) -> None:
        try:
            warnings, now_s = self._machine.warnings, trio.current_time()
        except Rejected:  # the replica is loading a snapshot
            return
        for subject, text in warnings.items():
            self._is_urgent |= subject[0] == OVERFLOW_EVENT
            if subject not in self._logged_s or now_s >= self._logged_s[subject] + REPEAT_S:
                self._logged_s[subject] = now_s
                self._replica.events.event(subject[0], text)
        warnings.clear()

    def _log_version(self) -> None:
        """Warn once if the cluster has served for a while below the version that guards the data of an object."""
        if not self._has_logged_version and (version := self._replica.cluster_version) < VALUES_SINCE:
            self._has_logged_version = True
            self._replica.events.event(
                "object_unguarded",
                f"at cluster version {version}, replicas may not find that they have diverged, and a change of the "
                "class may change the meaning of its data: start every voter once, or run `epaxos finish-upgrade`, "
                "with `--without NAME` for one that stays down",
            )

    def _is_due(self, status: dict[str, Any]) -> bool:
        before, self._seen = self._seen, (status["incarnation"], self._machine.commands)
        if status["checkpoints"]["executed"] != self._checkpoint:
            self._checkpoint, self._checkpoint_s = status["checkpoints"]["executed"], trio.current_time()
            self._compared = before
        voters = [name for name, _ in status["voters"]]
        if self._seen == self._compared or status["role"] != VOTER or not status["quorum"]:
            return False
        wait_s = max(0 if self._is_urgent else COMPARE_S, status["checkpoints"]["snapshot_bytes"] / BYTES_PER_S)
        rank = voters.index(status["name"]) if status["name"] in voters else 0
        return trio.current_time() >= self._checkpoint_s + wait_s + rank * STAGGER_S
