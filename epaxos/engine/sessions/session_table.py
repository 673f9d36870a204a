"""The session table: which numbers of which session have taken effect, and with what results.

It is replicated state like the machine. Its rules depend only on the commands, and on the order of conflicting
commands, which is the same at every replica. They never depend on a clock or on the local order of execution.

The table keeps the set of a session's executed numbers, not just the highest. If two commands do not conflict, the
higher number may execute first, and the lower one must still take effect (S25).
"""

import hashlib
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import filterfalse
from typing import Final

import cbor2

from epaxos.engine.sessions.long_results import LongResults
from epaxos.engine.sessions.stamps import NOT_KEPT, RESULT_BYTES, WIDE_CALLS, Applied, Ended, Opening, SessionId, Stamp
from epaxos.errors import Rejected, Unknown
from epaxos.machines.object_commands import without_long_outcomes
from epaxos.runtime import cbor
from epaxos.storage.damage import newer

VERSION: Final = 1
PINNED_MAX: Final = 1024
"""The most numbers that are pinned in one session. A further pin replaces the oldest. See `Sessions.pin`."""

Outcome = bytes | Rejected | Unknown
"""The outcome of a command: its result, or why there is none."""


class NumberSet:
    """A set of positive integers, kept as disjoint, non-adjacent intervals in ascending order."""

    def __init__(self, intervals: Iterable[tuple[int, int]] = ()) -> None:
        self._lows: list[int] = []
        self._highs: list[int] = []
        for low, high in intervals:
            self._lows.append(low)
            self._highs.append(high)
        self.last = self._highs[-1] if self._highs else 0
        """The highest number, or 0."""

    def __contains__(self, number: int) -> bool:
        if number > self.last:
            return False
        at = bisect_right(self._lows, number) - 1
        return at >= 0 and number <= self._highs[at]

    def add(self, number: int) -> None:
        """Add a number that is not in the set."""
        if number == self.last + 1 and self._highs:  # most numbers come in order
            self._highs[-1] = self.last = number
            return
        self.last = max(self.last, number)
        lows = self._lows
        highs = self._highs
        at = bisect_right(lows, number)
        joins_left = at > 0 and highs[at - 1] == number - 1
        joins_right = at < len(lows) and lows[at] == number + 1
        if joins_left and joins_right:
            highs[at - 1] = highs[at]
            del lows[at], highs[at]
        elif joins_left:
            highs[at - 1] = number
        elif joins_right:
            lows[at] = number
        else:
            lows.insert(at, number)
            highs.insert(at, number)

    def intervals(self) -> list[tuple[int, int]]:
        """Return both ends of each interval."""
        return list(zip(self._lows, self._highs, strict=True))


@dataclass(slots=True)
class Session:
    """The replicated state of one session."""

    fifo: bool
    executed: NumberSet = field(default_factory=NumberSet)
    low_watermark: int = 0
    """The largest low watermark that any of its commands carried."""
    results: dict[int, bytes] = field(default_factory=dict)
    """The results of the executed numbers above the low watermark, unless they exceed `RESULT_BYTES`. Replicas keep the
    same results, in whatever order they execute the commands."""
    fingerprints: dict[int, bytes] = field(default_factory=dict)
    """The fingerprints of the executed numbers above the low watermark, if their stamps had one."""
    pinned: dict[int, None] = field(default_factory=dict)
    """The numbers of `Sessions.pin`, as an ordered set. Only this replica has them, and it does not save them."""
    submitted: int = 0
    """The highest number that was submitted at this replica, for `Sessions.repeated`. It is not saved either."""

    def keeps(self, number: int) -> bool:
        """True if a copy of this number may need its result and its fingerprint."""
        return number > self.low_watermark or number in self.pinned

    def drop(self, numbers: Iterable[int]) -> None:
        """Drop what is kept of these numbers, unless a copy may need it."""
        for number in filterfalse(self.pinned.__contains__, filter(self.low_watermark.__ge__, numbers)):
            self.results.pop(number, None)
            if self.fingerprints:
                self.fingerprints.pop(number, None)

    def raise_low_watermark(self, low_watermark: int) -> None:
        """Drop the results up to `low_watermark`: the client has them. This does not mark any number as executed."""
        before = self.low_watermark
        self.low_watermark = low_watermark
        is_short = low_watermark - before <= len(self.results)
        self.drop(range(before + 1, low_watermark + 1) if is_short else [*self.results, *self.fingerprints])


def _above(low_watermark: int, kept: dict[int, bytes]) -> list[tuple[int, bytes]]:
    return sorted(item for item in kept.items() if item[0] > low_watermark)


class Sessions:
    """All sessions of the cluster, as of what this replica has executed."""

    def __init__(self) -> None:
        self.touched: dict[SessionId, None] = {}
        """The sessions in which a command has executed since the engine last cleared this set. It includes sessions
        that have ended."""
        self.tagged = Counter[int]()
        """The number of sessions with each `SessionId.tag`."""
        self._sessions: dict[SessionId, Session] = {}
        self.holds_long_results = False
        """True for a program's machine. In the key-value store, a pop or `GETDEL` must free its memory at once."""
        self._long = LongResults()
        self.machine_version = 1
        """The `machine_version` that is in force. It has nothing to do with sessions, but is stored in this table since
        every snapshot and backup has one."""

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[SessionId]:
        return iter(self._sessions)

    def __contains__(self, session: SessionId) -> bool:
        return session in self._sessions

    def last(self, session: SessionId) -> int:
        """Return the highest executed number of a session."""
        return self._sessions[session].executed.last

    def has_executed(self, session: SessionId, number: int) -> bool:
        """True if a command with this number has taken effect in an open session."""
        return session in self._sessions and number in self._sessions[session].executed

    def repeated(self, submitted: Iterable[Stamp | Opening | None]) -> Iterator[tuple[int, Stamp]]:
        """Record the stamps that a client submits here. Yield (index, stamp) for each one that may be a retry."""
        id_ = session = None
        for at, stamp in enumerate(submitted):
            if type(stamp) is Stamp:
                if stamp.session is not id_ and (session := self._sessions.get(id_ := stamp.session)) is not None:
                    session.submitted = max(session.submitted, session.executed.last)
                if session is None:
                    continue
                if stamp.number > session.submitted:
                    session.submitted = stamp.number
                else:
                    yield at, stamp

    def outcome(self, stamp: Stamp) -> bytes | Applied | None:
        """Return the outcome of a retry whose command has executed, or None for any other command. Change nothing."""
        if not self.has_executed(stamp.session, stamp.number):
            return None
        session = self._sessions[stamp.session]
        if stamp.fifo != session.fifo or stamp.mismatch(session.fingerprints.get(stamp.number, b"")):
            return None
        return self._result(stamp.session, stamp.number)

    def pin(self, id_: SessionId, number: int) -> None:
        """Keep the result of a number at this replica, even once the low watermark has passed it.

        The program has left that number open for too long, but may still retry it. The command may execute only later.
        A pin changes the reply to a copy, and never whether a command takes effect.
        """
        if (session := self._sessions.get(id_)) is not None:
            if not session.keeps(number):  # its fingerprint is gone, so the pin must not bring its long result back
                self._long.retain(self._is_needed)
            session.pinned[number] = None
            if len(session.pinned) > PINNED_MAX:
                del session.pinned[oldest := next(iter(session.pinned))]
                session.drop([oldest])

    # -- execution

    def open(self, opening: Opening) -> None:
        """Open a session."""
        self.touched[opening.session] = None
        self.tagged[opening.session.tag] += opening.session not in self._sessions
        self._sessions[opening.session] = Session(opening.fifo)
        self._long.retain(self._is_needed)  # a session that is opened again gives its numbers to other commands

    def judge(self, stamp: Stamp) -> Outcome | None:
        """Return None if a command takes effect, or its outcome if it does not.

        If it takes effect, the caller must pass its result to `keep`. Other commands may be judged in between.
        """
        id_, number, low_watermark, fifo, fingerprint, _ = stamp
        session = self._sessions.get(id_)
        if session is None:
            return Rejected("session_closed", f"session {id_} is closed, or never was")
        if fifo is not session.fifo:
            return Rejected("malformed", f"session {id_} is {'' if session.fifo else 'not '}FIFO")
        self.touched[id_] = None
        if low_watermark > session.low_watermark:
            session.raise_low_watermark(low_watermark)
        executed = session.executed
        if number <= executed.last and number in executed:
            if used := stamp.mismatch(session.fingerprints.get(number, b"")):
                return used
            return self._result(id_, number)
        if fifo and number != executed.last + 1:
            return Rejected("out_of_order", f"number {number} follows {executed.last}: resubmit in order")
        executed.add(number)
        if fingerprint and session.keeps(number):
            session.fingerprints[number] = fingerprint
        return None

    def revoke(self, stamp: Stamp) -> None:
        """Take back the verdict that a command takes effect: the machine has postponed it."""
        session = self._sessions[stamp.session]
        number = stamp.number
        intervals = session.executed.intervals()
        below = [(low, min(high, number - 1)) for low, high in intervals if low < number]
        above = [(max(low, number + 1), high) for low, high in intervals if high > number]
        session.executed = NumberSet(below + above)
        session.fingerprints.pop(number, None)

    def keep(self, stamp: Stamp, result: bytes) -> bool:
        """Keep the result of a command that took effect. Return False if the result is not to be saved.

        A result is not saved if no retry can need it, or if it exceeds `RESULT_BYTES` for each call that it may have.
        Calls that share a command lose only the outcomes that they would lose alone.
        """
        if len(result) > RESULT_BYTES:
            if self.holds_long_results:
                self._long.retain(self._is_needed)
                self._long.put(stamp.session, stamp.number, result)
            if not stamp.session.is_wide:
                return False
            wide_bytes = WIDE_CALLS * RESULT_BYTES
            if len(result) > wide_bytes and len(result := without_long_outcomes(result, RESULT_BYTES)) > wide_bytes:
                return False
        session = self._sessions[stamp.session]
        if (number := stamp.number) > session.low_watermark or number in session.pinned:  # `keeps`, without its call
            session.results[number] = result
            return True
        return False

    def _is_needed(self, id_: SessionId, number: int) -> bool:
        return self.has_executed(id_, number) and self._sessions[id_].keeps(number)

    def _result(self, id_: SessionId, number: int) -> bytes | Applied:
        """Return the outcome of a copy of an executed number.

        A long result counts only while its fingerprint is kept. Otherwise it might answer another command.
        """
        session = self._sessions[id_]
        held = self._long.get(id_, number) if session.keeps(number) else None
        result = held or session.results.get(number)
        return Applied(NOT_KEPT) if result is None else result

    def end(self, ended: Iterable[Ended]) -> None:
        """End the sessions that a Barrier names, unless they were active in the meantime."""
        for one in ended:
            if one.session in self._sessions and not self._went_on(one):
                del self._sessions[one.session]
                self.tagged[one.session.tag] -= 1
                self.touched[one.session] = None
        self._long.retain(self._is_needed)

    def _went_on(self, ended: Ended) -> bool:
        return ended.unless_after is not None and self.last(ended.session) > ended.unless_after

    # -- the whole table

    def save(self) -> bytes:
        """Return the table in a canonical form: equal tables give equal bytes."""
        return cbor.dumps([VERSION, self._rows(results=True), *self._later])

    @property
    def _later(self) -> list[int]:
        """The fields that are saved after the rows: `machine_version`. Version 1 is left out, so that the table has the
        bytes of older snapshots."""
        return [self.machine_version] * (self.machine_version > 1)

    def _rows(self, *, results: bool) -> list[list[object]]:
        rows: list[list[object]] = []
        for id_, session in sorted(self._sessions.items()):
            kept = _above(session.low_watermark, session.results) if results else []
            rows.append([*id_, session.fifo, session.low_watermark, session.executed.intervals(), kept])
            if results and (fingerprints := _above(session.low_watermark, session.fingerprints)):
                rows[-1].append(fingerprints)  # without any, the row has the bytes of older snapshots
        return rows

    def load(self, saved: bytes) -> None:
        """Restore what `save` returned. Raises StorageError for another version."""
        version, rows, *later = cbor2.loads(saved)
        if version != VERSION:
            raise newer("the table of sessions", version, VERSION)
        self.machine_version = later[0] if later else 1
        self._sessions = {
            SessionId(origin, incarnation, number): Session(
                fifo, NumberSet((low, high) for low, high in intervals), low_watermark, dict(results), dict(*more)
            )
            for origin, incarnation, number, fifo, low_watermark, intervals, results, *more in rows
        }
        self._long = LongResults()
        self.touched = dict.fromkeys(self._sessions)
        self.tagged = Counter(session.tag for session in self._sessions)

    def digest(self) -> bytes:
        """Return 16 bytes that are equal for equal tables. Results do not count."""
        return hashlib.blake2b(cbor.dumps([*self._rows(results=False), *self._later]), digest_size=16).digest()
