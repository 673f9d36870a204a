"""A read that is not logged still has its place: after what any replica has applied, and within its connection."""

from epaxos.command import Command, writing
from epaxos.ids import Frontier
from epaxos.testing.checkers.record import Applied, Call, Incarnation, Record, touches
from epaxos.testing.invariants.base import FinalState, Invariant


class UnloggedReads(Invariant):
    """Judges the writes that the reader's replica has applied, whether or not the reply shows them."""

    name = "unlogged_reads"
    reason = "Another reader may have seen a write that is not acknowledged yet, or its effect on a second key."

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._applied: dict[Command, int] = {}
        """Command -> the number of commands that were applied anywhere before it."""
        self._asked: dict[Call, int] = {}
        self._states: dict[Call, tuple[list[Applied], int]] = {}

    def applied(self, incarnation: Incarnation, applied: Applied) -> None:
        for command in applied.commands:
            self._applied.setdefault(command, len(self._applied))

    def asked(self, call: Call) -> None:
        self._asked[call] = len(self._applied)

    def replied(self, call: Call, executed: Frontier) -> None:
        if call.form.pure and self._applied.keys().isdisjoint((call.form.command, writing(call.form.command))):
            log = self.record.logs[call.incarnation]
            self._states[call] = log, len(log)

    def finished(self, final: FinalState) -> None:
        writers: dict[bytes, list[Call]] = {}
        for call in self.record.calls:
            for key, writes in touches(call.form.command):
                if writes and call.form.command in self._applied:
                    writers.setdefault(key, []).append(call)
        for read, (log, length) in self._states.items():
            seen = {command for applied in log[:length] for command in applied.commands}
            for key, _ in touches(read.form.command):
                for write in writers.get(key, ()):
                    self._judge(read, write, is_seen=write.form.command in seen)

    def _judge(self, read: Call, write: Call, *, is_seen: bool) -> None:
        if not is_seen and self._applied[write.form.command] < self._asked[read]:
            raise self.no(f"{read} lacks {write}, which a replica had applied before")
        if (write.connection_id, write.incarnation) == (read.connection_id, read.incarnation) and is_seen != (
            write.number < read.number
        ):
            raise self.no(f"{read} and {write} of one stream took effect in the opposite order")
