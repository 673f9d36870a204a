"""Commands for a `SqliteMachine` that no replica runs."""

import sqlite3

import epaxos
from epaxos.sqlite.commands import CHECKED_WRITE, QUERY, Head, Rows, call_of, refusal_reply, results_of, with_name
from tests.support.sql_grammar import NOTES

TIME_MS = 1_700_000_000_000
"""2023-11-14 22:13:20"""
STALE_WORDS = (*NOTES, "INSERT INTO note VALUES (1, 'milk'), (2, 'tea')", "REPLACE INTO note VALUES (1, 'bread')")
"""Once note 1 is deleted, SQLite calls the file malformed in a search for milk that is ordered by rank."""


def command(call, kind=CHECKED_WRITE, time_ms=TIME_MS, seed=bytes(16), version=sqlite3.sqlite_version_info[:2]):
    return Head(kind, time_ms, seed, *version).pack() + call


def results(machine, data):
    """Return the results of a command, as its handle gets them. A slow query makes the machine commit."""
    try:
        if not (reply := machine.apply(data)):
            machine.commit(b"for a slow query")
            reply = machine._slow_reader.reply(data, (0, 0))
    except epaxos.Refused as error:
        reply = refusal_reply(with_name(error))
    return results_of(reply)


def write(machine, *statements, **head):
    """Return the rows of the last statement. Raises Refused."""
    return Rows.of(results(machine, command(call_of(statements), **head))[-1])


def query(machine, statement):
    return write(machine, statement, kind=QUERY)


def outcome(machine, data):
    """Return the rows of each statement, or the refusal, as text: it tells 1 from 1.0."""
    try:
        return repr([Rows.of(each) for each in results(machine, data)])
    except epaxos.Refused as error:
        return f"refused: {error}"


def read(view):
    """Return the digest and the chunks of a view."""
    chunks = list(view)
    return view.digest(), chunks
