"""Commands for a `SqliteMachine` that no replica runs."""

import sqlite3

import cbor2

import epaxos
from epaxos.sqlite.commands import QUERY, WRITE, Head, Rows, call_of

TIME_MS = 1_700_000_000_000
"""2023-11-14 22:13:20"""


def command(call, kind=WRITE, time_ms=TIME_MS, seed=bytes(16), version=sqlite3.sqlite_version_info[:2]):
    return Head(kind, time_ms, seed, *version).pack() + call


def write(machine, *statements, **head):
    """Return the rows of the last statement. Raises Refused."""
    return Rows.of(cbor2.loads(machine.apply(command(call_of(statements), **head)))[-1])


def query(machine, statement):
    return write(machine, statement, kind=QUERY)


def outcome(machine, data):
    """Return the rows of each statement, or the refusal, as text: it tells 1 from 1.0."""
    try:
        return repr([Rows.of(each) for each in cbor2.loads(machine.apply(data))])
    except epaxos.Refused as error:
        return f"refused: {error}"


def read(view):
    """Return the digest and the chunks of a view."""
    chunks = list(view)
    return view.digest(), chunks
