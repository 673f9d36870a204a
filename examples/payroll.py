"""Pay each line of a file once, through any crash: `python payroll.py CA payments.txt`, beside ledger.py."""

import sqlite3
import sys
from contextlib import closing
from pathlib import Path

from ledger import Ledger

import epaxos


def pay(session: epaxos.SyncSession, line: bytes, number: int) -> str:
    while True:
        try:
            return session.propose(line, writes=line.split(b" ")[:1], number=number).decode()
        except (epaxos.Refused, epaxos.Applied) as outcome:
            return str(outcome)
        except epaxos.Unknown:
            continue


def pay_all(replica: epaxos.SyncReplica, file: str) -> None:
    with closing(sqlite3.connect(f"{file}.db", isolation_level=None)) as db:
        db.execute("PRAGMA synchronous = EXTRA")  # each statement survives a power cut
        db.execute("CREATE TABLE IF NOT EXISTS progress (session, number)")
        if not db.execute("SELECT * FROM progress").fetchall():
            with replica.session(close=False) as session:
                db.execute("INSERT INTO progress VALUES (?, 1)", [session.id])
        [(name, first)] = db.execute("SELECT * FROM progress")
        with replica.session(resume=(name, first - 1), close=False) as session:
            for number, line in enumerate(Path(file).read_bytes().splitlines()[first - 1 :], first):
                print(number, pay(session, line, number), flush=True)
                db.execute("UPDATE progress SET number = ?", [number + 1])


if __name__ == "__main__":
    site, file = sys.argv[1:]
    with epaxos.open_replica("cluster.toml", site, Ledger, data=site) as replica:
        pay_all(replica, file)
