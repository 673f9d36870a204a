"""A replicated ledger as a web service: `SITE=CA uvicorn service:app --port 8001`, and so for VA and IR."""

import asyncio
import json
import logging
import os
import sqlite3
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, closing
from typing import Annotated, Any

from fastapi import Depends, FastAPI, HTTPException, Query, Request
from fastapi.responses import JSONResponse

import epaxos

logging.basicConfig(level=logging.INFO)
log = logging.getLogger("service")


def booked(amount: int, version: int) -> int:
    """Return what a payment adds to its account, under this version of the ledger."""
    return amount


class Ledger(epaxos.VersionedMachine):
    """A command is an account and an amount."""

    machine_version = 1

    def __init__(self) -> None:
        self.balances: dict[str, int] = {}

    def apply(self, command: bytes) -> bytes:
        try:
            account, amount = json.loads(command)
        except (ValueError, TypeError, RecursionError):
            account = amount = None
        if not isinstance(account, str) or type(amount) is not int or abs(amount) > 10**9:
            raise epaxos.Refused("expected an account and a whole amount")
        balance = self.balances.get(account, 0) + booked(amount, self.version_in_force)
        if balance < 0:
            raise epaxos.Refused("the account would be overdrawn")
        self.balances[account] = balance
        return str(balance).encode()

    def save(self) -> Iterable[bytes]:
        return [json.dumps(self.balances, sort_keys=True).encode()]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.balances = json.loads(b"".join(chunks))


async def project(replica: epaxos.Replica, db: sqlite3.Connection) -> None:
    """Copy each payment of the log into SQLite, together with the position after it."""
    db.execute("PRAGMA journal_mode = WAL")
    db.execute("PRAGMA synchronous = NORMAL")  # what a power cut takes is read again
    db.execute("CREATE TABLE IF NOT EXISTS payments (id PRIMARY KEY, account, amount)")
    db.execute("CREATE INDEX IF NOT EXISTS by_account ON payments (account)")
    db.execute("CREATE TABLE IF NOT EXISTS saved (position)")
    insert = "INSERT OR IGNORE INTO payments VALUES (?, ?, ?)"
    if not db.execute("SELECT * FROM saved").fetchall():  # a new file begins with the balances of the last snapshot
        snapshot, copy = await replica.snapshot(), Ledger()
        if snapshot.checkpoint:
            copy.load(snapshot.chunks)
        with db:
            db.executemany(insert, ((f"opening {name}", name, amount) for name, amount in copy.balances.items()))
            db.execute("INSERT INTO saved VALUES (?)", (snapshot.position,))
    [(saved,)] = db.execute("SELECT * FROM saved")
    entries = replica.log(after=saved)
    while True:
        try:
            entry = await entries.poll(timeout_s=1)
        except epaxos.LogTruncated as error:
            if error.only_repeats:  # the file is from another site: some entries come again, and their ids drop them
                entries = replica.log(after=error.first)
                continue
            app.state.gap = f"{error}. Replace this site's .db file with a copy of another site's, and restart"
            log.error("the statements have stopped: %s", app.state.gap)
            return
        with db:
            if entry is not None:
                account, amount = json.loads(entry.payload)
                db.execute(insert, (entry.id, account, booked(amount, entry.machine_version)))
            # The position also passes checkpoints. So a copy of this file fits a site that has the newest snapshot.
            db.execute("UPDATE saved SET position = ?", (entries.position,))


class Backlog:
    """The payments that the projection lacks. All handlers that wait share each look at the log."""

    def __init__(self, replica: epaxos.Replica, db: sqlite3.Connection) -> None:
        self._replica = replica
        self._db = db
        self._looking = asyncio.Lock()
        self._next_look: asyncio.Task[frozenset[str]] | None = None

    async def wait(self) -> None:
        """Return once the projection has every payment that any site had acknowledged before the call."""
        left = await self.ids()
        while left:
            left &= await self.ids()

    async def ids(self) -> frozenset[str]:
        """Return what the next look finds. A look that has begun may miss the caller's payment."""
        if self._next_look is None:
            self._next_look = asyncio.create_task(self._look())
        return await asyncio.shield(self._next_look)  # one caller's timeout must not cancel it for the others

    async def _look(self) -> frozenset[str]:
        async with self._looking:
            await asyncio.sleep(0.005)  # the projection gets on, and more callers join
            self._next_look = None
            (saved,) = self._db.execute("SELECT position FROM saved").fetchone() or ("",)
            return frozenset([entry.id async for entry in self._replica.log(after=saved, follow=False)])


async def run_replica() -> None:
    site, config = os.environ["SITE"], epaxos.Config.load("cluster.toml")
    with closing(sqlite3.connect(f"{site}.db")) as app.state.db:
        async with epaxos.open_replica(config, site, Ledger, data=site, admin=True, log=log) as replica:
            app.state.replica, app.state.backlog = replica, Backlog(replica, app.state.db)
            await project(replica, app.state.db)
            await replica.serve_forever()


def end_on_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled():
        log.error("the replica or its projection has failed", exc_info=task.exception())
        os._exit(1)  # uvicorn would go on without them


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    app.state.replica = app.state.gap = None
    running = asyncio.create_task(run_replica())  # on an empty disk, the replica opens only once it is promoted
    running.add_done_callback(end_on_failure)
    yield
    running.cancel()
    await asyncio.wait([running])


async def require_replica() -> None:
    if app.state.replica is None:
        raise HTTPException(503, "this site is starting")


app = FastAPI(lifespan=lifespan, dependencies=[Depends(require_replica)])


@app.post("/accounts/{account}")
async def pay(account: str, amount: Annotated[int, Query(ge=-(10**9), le=10**9)]) -> int:
    command = json.dumps([account, amount]).encode()
    return int(await app.state.replica.propose(command, writes=[account.encode()], retry_s=30))


@app.get("/accounts/{account}")
async def balance(account: str) -> int:
    replica: epaxos.Replica[Ledger] = app.state.replica
    return await replica.read(lambda ledger: ledger.balances.get(account, 0), reads=[account.encode()], retry_s=30)


@app.get("/accounts/{account}/statement")
async def statement(account: str) -> Any:
    if app.state.gap:
        raise HTTPException(503, app.state.gap)
    try:
        await asyncio.wait_for(app.state.backlog.wait(), 5)
    except TimeoutError:
        raise HTTPException(503, "the statements lag, or this site reaches no quorum") from None
    query = "SELECT amount FROM payments WHERE account = ? ORDER BY rowid"
    return [amount for (amount,) in app.state.db.execute(query, (account,))]


@app.get("/lag")
async def lag() -> int:
    """Return the number of payments that this site's statements lack."""
    return len(await app.state.backlog.ids())


@app.exception_handler(epaxos.EpaxosError)
async def failed(request: Request, error: epaxos.EpaxosError) -> JSONResponse:
    """409: refused by the ledger. 503: not applied, so try again. 504: perhaps applied."""
    codes = {epaxos.Refused: 409, epaxos.Rejected: 503, epaxos.LogTruncated: 503, epaxos.Unknown: 504}
    code = next((code for kind, code in codes.items() if isinstance(error, kind)), 500)
    return JSONResponse({"detail": str(error)}, code)
