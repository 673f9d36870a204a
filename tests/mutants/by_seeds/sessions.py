"""Bugs of exactly-once tables, as other systems had them: what is kept, what is forgotten, and in which order."""

from typing import Final

from tests.mutants.by_seeds.base import Mutant

_TABLE: Final = "epaxos.engine.sessions.session_table"

SESSIONS: Final[tuple[Mutant, ...]] = (
    Mutant(
        name="max-only-table",
        story="a session keeps the highest number only, and skips an earlier one that executes later (S25)",
        edits=(
            (_TABLE, "if number <= executed.last and number in executed:", "if number <= executed.last:"),
            (_TABLE, "        executed.add(number)\n", "        session.executed = NumberSet([(1, number)])\n"),
        ),
        quick=True,
    ),
    Mutant(
        name="straggler-after-close",
        story="a command of a session that has ended opens it again, and is applied again (S42)",
        edits=(
            (
                _TABLE,
                '            return Rejected("session_closed", f"session {id_} is closed, or never was")\n',
                "            session = self._sessions[stamp.session] = Session(stamp.fifo)\n",
            ),
        ),
        quick=True,
    ),
    Mutant(
        name="eviction-by-local-order",
        story="a replica that has too many sessions drops the one that it opened first, not the one a Barrier names",
        edits=(
            (
                _TABLE,
                "        self._sessions[opening.session] = Session(opening.fifo)\n",
                "        self._sessions[opening.session] = Session(opening.fifo)\n"
                "        if len(self._sessions) > 2:\n"
                "            del self._sessions[next(iter(self._sessions))]\n",
            ),
        ),
    ),
    Mutant(
        name="order-before-copies",
        story="a copy of a command that has run in a FIFO session is refused as out of order, as if it had not run",
        edits=(
            (
                _TABLE,
                "        executed = session.executed\n",
                "        executed = session.executed\n"
                "        if session.fifo and stamp.number != session.executed.last + 1:\n"
                '            return Rejected("out_of_order", "resubmit in order")\n',
            ),
        ),
        quick=True,
    ),
    Mutant(
        name="a-floor-marks-as-executed",
        story="a number whose outcome the client has counts as executed here, where it is not yet (S25)",
        edits=(
            (
                _TABLE,
                "if number <= executed.last and number in executed:",
                "if stamp.number in session.executed or stamp.number <= session.low_watermark:",
            ),
        ),
    ),
    Mutant(
        name="forgotten-sessions",
        story="the table is not rebuilt at a restart: copies of what was applied before it are applied again",
        edits=(
            (
                "epaxos.engine.apply.applier",
                "The log is durable\n",
                "The log is durable\n"
                "        for session in self.sessions._sessions.values():\n"
                "            session.executed = NumberSet()\n",
            ),
            (
                "epaxos.engine.apply.applier",
                "from epaxos.engine.sessions.session_table import Outcome, Sessions\n",
                "from epaxos.engine.sessions.session_table import NumberSet, Outcome, Sessions\n",
            ),
        ),
    ),
    Mutant(
        name="an-opening-that-only-reads",
        story="the opening of a session is not ordered against its commands: some replicas find them void",
        edits=(
            (
                "epaxos.engine.sessions.stamps",
                "Entry(SESSION_OPEN_OP, 0, session.key",
                "Entry(SESSION_OPEN_OP, READ, session.key",
            ),
        ),
    ),
    Mutant(
        name="resubmission-after-deadline",
        story="a command that became a Nop is proposed again, though its caller was told that it is rejected for good",
        edits=(
            (
                "epaxos.protocols.epaxos.coordinator",
                "                continue\n            self.resubmitted += 1\n",
                "            self.resubmitted += 1\n",
            ),
        ),
    ),
)
