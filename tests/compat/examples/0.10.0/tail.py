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
CREATE TABLE IF NOT EXISTS position AS SELECT '' AS log_id, '0' AS cursor, 0 AS checkpoint;
CREATE TABLE IF NOT EXISTS shown (checkpoint, id, PRIMARY KEY (checkpoint, id));
"""
MOVE = "UPDATE position SET log_id = ?, cursor = ?, checkpoint = ?"


async def follow(replica: epaxos.Replica, db: sqlite3.Connection) -> None:
    """A cursor is valid on one disk. On any other, read from the checkpoint, and drop the entries that were shown."""
    log_id, cursor, checkpoint = db.execute("SELECT * FROM position").fetchone()
    entries = replica.log(int(cursor), of=log_id) if log_id == replica.log_id else replica.log(checkpoint=checkpoint)
    async for entry in entries:
        with db:
            if db.execute("INSERT OR IGNORE INTO shown VALUES (?, ?)", (entry.checkpoint, entry.id)).rowcount:
                print(entry.cursor, entry.payload.decode(errors="replace") + " (refused)" * entry.refused, flush=True)
            db.execute("DELETE FROM shown WHERE checkpoint < ?", (entry.checkpoint,))
            db.execute(MOVE, (replica.log_id, str(entry.cursor), entry.checkpoint))  # a cursor may exceed 64 bits


async def main(name: str) -> None:
    config = epaxos.Config.load("cluster.toml")
    with closing(sqlite3.connect("tail.db")) as db:
        db.executescript(SCHEMA)
        async with epaxos.open_replica(config, name, Ledger, data=name) as replica:
            while True:
                try:
                    return await follow(replica, db)
                except epaxos.LogTruncated as error:  # the state stands in for the missing entries
                    snapshot, copy = await replica.snapshot(fresh=True), Ledger()
                    copy.load(snapshot.chunks)
                    print(f"commands are missing, since {error.cause}. The balances: {copy.balances}", flush=True)
                    with db:
                        db.execute(MOVE, ("", "0", snapshot.checkpoint))


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
