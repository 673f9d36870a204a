"""One command of a client, with its outcome and its place in real time."""

import itertools
import math
from typing import Any, Final

import trio

from epaxos.client import ResponseError, Word
from epaxos.client.link import to_bytes
from epaxos.errors import EpaxosError, Rejected
from tests.search.operations.ledger import Violation

Words = tuple[Word, ...]

NEVER: Final = 1 << 62
"""The tick at which a command without a reply ends."""
_TICKS: Final = itertools.count(step=2)


def tick() -> int:
    """Return an even number that is larger than all before. It orders the events of one virtual moment."""
    return next(_TICKS)


class Call:
    """A command that is done, that has failed without an effect, or whose outcome is unknown."""

    def __init__(self, user: str, words: Words) -> None:
        self.user = user
        self.words = words
        self.is_done = False
        self.has_failed = False
        self.reply: Any = None
        self.error: EpaxosError | None = None
        self.begun = tick()
        self.ended = NEVER
        self.begun_s = trio.current_time()
        self.ended_s = math.inf
        """The time of its reply or its error."""
        self.is_given_up = False
        """True if its task has stopped waiting, while other tasks of the same user may go on."""

    def settle(self, reply: Any) -> None:
        """Take the reply or the error. Raises Violation for an error that blames the command: all are valid."""
        self.ended_s = trio.current_time()
        if not isinstance(reply, EpaxosError):
            self.is_done = True
            self.reply = reply
            self.ended = tick()
            return
        self.error = reply
        if isinstance(reply, ResponseError) and reply.code != "EXECABORT":
            raise Violation(f"a valid command gets an error: {self}")
        is_rejected = isinstance(reply, Rejected) and not reply.may_have_applied
        self.has_failed = is_rejected or isinstance(reply, ResponseError)

    def fail_if_empty(self) -> None:
        """Count a conditional write as failed if its reply is nil or 0."""
        if self.is_done and not self.reply:
            self.is_done = False
            self.has_failed = True

    @property
    def is_unknown(self) -> bool:
        """True if it may take effect, or have taken it."""
        return not (self.is_done or self.has_failed)

    def precedes(self, other: Call) -> bool:
        """True if it had its reply before the other was issued."""
        return self.ended < other.begun

    def __repr__(self) -> str:
        words = b" ".join(to_bytes(word)[:20] for word in self.words[:9]).decode().replace("\n", " ")
        outcome = str(self.reply)[-60:] if self.is_done else self.error or ("failed" if self.has_failed else "unknown")
        return f"[{self.user}, {self.begun_s:.3f} to {self.ended_s:.3f}: {words} -> {outcome}]"
