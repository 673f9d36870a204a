"""A stock of goods in SQLite. In three terminals: `python stock.py CA apples 30`, the same for VA and IR."""

import re
import sqlite3
import sys
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext

import trio

import epaxos


class Stock(epaxos.DatabaseMachine):
    """A command is an article and an amount to add."""

    def __init__(self, path: str = ":memory:") -> None:
        self.before: dict[str, int | None] | None = None  # while a view is read: the amounts that have changed since
        self.path = path

    def connect(self) -> sqlite3.Connection:  # the result becomes `self.db`
        db = sqlite3.connect(self.path)
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = NORMAL")  # no sync for each commit: the log has what a power cut takes
        db.execute("CREATE TABLE IF NOT EXISTS stock (article PRIMARY KEY, amount)")
        db.execute("CREATE TABLE IF NOT EXISTS position (id PRIMARY KEY, position)")
        db.execute("INSERT OR IGNORE INTO position VALUES (1, x'')")
        db.commit()
        return db

    def read_position(self) -> bytes:
        return bytes(self.db.execute("SELECT position FROM position").fetchone()[0])

    def move_position(self, old: bytes, new: bytes) -> bool:
        return bool(self.db.execute("UPDATE position SET position = ? WHERE position = ?", (new, old)).rowcount)

    def savepoint(self) -> AbstractContextManager[object]:
        return nullcontext()  # in SQLite, a failed statement does not abort the transaction

    def apply(self, command: bytes) -> bytes:
        try:
            article, amount = command.decode().split()
        except ValueError:
            raise epaxos.Refused("a command is an article and an amount, in UTF-8") from None
        if not re.fullmatch(r"-?[0-9]{1,9}", amount):
            raise epaxos.Refused(f"{amount} is no amount")
        old = self.amount_of(article)
        if self.before is not None:
            self.before.setdefault(article, old)
        new = (old or 0) + int(amount)
        self.db.execute("INSERT OR REPLACE INTO stock VALUES (?, ?)", (article, new))
        return b"%d" % new

    def amount_of(self, article: str) -> int | None:  # for `replica.read(lambda stock: stock.amount_of(…), reads=[…])`
        row = self.db.execute("SELECT amount FROM stock WHERE article = ?", (article,)).fetchone()
        return None if row is None else int(row[0])

    def frozen_view(self) -> Iterable[bytes]:
        self.before = {}
        return self._pages(self.before)

    def _pages(self, before: dict[str, int | None]) -> Iterator[bytes]:
        last = ""
        while rows := self.db.execute("SELECT * FROM stock WHERE article > ? ORDER BY 1 LIMIT 200", (last,)).fetchall():
            frozen = ((article, before.get(article, amount)) for article, amount in rows)
            yield "".join(f"{article} {amount}\n" for article, amount in frozen if amount is not None).encode()
            last = rows[-1][0]
        self.before = None

    def load(self, chunks: Iterable[bytes]) -> None:
        self.db.execute("DELETE FROM stock")
        rows = (line.decode().split() for chunk in chunks for line in chunk.splitlines())
        self.db.executemany("INSERT INTO stock VALUES (?, ?)", ((article, int(amount)) for article, amount in rows))


async def main(name: str, article: str, amount: str) -> None:
    config = epaxos.Config.load("cluster.toml")
    async with epaxos.open_replica(config, name, lambda: Stock(f"{name}.db"), data=name) as replica:
        after = await replica.propose(f"{article} {amount}".encode(), writes=[article.encode()])
        print(after.decode(), article, flush=True)
        await replica.serve_forever()  # this replica goes on voting and executing


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
