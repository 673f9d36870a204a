"""A session for callers that keep track of their own attempts: `retry_s`, objects, SQLite, and their workers.

Such a caller gives each number to one command, marks every number as done, and never resumes a session. So it needs
none of the rules of `node/calls/session.py`. The attempts at one command may differ in their timestamp and their random
seed, so their stamps have no fingerprint.
"""

from collections.abc import Iterable

from epaxos.command import READ, Command
from epaxos.engine.sessions.stamps import Numbers, SessionId, Stamp, stamped, stamped_read
from epaxos.machines.opaque import NO_QUERY, opaque_command, opaque_query
from epaxos.node.calls.session import Opener, Submitter
from epaxos.packing import pack_commands


def send_receipt(opener: Opener, stamp: Stamp) -> None:
    """Send a *receipt*: a numbered query that no machine sees, whose stamp raises the session's low watermark.

    An idle caller sends one after a long result, which every replica would otherwise hold until its next command.
    """
    query = opaque_query(NO_QUERY, reads=[NO_QUERY])
    receipt = stamped(query, stamp) if stamp.fifo else stamped_read(query, stamp)
    opener.post_packed(pack_commands(opener.secret, [receipt]))


class BareSession:
    """Stamps the commands of an open session."""

    def __init__(self, dispatcher: Submitter, id_: SessionId, low_watermark: int = 0) -> None:
        self.id = id_
        self.numbers = Numbers(low_watermark)
        self.owes_receipt = False
        """True if a long result has arrived since the last receipt."""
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
