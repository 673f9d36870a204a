"""The machine of `examples/payments.py` inside a web service under asyncio, with a projection into SQLite."""

import asyncio
import json
import logging
import os
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException, Query, Request
from fastapi.responses import JSONResponse
from payments import Event, Ledger, StaleVersion, pay, send_receipts

import epaxos

logging.basicConfig(level=logging.INFO)
log = logging.getLogger("service")

SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;  -- what a power cut takes is read again
CREATE TABLE IF NOT EXISTS payments (account, version, amount, PRIMARY KEY (account, version));
CREATE TABLE IF NOT EXISTS saved AS SELECT '' AS position;
"""


class Projection:
    """A copy of the events in SQLite."""

    def __init__(self, replica: epaxos.Replica[Ledger], db: sqlite3.Connection) -> None:
        db.executescript(SCHEMA)
        self._replica = replica
        self._db = db
        self._grown = asyncio.Condition()

    async def run(self) -> None:
        """Store each event of the log, together with the position after it."""
        db = self._db
        [(saved,)] = db.execute("SELECT position FROM saved")
        entries = self._replica.log(after=saved)
        while True:
            try:
                entry = await entries.poll(timeout_s=1)
            except epaxos.LogTruncated as error:
                if not error.first:  # the cluster was restored, and may lack the last events: begin again
                    db.execute("DELETE FROM payments")
                elif not error.only_repeats:
                    log.error("the statements have stopped, and this site needs a new disk: %s", error)
                    return
                entry, entries = None, self._replica.log(after=error.first)
            with db:
                if entry is not None and entry.result:
                    event = json.loads(entry.result)
                    db.execute("INSERT OR IGNORE INTO payments VALUES (:account, :version, :amount)", event)
                db.execute("UPDATE saved SET position = ?", (entries.position,))
            async with self._grown:
                self._grown.notify_all()

    async def statement(self, account: str) -> list[int]:
        """Return the amounts of all payments that any site has acknowledged. Raises TimeoutError."""
        last = await self._replica.read(lambda ledger: ledger.last(account), reads=[account.encode()], retry_s=30)
        query = "SELECT amount FROM payments WHERE account = ? AND version <= ? ORDER BY version"
        async with asyncio.timeout(5), self._grown:
            while len(rows := self._db.execute(query, (account, last["version"])).fetchall()) < last["version"]:
                await self._grown.wait()
        return [amount for (amount,) in rows]


async def mail(event: Event) -> None:
    log.info("receipt %(version)s of %(account)s: %(amount)s", event)


async def run_replica() -> None:
    site, config = os.environ["SITE"], epaxos.Config.load("cluster.toml", ['limits.log_bytes="all"'])
    with closing(sqlite3.connect(f"{site}.db")) as db:
        opening = epaxos.open_replica(config, site, Ledger, data=site, admin=True, log=log)
        async with opening as replica, asyncio.TaskGroup() as tasks:
            app.state.replica, app.state.projection = replica, Projection(replica, db)
            tasks.create_task(app.state.projection.run())
            await send_receipts(replica, mail)


def end_on_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled():
        log.error("the replica or its projection has failed", exc_info=task.exception())
        os._exit(1)  # uvicorn would go on without them


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    app.state.replica = None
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
async def post_payment(
    account: str, amount: int, request: Annotated[str, Query(max_length=64)], expected: int | None = None
) -> Event:
    return await pay(app.state.replica, account, amount, request, expected)


@app.get("/accounts/{account}")
async def get_last_event(account: str) -> Event:
    replica: epaxos.Replica[Ledger] = app.state.replica
    return await replica.read(lambda ledger: ledger.last(account), reads=[account.encode()], retry_s=30)


@app.get("/accounts/{account}/statement")
async def get_statement(account: str) -> list[int]:
    projection: Projection = app.state.projection
    try:
        return await projection.statement(account)
    except TimeoutError:
        raise HTTPException(503, "the statements lag") from None


@app.exception_handler(epaxos.EpaxosError)
async def failed(request: Request, error: epaxos.EpaxosError) -> JSONResponse:
    """412: read again. 409: refused by the ledger. 503 and 504: send the same request again."""
    codes = {StaleVersion: 412, epaxos.Refused: 409, epaxos.Rejected: 503, epaxos.Unknown: 504}
    code = next((code for kind, code in codes.items() if isinstance(error, kind)), 500)
    return JSONResponse({"detail": str(error)}, code)
