"""A virtual cluster in which the clients of one site leave their replica when it fails.

They are a model of the native client (`client/failover.py`). Once a command has waited for `LEAVE_US`, they turn to the
nearest other replica for good, and send their unanswered commands again. From then on each command pays the round trip
to that replica. Its latency counts from the time at which it was first due.
"""

from dataclasses import dataclass
from typing import Any, Final

from epaxos.bench.harness.virtual import SECOND_US, Asked, VirtualBench
from epaxos.client.failover import PROBE_TIMEOUT_S, SUSPECT_S
from epaxos.ids import ReplicaId
from epaxos.topology import Matrix

LEAVE_US: Final = round((SUSPECT_S + PROBE_TIMEOUT_S) * SECOND_US)
"""The least time after which the native client leaves a silent replica."""


@dataclass(kw_only=True)
class _Command:
    """One command of the clients that fail over."""

    key: bytes
    value: bytes | None
    due_us: int
    attempt: Asked | None = None
    """The submission whose reply the client waits for, or None if no replica has the command."""
    way_back_us: int = 0
    """The time that the reply takes from the replica to the client."""

    @property
    def took_us(self) -> int | None:
        if self.attempt is None or self.attempt.answered_us is None:
            return None
        return self.attempt.answered_us + self.way_back_us - self.due_us


class ClientsFailOver(VirtualBench):
    """A `VirtualBench` whose clients at `home` fail over. With None, all clients stay with their replicas."""

    def __init__(self, matrix: Matrix, home: ReplicaId | None, **settings: Any) -> None:
        super().__init__(matrix, **settings)
        self._home = home
        self._refuge: ReplicaId | None = None
        """The replica that the clients have turned to."""
        self._commands: list[_Command] = []
        self._attempts: set[Asked] = set()

    def ask(self, site: ReplicaId, key: bytes, value: bytes | None) -> None:
        """As `VirtualBench.ask`, but a command of the clients at `home` is kept even if their replica is down."""
        if site != self._home:
            super().ask(site, key, value)
            return
        command = _Command(key=key, value=value, due_us=self.now_us)
        self._commands.append(command)
        if self._refuge is None:
            self._attempt(site, command)
            self.after(LEAVE_US, self._leave_unless_answered, site, command)
        else:
            self._send(site, self._refuge, command)

    def others(self) -> list[Asked]:
        """Return the commands of the clients that are not at `home`."""
        return [each for each in self.asked if each not in self._attempts]

    def waits_us(self, from_us: int, until_us: int) -> list[int | None]:
        """Return the latency of each command that was due at `home` in that period, or None if it has no reply."""
        return [each.took_us for each in self._commands if from_us <= each.due_us < until_us]

    def _leave_unless_answered(self, home: ReplicaId, oldest: _Command) -> None:
        if self._refuge is None and oldest.took_us is None:
            self._refuge = self.matrix.index(self.matrix.nearest(self.matrix.sites[home])[0][1])
            for command in self._commands:
                if command.took_us is None:
                    self._send(home, self._refuge, command)

    def _send(self, home: ReplicaId, refuge: ReplicaId, command: _Command) -> None:
        command.attempt, command.way_back_us = None, self.swarm.delay_us[refuge][home]
        self.after(self.swarm.delay_us[home][refuge], self._attempt, refuge, command)

    def _attempt(self, site: ReplicaId, command: _Command) -> None:
        if self.nodes[site].up:
            super().ask(site, command.key, command.value)
            command.attempt = self.asked[-1]
            self._attempts.add(command.attempt)
