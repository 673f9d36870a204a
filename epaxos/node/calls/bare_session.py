"""A session for callers that keep track of their own attempts: `retry_s`, objects, SQLite, and their workers.

Such a caller gives each number to one command, marks every number as done, and never resumes a session. So it needs
none of the rules of `node/calls/session.py`. The attempts at one command may differ in their timestamp and their random
seed, so their stamps have no fingerprint.
"""

from collections.abc import Iterable

from epaxos.command import READ, Command
from epaxos.engine.sessions.stamps import Numbers, SessionId, Stamp, stamped, stamped_read
from epaxos.machines.opaque import opaque_command
from epaxos.node.calls.session import Submitter


class BareSession:
    """Stamps the commands of an open session."""

    def __init__(self, dispatcher: Submitter, id_: SessionId, low_watermark: int = 0) -> None:
        self.id = id_
        self.numbers = Numbers(low_watermark)
        self._dispatcher = dispatcher

    async def propose(self, command: bytes, *, writes: Iterable[bytes], number: int) -> bytes:
        """Make one attempt, as `Replica.propose`. After Rejected, an earlier attempt may still take effect."""
        return await self._dispatcher.ask(self.stamp(opaque_command(command, writes=writes), number))

    def stamp(self, command: Command, number: int) -> Command:
        """Return a copy of an opaque command, under a number of this session."""
        stamp = Stamp(self.id, number, min(self.numbers.low_watermark, number - 1))
        if command[0].flags & READ:  # written keys come first, so this command writes no key
            return stamped_read(command, stamp)
        return stamped(command, stamp)
