"""Print the commands that the ledger executes, and continue where an earlier run stopped: `python tail.py IR`.

`tail.db` has the position, which serves at any replica and on any disk. After a kill the last command may show again,
since printing is not part of the transaction.
"""

import sqlite3
import sys
from contextlib import closing

import trio
from ledger import Ledger

import epaxos

SCHEMA = """
CREATE TABLE IF NOT EXISTS saved AS SELECT '' AS position;
CREATE TABLE IF NOT EXISTS shown (checkpoint, id, PRIMARY KEY (checkpoint, id));
"""


async def follow(replica: epaxos.Replica, db: sqlite3.Connection) -> None:
    """Another replica repeats the entries since the last checkpoint, so `shown` has their ids."""
    (saved,) = db.execute("SELECT position FROM saved").fetchone()
    async for entry in replica.log(after=saved):
        with db:
            if db.execute("INSERT OR IGNORE INTO shown VALUES (?, ?)", (entry.checkpoint, entry.id)).rowcount:
                print(entry.id, entry.payload.decode(errors="replace") + " (refused)" * entry.refused, flush=True)
            db.execute("DELETE FROM shown WHERE checkpoint < ?", (entry.checkpoint,))
            db.execute("UPDATE saved SET position = ?", (entry.position,))


async def position_after(replica: epaxos.Replica, error: epaxos.LogTruncated) -> str:
    """Return the position to go on from. If entries are missing, the state stands in for them."""
    if error.only_repeats:
        return str(error.first)
    snapshot, copy = await replica.snapshot(fresh=True), Ledger()
    copy.load(snapshot.chunks)
    print(f"commands are missing, since {error.cause}. The balances: {copy.balances}", flush=True)
    return snapshot.position


async def main(name: str) -> None:
    config = epaxos.Config.load("cluster.toml")
    with closing(sqlite3.connect("tail.db")) as db:
        db.executescript(SCHEMA)
        async with epaxos.open_replica(config, name, Ledger, data=name) as replica:
            while True:
                try:
                    return await follow(replica, db)
                except epaxos.LogTruncated as error:
                    position = await position_after(replica, error)
                    with db:
                        db.execute("UPDATE saved SET position = ?", (position,))


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
