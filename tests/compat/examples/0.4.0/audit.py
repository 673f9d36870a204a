"""Copy each call of `service.py` into SQLite, once, from whichever replica answers: `python audit.py URL…`."""

import http.client
import itertools
import json
import sqlite3
import sys
import time
import urllib.request


def follow(db: sqlite3.Connection, url: str) -> None:
    """Read one replica until it fails. Its cursors mean nothing elsewhere, so begin at the last checkpoint."""
    (checkpoint,) = db.execute("SELECT coalesce(max(checkpoint), 0) FROM position").fetchone()
    after = 0
    while True:
        with urllib.request.urlopen(f"{url}/log?after={after}&checkpoint={checkpoint}", timeout=10) as response:
            page = json.load(response)
        after, checkpoint = page["after"], page["checkpoint"]
        with db:  # one transaction; the primary key drops repeats
            new = db.executemany("INSERT OR IGNORE INTO calls VALUES (:id, :account, :amount)", page["calls"]).rowcount
            db.execute("INSERT OR REPLACE INTO position VALUES (1, ?)", (checkpoint,))
        if new > 0:
            print(new, "new from", url, flush=True)


def main(*urls: str) -> None:
    db = sqlite3.connect("audit.db")
    db.execute("CREATE TABLE IF NOT EXISTS calls (id PRIMARY KEY, account, amount)")
    db.execute("CREATE TABLE IF NOT EXISTS position (id PRIMARY KEY, checkpoint)")
    for url in itertools.cycle(urls):
        try:
            follow(db, url)
        except (OSError, http.client.HTTPException) as error:
            print(url, error, file=sys.stderr)
            time.sleep(0.5)


if __name__ == "__main__":
    main(*sys.argv[1:])
