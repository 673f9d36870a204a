"""The guesses that programs of earlier releases rely on. A new program passes `number`, and needs none of them.

Those programs retry without `number`: they repeat a rejected call, or resume a session and send its commands again in
their old order. So the session has to guess whether such a call is a retry or a new command. Pure.
"""

from __future__ import annotations

from collections.abc import Callable

from epaxos.command import Command
from epaxos.sessions.stamps import CopyOf
from epaxos.sessions.window import Window


class ReleasedPrograms:
    """Guesses for one `Session` what its calls without `number` mean."""

    def __init__(self, window: Window) -> None:
        self._window = window
        self._rejected: dict[int, bytes] = {}
        """The numbers of rejected calls without `number`, each with the hash of its command."""
        self._shown = 0
        """The value of `Session.last` when the program last read it."""
        self._refused_number = 0
        """The last number for which `refuses` has returned True."""
        self._has_moved = False

    @property
    def may_be_resending(self) -> bool:
        """True while the program may be sending the commands of an earlier run again, in their old order.

        That ends when the program passes a `number` of that run, or when one of its commands turns out to be a new one.
        """
        return not self._window.skipped

    @property
    def copy_of(self) -> CopyOf:
        """The rule that says if a call without `number` is a retry, when a command with its number has executed."""
        return CopyOf.SAME if self.may_be_resending else CopyOf.NONE

    def on_last_read(self) -> None:
        """Record that the program has read `Session.last`, and so may have persisted it."""
        self._shown = self._window.highest

    def on_rejected(self, number: int, command_hash: bytes) -> None:
        """Record that a call without `number` was rejected, so that its repetition can get the same number."""
        self._rejected[number] = command_hash

    def forget(self, number: int) -> None:
        """Stop reserving this number for a repeated call: the program has passed it as `number`, or given it up."""
        self._rejected.pop(number, None)

    def forget_all(self) -> None:
        """Forget all rejected calls, so that a repetition of any of them gets a new number."""
        self._rejected.clear()

    def rejected_number(self, command: Command, hash_of: Callable[[Command], bytes]) -> int:
        """If the same command was rejected before, return its old number for reuse. Return 0 if it needs a new one.

        Say that a command is rejected as number 5, and the program repeats it as number 6. Each later command then has
        a number that is one too high. After a resume, the program sends those commands again without that shift, so
        none is recognised as a retry. Therefore the repetition gets number 5 again.

        The exception is a program that has read `Session.last` since the call. It may resume after number 5, or retry
        with `number=5`. Reusing 5 could then apply a command twice, or lose one.
        """
        if not self._rejected:
            return 0
        last = max(self._window.low_watermark, self._window.skipped, self._shown)
        wanted = hash_of(command)
        self._rejected = {number: each for number, each in self._rejected.items() if number > last}
        number = min((number for number, each in self._rejected.items() if each == wanted), default=0)
        self.forget(number)
        return number

    def refuses(self, number: int) -> bool:
        """The window is full. Return True if `take` must refuse this number, instead of releasing older numbers.

        A program may take numbers until it gets `busy`, and only then propose them. If it asks again without having
        proposed any, it has abandoned them.
        """
        if self._window.uses or number == self._refused_number:
            return False
        self._refused_number = number
        return True

    def is_first_move(self) -> bool:
        """Record that a call without `number` moves past the numbers of another program. True only the first time."""
        is_first = not self._has_moved
        self._has_moved = True
        return is_first
