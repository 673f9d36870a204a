"""The commands of one connection on one key take effect in the order of their submission, reads included."""

from collections import defaultdict
from itertools import combinations
from typing import NamedTuple

from epaxos.command import Command, writing
from epaxos.ids import Frontier
from epaxos.testing.checkers.record import EVERYTHING, Call, Incarnation, Outcome, Record, touches
from epaxos.testing.invariants.base import FinalState, Invariant

_AWAITED = (Outcome.OPEN, Outcome.DONE)


class _Read(NamedTuple):
    """A read that was answered."""

    rank: float
    """Its place among the calls of the run."""
    command: Command
    state: list[Command]
    """The commands that its replica had applied when it read."""

    def __str__(self) -> str:
        return f"the read of {b' '.join(entry.key for entry in self.command)!r} at call {self.rank}"


class StreamOrder(Invariant):
    """This includes a first command that became a NOP and was proposed again (S43), and reads outside the log."""

    name = "stream_order"
    reason = "A Redis client that pipelines SET k 1, SET k 2 must find 2, and GET k, GET k must never give 2, then 1."

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._reads: dict[tuple[Incarnation, int], list[_Read]] = defaultdict(list)
        self._asked: dict[tuple[Incarnation, int], list[Call]] = defaultdict(list)

    def asked(self, call: Call) -> None:
        self._asked[call.incarnation, call.connection_id].append(call)

    def read_stale(self, read: Call) -> None:
        state = [each for applied in self.record.logs[read.incarnation] for each in applied.commands]
        self._reads[read.incarnation, read.connection_id].append(_Read(read.number - 0.5, read.form.command, state))
        for call in self._asked[read.incarnation, read.connection_id]:
            if not call.form.pure and _conflict(call.form.command, read.form.command):
                is_seen, is_earlier = call.form.command in state, call.number < read.number
                if is_seen > is_earlier or (is_earlier and not is_seen and call.outcome in _AWAITED):
                    raise self.no(f"{call} and a stale read of its stream took effect in the opposite order")

    def replied(self, call: Call, executed: Frontier) -> None:
        if call.form.pure:
            command, log = call.form.command, self.record.logs[call.incarnation]
            state = [each for applied in log for each in applied.commands]
            for at, each in enumerate(log[-1].commands if log else ()):
                if each in (command, writing(command)):  # a logged read is answered as its batch executes
                    del state[at - len(log[-1].commands) :]
            self._reads[call.incarnation, call.connection_id].append(_Read(call.number, command, state))

    def finished(self, final: FinalState) -> None:
        self._judge_logged()
        for (incarnation, connection_id), reads in self._reads.items():
            for earlier, later in combinations(sorted(reads, key=lambda read: read.rank), 2):
                shared = _shared(earlier.command, later.command)
                for command in earlier.state[len(later.state) :]:
                    if any(writes and _meet(key, each) for key, writes in touches(command) for each in shared):
                        raise self.no(
                            f"{incarnation}, stream {connection_id}: {earlier} saw {command}, and {later} did not"
                        )

    def _judge_logged(self) -> None:
        connections: dict[int, list[Call]] = defaultdict(list)
        for call in self.record.calls:
            connections[call.connection_id].append(call)
        for replica, log in self.record.newest().items():
            places: dict[Command, int] = {}
            for applied in log:
                for command in applied.commands:
                    places[command] = len(places)
            for connection_id, calls in connections.items():
                executed = [(places[call.form.command], call) for call in calls if call.form.command in places]
                for (place, earlier), (later_place, later) in combinations(executed, 2):
                    if place > later_place and _conflict(earlier.form.command, later.form.command):
                        raise self.no(f"replica {replica}, stream {connection_id}: {later} executed before {earlier}")


def _conflict(a: Command, b: Command) -> bool:
    return any(_meet(x.key, y.key) and (x.writes or y.writes) for x in touches(a) for y in touches(b))


def _shared(a: Command, b: Command) -> list[bytes]:
    """Return the keys that both commands touch."""
    return [y.key if x.key == EVERYTHING else x.key for x in touches(a) for y in touches(b) if _meet(x.key, y.key)]


def _meet(a: bytes, b: bytes) -> bool:
    return a == b or EVERYTHING in (a, b)
