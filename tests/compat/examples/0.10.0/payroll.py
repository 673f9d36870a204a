"""Pay each line of a file once, through any crash: `python payroll.py CA payments.txt`, beside ledger.py.

`payments.txt.db` has the progress by line number. So never change a file that was begun: new payments need a new name.
"""

import sqlite3
import sys
from contextlib import closing

import trio
from ledger import Ledger

import epaxos


async def pay(session: epaxos.Session, line: bytes, number: int) -> str:
    while True:
        try:
            return (await session.propose(line, writes=line.split(b" ")[:1], number=number)).decode()
        except (epaxos.Refused, epaxos.Applied) as outcome:
            return str(outcome)
        except epaxos.Unknown:
            continue


async def pay_all(replica: epaxos.Replica, file: str) -> None:
    lines = (await trio.Path(file).read_bytes()).splitlines()
    with closing(sqlite3.connect(f"{file}.db", isolation_level=None)) as db:
        db.execute("PRAGMA synchronous = EXTRA")  # each statement survives a power cut
        db.execute("CREATE TABLE IF NOT EXISTS progress (session, number)")
        if not db.execute("SELECT * FROM progress").fetchall():
            async with replica.session(close=False) as session:
                db.execute("INSERT INTO progress VALUES (?, 1)", [session.id])
        [(name, first)] = db.execute("SELECT * FROM progress")
        async with replica.session(resume=(name, first - 1), close=False) as session:
            for number, line in enumerate(lines[first - 1 :], first):
                print(number, await pay(session, line, number), flush=True)
                db.execute("UPDATE progress SET number = ?", [number + 1])


async def main(site: str, file: str) -> None:
    async with epaxos.open_replica("cluster.toml", site, Ledger, data=site) as replica:
        await pay_all(replica, file)


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
