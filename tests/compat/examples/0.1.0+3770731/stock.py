"""A stock of goods in SQLite. In three terminals: `python stock.py CA apples 30`, the same for VA and IR."""

import json
import sqlite3
import sys
from collections.abc import Iterable

import trio

import epaxos


class Stock(epaxos.DurableStateMachine):
    """A command is an article and an amount to add, or an article alone to read it."""

    def __init__(self, path: str = ":memory:") -> None:
        self.db = sqlite3.connect(path)
        self.db.execute("PRAGMA journal_mode = WAL")
        self.db.execute("PRAGMA synchronous = NORMAL")  # no sync for each commit: the log has what a power cut takes
        self.db.execute("CREATE TABLE IF NOT EXISTS stock (article PRIMARY KEY, amount)")
        self.db.execute("CREATE TABLE IF NOT EXISTS position (id PRIMARY KEY, position)")

    def apply(self, command: bytes) -> bytes:
        article, *amount = command.decode().split()
        if amount:
            add = "INSERT INTO stock VALUES (?, ?) ON CONFLICT DO UPDATE SET amount = amount + excluded.amount"
            self.db.execute(add, (article, int(amount[0])))
        found = self.db.execute("SELECT amount FROM stock WHERE article = ?", (article,)).fetchone()
        return str(found[0] if found else 0).encode()

    def commit(self, position: bytes) -> None:
        self.db.execute("INSERT OR REPLACE INTO position VALUES (1, ?)", (position,))
        self.db.commit()

    def committed(self) -> bytes:
        self.db.rollback()
        found = self.db.execute("SELECT position FROM position").fetchone()
        return found[0] if found else b""

    def close(self) -> None:
        self.db.close()

    def save(self) -> Iterable[bytes]:
        return [json.dumps(self.db.execute("SELECT * FROM stock ORDER BY article").fetchall()).encode()]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.db.execute("DELETE FROM stock")
        self.db.executemany("INSERT INTO stock VALUES (?, ?)", json.loads(b"".join(chunks)))


async def main(name: str, article: str, amount: str) -> None:
    config = epaxos.Config.load("cluster.toml")
    async with epaxos.open_replica(config, name, Stock(f"{name}.db"), data=name) as replica:
        after = await replica.propose(f"{article} {amount}".encode(), writes=[article.encode()])
        print(after.decode(), article, flush=True)
        await trio.sleep_forever()  # this replica goes on voting and executing


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
