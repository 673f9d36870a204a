"""The replies that a connection waits for."""

from collections.abc import Callable
from typing import ClassVar, Protocol as Interface

from epaxos.engine.batching.slices import SizeChecked
from epaxos.engine.submission import Waiter
from epaxos.errors import Rejected, Unknown
from epaxos.kv import replies


class Outlet(Interface):
    """The connection that sends the replies."""

    def replied(self, pending: Pending, commands: int, size: int) -> None:
        """Take note that `pending` has the replies to this many more commands."""

    def failed(self, error: Rejected | Unknown, commands: int, *, in_session: bool = False) -> bytes:
        """Take note that this many commands have an error in the place of a result. Return their replies."""

    def may_apply_later(self) -> None:
        """Take note that a command may take effect after all replies are sent."""


class Canceller(Interface):
    """The part of the replica that drops commands."""

    def cancel(self, waiter: Waiter) -> None:
        """See `submission.Cancel`."""


class Pending(SizeChecked):
    """The `Waiter` of a packed buffer: it gathers the replies to consecutive commands of a connection."""

    __slots__ = ("_connection", "_dialect", "_parts", "_taken", "commands", "pushed", "unanswered")

    says_state: ClassVar[bool] = True
    """True if a reply may tell the state of keys. No later message is sent before it: that could be about a change of
    these keys."""

    def __init__(self, connection: Outlet, commands: int, dialect: int) -> None:
        self.commands = commands
        self.unanswered = commands
        self._connection = connection
        self._dialect = dialect
        self._parts: dict[int, tuple[int, bytes]] = {}
        self._taken = 0
        self.pushed: list[bytes] = []
        """The messages to send after the last reply."""

    def reply(self, first: int, count: int, data: bytes) -> None:
        """See `submission.Waiter`."""
        self.settle(first, count, replies.to_resp3(data) if self._dialect == 3 else data)

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """See `submission.Waiter`."""
        if isinstance(error, Unknown):
            self._connection.may_apply_later()
        self.settle(first, count, self._connection.failed(error, count))

    def settle(self, first: int, count: int, data: bytes) -> None:
        """Take the replies to these commands."""
        assert count > 0 and first + count <= self.commands, (first, count, self.commands)
        assert first >= self._taken and first not in self._parts, (first, self._taken)
        self._parts[first] = (count, data)
        self.unanswered -= count
        self._connection.replied(self, count, len(data))

    def take(self, parts: list[bytes]) -> int:
        """Add the new replies up to the first missing one to `parts`. Return the number of their commands."""
        taken = self._taken
        while part := self._parts.pop(self._taken, None):
            self._taken += part[0]
            parts.append(part[1])
        if not self.unanswered:
            parts += self.pushed
        return self._taken - taken

    def drop(self) -> None:
        """Take note that the connection has ended, and no reply is wanted."""

    def leave(self, dispatcher: Canceller) -> None:
        """Cancel the commands without a reply: the client has gone."""
        if self.unanswered:
            self.drop()
            dispatcher.cancel(self)


class Afterwards(Pending):
    """Stands among the pending replies, and calls `then` once those before it are there, or the client has gone.

    The argument of `then` is True in the second case.
    """

    __slots__ = ("_then",)

    says_state: ClassVar[bool] = False

    def __init__(self, connection: Outlet, then: Callable[[bool], None]) -> None:
        super().__init__(connection, 0, 0)
        self._then = then

    def take(self, parts: list[bytes]) -> int:
        """See `Pending.take`."""
        self._then(False)
        return 0

    def leave(self, dispatcher: Canceller) -> None:
        """See `Pending.leave`."""
        self._then(True)
