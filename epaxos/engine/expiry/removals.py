"""Active expiry: proposes the removal of expired keys that no command has touched since they expired.

Expired keys are invisible already, so this only frees memory. `Engine._submit_own` queues each removal as a logged
command, so all replicas remove the same keys at the same point of the order. Say that each replica removed keys by its
own clock instead, and a client sends `PERSIST k` just before k expires. A executes it in time, and keeps k for ever. B
executes it a moment later, and has removed k already.
"""

from typing import Final

from epaxos.command import Command
from epaxos.engine.alarms import Sleeper
from epaxos.engine.submission import Submit
from epaxos.errors import Rejected, Unknown
from epaxos.ids import ReplicaId
from epaxos.machines.interface import Expiry
from epaxos.packing import pack_commands
from epaxos.protocols.interface import NEVER

LOOK_US: Final = 1_000_000
"""The time between two searches for expired keys, while some key has an expiry time."""
AGAIN_US: Final = 20_000
"""The shortest time between two removals.

Each removal holds up other commands. So if many keys have expired, they are removed in steps with pauses between.
"""
WAIT_US: Final = 60_000_000
"""The deadline of a removal, counted from its submission. After it, the keys may be proposed again."""
UNDER_WAY_MAX: Final = 8
"""The most removals that may wait for their outcome at once.

If only one could, a long round trip would limit the rate of removal. Without a bound, removals would pile up while no
quorum answers.
"""


class ActiveExpiry(Sleeper):
    """Asks the state machine for expired keys, and paces the commands that remove them."""

    def __init__(self, *, secret: bytes, expiry: Expiry, most_bytes: int) -> None:
        """`most_bytes` limits the size of one command that removes keys."""
        self.wake_us = 0
        """The time at which to call `step` next, or NEVER."""
        self._me: ReplicaId | None = None
        self._n = 0
        self._secret = secret
        self._expiry = expiry
        self._most_bytes = most_bytes
        self._under_way: set[bytes] = set()
        """The keys whose removal has no outcome yet."""
        self._removals = 0
        """The number of removals without an outcome."""
        self._again_us = 0
        """The earliest time of the next removal."""

    def enter(self, lane: ReplicaId | None, n: int) -> None:
        """Begin an epoch of `n` voters, of which this one is number `lane`. A learner has no lane, and cannot propose.

        The machine shares the expired keys out by lane, so that not every voter proposes the same removal.
        """
        self._me = lane
        self._n = n

    def follow(self, now_us: int) -> None:
        """Resume a stopped search for expired keys, if the commands that just executed gave a key an expiry time.

        While a removal is under way, only `ended` resumes the search. Resuming it here could exceed `UNDER_WAY_MAX`.
        """
        if self.wake_us == NEVER and self._removals == 0 and self._expiry.has_expires():
            self.wake_us = now_us + LOOK_US

    def step(self, now_us: int, time_ms: int) -> Submit | None:
        """Return the next removal, if one is due. `time_ms` is the cluster time, or 0 while that is unknown."""
        self.wake_us = now_us + LOOK_US if self._expiry.has_expires() else NEVER
        command = None
        if time_ms and self._me is not None:
            command = self._expiry.removal(time_ms, self._me, self._n, self._most_bytes, self._under_way)
        if command is None:
            return None
        self._removals += 1
        self._again_us = now_us + AGAIN_US
        self.wake_us = self._again_us if self._removals < UNDER_WAY_MAX else NEVER
        self._under_way.update(entry.key for entry in command)
        return Submit(_Removal(self, command), 0, pack_commands(self._secret, [command]), 1, now_us + WAIT_US)

    def ended(self, command: Command, rest_us: int) -> None:
        """Record that a removal has its outcome, and delay the next one by `rest_us`."""
        self._removals -= 1
        self._under_way.difference_update(entry.key for entry in command)
        self.wake_us = self._again_us + rest_us


class _Removal:
    """The `Waiter` of one removal."""

    def __init__(self, active_expiry: ActiveExpiry, command: Command) -> None:
        self._active_expiry = active_expiry
        self._command = command

    def reply(self, first: int, count: int, data: bytes) -> None:
        """As `Waiter.reply`."""
        self._active_expiry.ended(self._command, 0)

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """As `Waiter.fail`. A later search proposes the keys again.

        The search pauses first, since the cause of the failure may last.
        """
        self._active_expiry.ended(self._command, LOOK_US)
